use super::*;
use crate::{
    Workload,
    fleet::protocol::{
        Observation::{self, *},
        Verdict,
    },
};
use luthier_env::WallTime;
use luthier_sched::PodInfo;

/// The spec is whether the work is exclusive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Job(bool);

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }

    fn is_exclusive(&self) -> bool {
        self.0
    }
}

fn at(epoch: u64, sequence: u64) -> Stamp {
    Stamp { epoch, sequence }
}

impl Entry<Job> {
    fn report(
        &mut self,
        agent: &str,
        run: u64,
        stamp: Stamp,
        observation: Observation,
    ) -> Verdict<Json> {
        let received = Received {
            agent,
            is_legacy: false,
            takes_terms: false,
            fence: 0,
            is_past_deadline: false,
            is_agent_to_blame: false,
            blames_machine: false,
            updated_to: None,
            run,
            stamp,
            observation: &observation,
            exit_message: "",
            detail: None,
            time: WallTime(0).into(),
        };
        self.apply(Event::Reported(&received)).verdict
    }
}

/// Returns work whose first run the agent `a` may start.
fn claimed(is_exclusive: bool) -> Entry<Job> {
    let spec = serde_json::value::to_raw_value(&Job(is_exclusive)).unwrap();
    let mut entry = Entry::new("w", spec);
    entry.set_host(Some("a".into()));
    let verdict = entry.report("a", 1, at(1, 5), Listed(State::Pending));
    assert!(matches!(verdict, Verdict::Start(_)));
    entry
}

#[test]
fn late_report_of_absence_does_not_restart_a_run() {
    let mut entry = claimed(false);
    entry.report("a", 1, at(1, 7), Listed(State::Running(vec![])));
    let before = entry.status.clone();
    entry.report("a", 1, at(1, 6), Listed(State::Pending));
    assert_eq!(entry.status, before);
}

#[test]
fn absent_run_is_repeated_under_its_id_only_by_the_process_that_claimed_it() {
    let mut entry = claimed(false);
    let again = entry.report("a", 1, at(1, 6), Listed(State::Pending));
    assert!(matches!(again, Verdict::Start(_)));

    let rebooted = entry.report("a", 1, at(2, 1), Listed(State::Pending));
    assert!(matches!(rebooted, Verdict::Stop));
    entry.set_host(Some("a".into()));
    assert_eq!(entry.wanted_run("a"), None);
    entry.report("a", 1, at(2, 2), Stopped);
    assert_eq!(entry.wanted_run("a"), Some(2));
}

#[test]
fn exclusive_work_waits_for_a_confirmation_that_follows_the_claim() {
    let mut entry = claimed(true);
    entry.set_host(Some("b".into()));
    entry.report("a", 1, at(1, 4), Stopped);
    entry.report("b", 1, at(9, 9), Stopped);
    let early = entry.report("b", 2, at(9, 10), Listed(State::Pending));
    assert!(matches!(early, Verdict::Stop));

    entry.report("a", 1, at(1, 6), Stopped);
    assert_eq!(entry.wanted_run("b"), Some(2));
}

#[test]
fn entry_of_the_first_format_decodes() {
    let stored = r#"{"spec":true,"status":{"agent":"b","state":{"Running":["10.0.0.2"]},
        "message":"","runs":2,"stamp":{"epoch":4,"sequence":1},"is_deleting":false,
        "strays":[{"agent":"a","run":1,"stamp":{"epoch":3,"sequence":2}}]}}"#;
    let entry: Entry<Job> = serde_json::from_str(stored).unwrap();
    assert_eq!(entry.wanted_run("b"), Some(2));
    assert_eq!(entry.into_work("w".into(), 1, 1).unconfirmed, ["a"]);
}

#[test]
fn lost_run_is_taken_back_until_the_next_has_begun() {
    for (has_begun, owner) in [(false, "a"), (true, "b")] {
        let mut entry = claimed(false);
        entry.apply(Event::Troubled("a", Trouble::Lost));
        entry.set_host(Some("b".into()));
        if has_begun {
            entry.report("b", 2, at(2, 1), Listed(State::Pending));
        }
        entry.report("a", 1, at(1, 6), Listed(State::Running(vec![])));
        assert_eq!(entry.host(), Some(owner));
    }
}

#[test]
fn exit_that_a_stop_may_have_caused_is_not_recorded() {
    for next in [None, Some("b".to_owned())] {
        let mut entry = claimed(true);
        entry.set_host(next);
        entry.report("a", 1, at(1, 6), Listed(State::Starting));
        entry.report("a", 1, at(1, 7), Listed(State::Exited(143)));
        assert_eq!(entry.status.state(), State::Pending);
    }
}

#[test]
fn repeated_report_of_a_failed_start_counts_once() {
    let mut entry = claimed(false);
    for sequence in [6, 6, 7, 6, 8] {
        assert!(entry.demand("w").unwrap().avoided.is_empty());
        entry.report("a", 1, at(1, sequence), StartFailed("full".into()));
    }
    assert_eq!(entry.demand("w").unwrap().avoided, ["a"]);
}

#[test]
fn trouble_of_an_agent_decides_the_fate_of_its_running_run() {
    let running = State::Running(vec![]);
    for (trouble, host, fate) in [
        (Trouble::Silent, Some("a"), None),
        (Trouble::Failing, Some("a"), None),
        (Trouble::Lost, None, Some(Fate::Silent(running.clone()))),
        (Trouble::Draining, None, Some(Fate::Drained)),
        (Trouble::Removed, None, None),
    ] {
        let mut entry = claimed(false);
        entry.report("a", 1, at(1, 6), Listed(running.clone()));
        assert!(!entry.apply(Event::Troubled("b", trouble)).must_store);

        let effects = entry.apply(Event::Troubled("a", trouble));

        assert_eq!((entry.host(), effects.must_store), (host, host.is_none()));
        assert_eq!(entry.status.strays.pop().map(|stray| stray.fate), fate);
    }
}
