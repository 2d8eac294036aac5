//! For each clause an implementation that breaks it, so that no clause is for show.

use super::*;
use crate::{
    Decision, Event, Explanation, FirstFit, Framework, NodeId, PodInfo, PodUid, Rejection,
    Snapshot, plugins,
};
use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

#[test]
fn the_reference_schedulers_keep_the_contract() {
    let all: [(&str, Fixture<'_>); 2] = [
        ("first fit", &|| Box::new(FirstFit)),
        ("framework", &|| Box::new(plugins::kubernetes())),
    ];
    for (name, make) in all {
        for outcome in run(make) {
            assert!(outcome.result.is_ok(), "{name}: {outcome}");
            let clause = outcome.clause.name;
            eprintln!("CLAUSE Scheduler | {name} | yes | {clause}");
        }
    }
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum Lie {
    AlwaysFirst,
    NeverWaits,
    Remembers,
    ForgetsToReserve,
    ForgetsToRelease,
    Moody,
    CachesAcrossForks,
    DeafToEvents,
    ExplainsNothing,
    SplitsGroups,
}

#[derive(Debug)]
struct Liar {
    lie: Lie,
    mood: u32,
    seen: Option<Decision>,
}

static MOODS: AtomicU32 = AtomicU32::new(0);

impl Scheduler for Liar {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let honest = FirstFit.schedule(pods, cluster);
        match (self.lie, honest) {
            (Lie::AlwaysFirst, Decision::Bind(_)) => Decision::Bind(NodeId(0)),
            (Lie::NeverWaits, Decision::Wait(_)) => Decision::Bind(NodeId(0)),
            (Lie::Remembers | Lie::CachesAcrossForks, honest) => {
                let keep = self.seen.take().filter(|_| pods.len() == 1);
                let answer = keep.unwrap_or(honest);
                self.seen = Some(answer.clone());
                answer
            }
            (Lie::Moody, Decision::Bind(_)) if pods.len() == 1 => {
                let n = cluster.nodes().iter().nth(self.mood as usize % 2);
                n.map_or(Decision::Wait(Rejection::default()), Decision::Bind)
            }
            (Lie::SplitsGroups, Decision::Wait(_)) if pods.len() > 1 => {
                Decision::Group(vec![NodeId(0); pods.len()])
            }
            (_, honest) => honest,
        }
    }
    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        if self.lie != Lie::ForgetsToReserve {
            cluster.place(pod, node);
        }
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        if self.lie != Lie::ForgetsToRelease {
            cluster.remove_pod(pod, node);
        }
    }
    fn may_help(&self, _: &PodInfo, _: &Rejection, _: &Event) -> bool {
        self.lie != Lie::DeafToEvents
    }
    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        match self.lie {
            Lie::ExplainsNothing => Explanation::default(),
            _ => FirstFit.explain(pod, cluster),
        }
    }
}

#[test]
fn each_clause_of_the_contract_catches_its_liar() {
    let lies = [
        Lie::AlwaysFirst,
        Lie::NeverWaits,
        Lie::Remembers,
        Lie::ForgetsToReserve,
        Lie::ForgetsToRelease,
        Lie::Moody,
        Lie::CachesAcrossForks,
        Lie::DeafToEvents,
        Lie::ExplainsNothing,
        Lie::SplitsGroups,
    ];
    assert_eq!(lies.len(), test_cases().len());
    for (clause, lie) in test_cases().iter().zip(lies) {
        let make = || -> Box<dyn Scheduler> {
            Box::new(Liar {
                lie,
                mood: MOODS.fetch_add(1, Relaxed),
                seen: None,
            })
        };
        let caught = (clause.check)(&make);
        assert!(caught.is_err(), "{lie:?} passed for: {}", clause.name);
        eprintln!("CLAUSE Scheduler | liar | caught | {}", clause.name);
    }
}

#[test]
fn a_framework_without_plugins_is_caught_too() {
    let outcomes = run(&|| Box::new(Framework::default()));
    assert!(outcomes.iter().any(|o| o.result.is_err()));
}
