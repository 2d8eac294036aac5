//! Distortions of a scheduler.

use super::{assert_all_caught, under_cluster, under_orchestrator};
use Distortion::*;
use luthier::sched::{
    Decision, Event, Explanation, Framework, NodeId, PodInfo, PodUid, Rejection, Scheduler,
    Snapshot, plugins, testing::verify_strict,
};
use std::sync::Arc;

#[derive(Copy, Clone, Debug)]
enum Distortion {
    Pod(fn(&mut PodInfo)),
    Bound(fn(&mut NodeId)),
    Gang(fn(&mut Vec<NodeId>)),
    Nominated(fn(&mut NodeId)),
    Victims(fn(&mut Vec<PodUid>)),
    Rejected(fn(&mut Rejection)),
    Message(fn(&mut String)),
    Explained(fn(&mut Explanation)),
    Ignores(fn(&Event) -> bool),
    SkipsReserve,
    SkipsRelease,
}

const CAUGHT: &[(&str, Distortion)] = named![
    Pod(|p| p.requests.cpu = 0),
    Pod(|p| p.requests.memory = 0),
    Pod(|p| p.priority += 1),
    Pod(|p| p.patient = false),
    Bound(|node| node.0 = 0),
    Gang(|nodes| nodes.reverse()),
    Gang(|nodes| nodes.truncate(1)),
    Nominated(|node| node.0 = 0),
    Victims(Vec::clear),
    Victims(|victims| victims.truncate(1)),
    Victims(|victims| victims.push(PodUid("unknown".into()))),
    Rejected(|why| *why = Rejection::of(why.nodes())),
    Message(String::clear),
    Explained(|e| e.nodes.clear()),
    Ignores(|e| matches!(e, Event::NodeAdded(_))),
    Ignores(|e| matches!(e, Event::NodeChanged { .. })),
    Ignores(|e| matches!(e, Event::PodRemoved(_))),
    Ignores(|e| matches!(e, Event::PodResized { .. })),
    Ignores(|e| matches!(e, Event::Changed { .. })),
    SkipsReserve,
    SkipsRelease,
];

/// The events matter only to policies, such as affinity, which the contract leaves open.
const HARMLESS: &[(&str, Distortion)] = named![
    Explained(|e| e.nodes.reverse()),
    Ignores(|e| matches!(e, Event::PodPlaced(_) | Event::NodeRemoved(_))),
];

#[tokio::test]
async fn each_distortion_of_a_scheduler_fails_the_contract() {
    let report = |d| verify_strict(&|| Box::new(Distorted(plugins::kubernetes(), d)));
    report(Pod(|_| ())).assert_passed();
    assert_all_caught(CAUGHT, async |d| !report(d).passed()).await;
}

#[test]
fn other_distortions_of_a_scheduler_break_no_consumer() {
    for &(name, distortion) in HARMLESS {
        println!("{name}");
        let scheduler = move || Distorted(plugins::kubernetes(), distortion);
        luthier::sim::run(1, async move |sim| {
            under_cluster::scheduler(&sim.env, scheduler).await;
            under_orchestrator::scheduler(&sim.env, scheduler()).await;
        });
    }
}

#[derive(Debug)]
struct Distorted(Framework, Distortion);

impl Scheduler for Distorted {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let mut pods = pods.to_vec();
        for pod in &mut pods {
            apply!(self.1, Pod, Arc::make_mut(pod));
        }

        let mut decision = self.0.schedule(&pods, cluster);
        match (self.1, &mut decision) {
            (Bound(distort), Decision::Bind(node))
            | (Nominated(distort), Decision::Preempt { node, .. }) => distort(node),
            (Gang(distort), Decision::Group(nodes)) => distort(nodes),
            (Victims(distort), Decision::Preempt { victims, .. }) => distort(victims),
            (Rejected(distort), Decision::Wait(why)) => distort(why),
            _ => {}
        }
        decision
    }

    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        if !matches!(self.1, SkipsReserve) {
            self.0.reserve(pod, node, cluster);
        }
    }

    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        if !matches!(self.1, SkipsRelease) {
            self.0.release(pod, node, cluster);
        }
    }

    fn may_help(&self, _: &PodInfo, _: &Rejection, event: &Event) -> bool {
        !matches!(self.1, Ignores(is_ignored) if is_ignored(event))
    }

    fn describe(&mut self, pod: &PodInfo, why: &Rejection, cluster: &Snapshot) -> String {
        let mut message = self.0.describe(pod, why, cluster);
        apply!(self.1, Message, &mut message);
        message
    }

    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        let mut explanation = self.0.explain(pod, cluster);
        apply!(self.1, Explained, &mut explanation);
        explanation
    }
}
