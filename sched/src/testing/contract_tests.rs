//! Runs the contract against the built-in schedulers, and shows that each test case detects a
//! faulty one.
//!
//! `cargo xtask contract` selects tests with `contract` in their path, and builds its table from
//! the `CLAUSE` lines.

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
fn built_in_schedulers_pass_the_contract() {
    let all: [(&str, Fixture<'_>); 2] = [
        ("first fit", &|| Box::new(FirstFit)),
        ("framework", &|| Box::new(plugins::kubernetes())),
    ];
    for (name, fixture) in all {
        let report = verify_strict(fixture);
        assert!(report.passed(), "{name}: {report}");
        for (case, _) in report.results() {
            eprintln!("CLAUSE Scheduler | {name} | yes | {case}");
        }
    }
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum Fault {
    AlwaysFirst,
    NeverWaits,
    RepeatsLastDecision,
    ForgetsToReserve,
    ForgetsToRelease,
    Nondeterministic,
    CachesAcrossForks,
    IgnoresEvents,
    ExplainsNothing,
    SplitsGroups,
    GivesNoReason,
    PreemptsNobody,
    SortsGroups,
}

#[derive(Debug)]
struct FaultyScheduler {
    fault: Fault,
    instance: u32,
    last_decision: Option<Decision>,
}

static INSTANCES: AtomicU32 = AtomicU32::new(0);

impl Scheduler for FaultyScheduler {
    fn schedule(&mut self, pods: &[Arc<PodInfo>], cluster: &Snapshot) -> Decision {
        let correct = FirstFit.schedule(pods, cluster);
        match (self.fault, correct) {
            (Fault::AlwaysFirst, Decision::Bind(_)) => Decision::Bind(NodeId(0)),
            (Fault::NeverWaits, Decision::Wait(_)) => Decision::Bind(NodeId(0)),
            (Fault::RepeatsLastDecision | Fault::CachesAcrossForks, correct) => {
                let stale = self.last_decision.take().filter(|_| pods.len() == 1);
                let decision = stale.unwrap_or(correct);
                self.last_decision = Some(decision.clone());
                decision
            }
            (Fault::Nondeterministic, Decision::Bind(_)) if pods.len() == 1 => {
                let n = cluster.nodes().iter().nth(self.instance as usize % 2);
                n.map_or(Decision::Wait(Rejection::default()), Decision::Bind)
            }
            (Fault::SplitsGroups, Decision::Wait(_)) if pods.len() > 1 => {
                Decision::Group(vec![NodeId(0); pods.len()])
            }
            (Fault::GivesNoReason, Decision::Wait(_)) => Decision::Wait(Rejection::default()),
            (Fault::PreemptsNobody, Decision::Wait(why)) if !pods[0].patient => Decision::Preempt {
                node: NodeId(1),
                victims: vec![],
                why,
            },
            (Fault::SortsGroups, Decision::Group(mut nodes)) => {
                nodes.sort();
                Decision::Group(nodes)
            }
            (_, correct) => correct,
        }
    }
    fn reserve(&mut self, pod: &Arc<PodInfo>, node: NodeId, cluster: &mut Snapshot) {
        if self.fault != Fault::ForgetsToReserve {
            cluster.place(pod, node);
        }
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        if self.fault != Fault::ForgetsToRelease {
            cluster.remove_pod(pod, node);
        }
    }
    fn may_help(&self, _: &PodInfo, _: &Rejection, _: &Event) -> bool {
        self.fault != Fault::IgnoresEvents
    }
    fn explain(&mut self, pod: &Arc<PodInfo>, cluster: &Snapshot) -> Explanation {
        match self.fault {
            Fault::ExplainsNothing => Explanation::default(),
            _ => FirstFit.explain(pod, cluster),
        }
    }
}

#[test]
fn each_contract_case_detects_its_faulty_scheduler() {
    let faults = [
        Fault::AlwaysFirst,
        Fault::NeverWaits,
        Fault::RepeatsLastDecision,
        Fault::ForgetsToReserve,
        Fault::ForgetsToRelease,
        Fault::Nondeterministic,
        Fault::CachesAcrossForks,
        Fault::IgnoresEvents,
        Fault::ExplainsNothing,
        Fault::SplitsGroups,
        Fault::NeverWaits,
        Fault::RepeatsLastDecision,
        Fault::ForgetsToRelease,
        Fault::GivesNoReason,
        Fault::IgnoresEvents,
        Fault::PreemptsNobody,
        Fault::SortsGroups,
    ];
    assert_eq!(faults.len(), strict_test_cases().len());
    for (case, fault) in strict_test_cases().iter().zip(faults) {
        let fixture = || -> Box<dyn Scheduler> {
            Box::new(FaultyScheduler {
                fault,
                instance: INSTANCES.fetch_add(1, Relaxed),
                last_decision: None,
            })
        };
        let caught = (case.check)(&fixture);
        assert!(
            caught.is_err(),
            "{fault:?} was not detected by: {}",
            case.name
        );
        eprintln!("CLAUSE Scheduler | liar | caught | {}", case.name);
    }
}

#[test]
fn framework_without_plugins_fails_the_contract() {
    assert!(!verify(&|| Box::new(Framework::default())).passed());
}
