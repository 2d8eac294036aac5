//! Cached results for pods that differ only in their annotations.

use luthier_sched::{
    Decision, NodeFilter, NodeId, NodeInfo, PerNodeFilter, PodInfo, Reason, ReasonId, Resolution,
    Scheduler, Scope, Snapshot, plugins,
};
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// A cacheable filter that counts its runs. If `READS`, pod and node must be in the same rack.
#[derive(Debug)]
struct SameRack<const READS: bool>(Arc<AtomicUsize>);

impl<const READS: bool> NodeFilter for SameRack<READS> {
    type View<'a> = (&'a PodInfo, &'a Snapshot);
    const REASONS: &'static [Reason] = &[Reason::fixed("other rack", Resolution::None)];
    const SCOPE: Scope = Scope::Node;
    const READS_ANNOTATIONS: bool = READS;

    fn name(&self) -> &'static str {
        "SameRack"
    }

    fn view<'a>(&self, pod: &'a PodInfo, cluster: &'a Snapshot) -> Self::View<'a> {
        self.0.fetch_add(1, Relaxed);
        (pod, cluster)
    }

    fn fits((pod, cluster): &Self::View<'_>, node: NodeId) -> Result<(), ReasonId> {
        let rack = cluster.info(node).and_then(|n| n.annotations.get("rack"));
        let fits = !READS || rack == pod.annotations.get("rack");
        if fits { Ok(()) } else { Err(ReasonId(0)) }
    }
}

/// Schedules one pod for each of ten racks. Returns the chosen nodes and the runs of the filter.
fn schedule<const READS: bool>() -> (Vec<Decision>, usize) {
    let runs = Arc::new(AtomicUsize::new(0));
    let mut scheduler = luthier_sched::Framework::default()
        .filter(PerNodeFilter::new(SameRack::<READS>(runs.clone())))
        .filter(plugins::NodeName)
        .score(plugins::NodeResourcesFit::default(), 1);
    let mut cluster = Snapshot::default();
    let racks = || (0..10).map(|n| n.to_string());
    for rack in racks() {
        cluster.set_node(NodeInfo::new(&*rack).with_annotation("rack", rack));
    }
    let pods = racks().map(|rack| PodInfo::new("p").with_annotation("rack", rack));
    let decisions = pods.map(|pod| scheduler.schedule(&[pod.into()], &cluster));
    (decisions.collect(), runs.load(Relaxed))
}

#[test]
fn plugin_that_reads_annotations_gets_no_result_cached_for_others() {
    let expected: Vec<_> = (0..10).map(|n| Decision::Bind(NodeId(n))).collect();
    assert_eq!(schedule::<true>().0, expected);
}

#[test]
fn annotations_that_no_plugin_reads_do_not_defeat_the_cache() {
    assert_eq!(schedule::<false>().1, 2);
}
