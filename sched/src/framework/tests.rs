//! A framework whose plugins change.

use crate::{
    Decision, Framework, NodeInfo, PodInfo, Resources, Scheduler, Snapshot,
    plugins::{ImageLocality, NodeResourcesFit, NodeUnschedulable, ScoringStrategy},
};

#[test]
fn plugins_that_change_after_decisions_apply_to_the_next_equal_pod() {
    let node = |name, cpu| NodeInfo::new(name).with_allocatable(Resources::new(cpu, 1 << 30));
    let mut cluster = Snapshot::default();
    let small = cluster.set_node(node("small", 1_000).with_unschedulable(true));
    let large = cluster.set_node(node("large", 8_000));
    let pod = PodInfo::new("web").with_requests(Resources::new(500, 0));
    let pods = [pod.into()];
    // The cache takes a pod when it sees it for the second time.
    let assert_chooses = |framework: &mut Framework, node| {
        for _ in 0..3 {
            assert_eq!(framework.schedule(&pods, &cluster), Decision::Bind(node));
        }
    };

    let mut framework = Framework::default().score(NodeResourcesFit::default(), 10);
    assert_chooses(&mut framework, large);

    let fullest = NodeResourcesFit::new(ScoringStrategy::MostAllocated, [("cpu".into(), 1)]);
    framework = framework.replace_score(fullest, 1);
    assert_chooses(&mut framework, small);

    framework = framework.filter(NodeUnschedulable::new());
    assert_chooses(&mut framework, large);
}

#[test]
fn replacement_with_a_weight_of_zero_removes_only_that_score() {
    let framework = Framework::default()
        .score(NodeResourcesFit::default(), 1)
        .score(ImageLocality, 1)
        .replace_score(ImageLocality, 0);

    let names = framework.scores.iter().map(|(plugin, _)| plugin.name());
    assert_eq!(Vec::from_iter(names), ["NodeResourcesFit"]);
}
