//! Entries among the agents and servers of other releases.

use super::*;
use crate::{
    Workload,
    fleet::protocol::{Effect, Observation, Update, Verdict},
};
use luthier_env::WallTime;
use luthier_membership::AgreedTime;
use luthier_sched::PodInfo;
use serde_json::{json, value::to_raw_value};
use std::time::Duration;

/// The spec is the deadline in seconds.
#[derive(Clone, Serialize, Deserialize)]
struct Job(Option<u64>);

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod
    }

    fn policy(&self) -> Policy {
        let deadline = self.0.map(Duration::from_secs);
        deadline.map_or_else(Policy::new, |after| Policy::new().with_deadline(after))
    }
}

/// Applies a report on the first run by an agent of the earlier release.
fn report(entry: &mut Entry<Job>, state: State) -> Verdict<Json> {
    let received = Received {
        agent: "a",
        is_legacy: true,
        takes_terms: false,
        fence: 0,
        is_past_deadline: false,
        is_agent_to_blame: false,
        blames_machine: false,
        updated_to: None,
        run: 1,
        stamp: Stamp::default(),
        observation: &Observation::Listed(state),
        exit_message: "",
        detail: None,
        time: WallTime(0).into(),
    };
    entry.apply(Event::Reported(&received)).verdict
}

fn running(job: Job) -> Entry<Job> {
    let mut entry = Entry::new("w", to_raw_value(&job).unwrap());
    entry.set_host(Some("a".into()));
    assert!(matches!(
        report(&mut entry, State::Pending),
        Verdict::Start(_)
    ));
    assert!(matches!(
        report(&mut entry, State::Running(vec![])),
        Verdict::Keep
    ));
    entry
}

#[test]
fn earlier_agent_gets_a_new_run_for_an_update() {
    let mut entry = running(Job(None));
    let next = Job(Some(9));
    let update = Update {
        uid: 1,
        revision: 1,
        nonce: 1,
        spec: to_raw_value(&next).unwrap(),
        effect: Effect::of("w", &Job(None), &next).unwrap(),
    };
    let effects = entry.apply(Event::Updated("w", &update, WallTime(0).into()));
    assert!(effects.refusal.is_none());

    assert!(matches!(
        report(&mut entry, State::Running(vec![])),
        Verdict::Stop
    ));
    assert_eq!(entry.status.state(), State::Pending);
}

#[test]
fn run_that_an_earlier_agent_keeps_listing_counts_as_stuck() {
    let mut entry = running(Job(None));
    entry.set_host(None);
    for _ in 0..3 {
        assert!(entry.demand("w").unwrap().stuck_on.is_empty());
        report(&mut entry, State::Running(vec![]));
    }
    assert_eq!(entry.demand("w").unwrap().stuck_on, ["a"]);
}

#[test]
fn earlier_agent_keeps_a_run_in_any_state_unless_an_earlier_server_may_have_stopped_it() {
    for state in [State::Exited(0), State::Exited(137), State::Running(vec![])] {
        let mut entry = running(Job(None));
        entry.apply(Event::Troubled("a", Trouble::Lost));
        let mut exposed = entry.clone();
        exposed.apply(Event::Exposed("a"));

        report(&mut entry, state.clone());
        assert_eq!(entry.status.state(), state);
        assert!(matches!(report(&mut exposed, state), Verdict::Stop));
        assert_eq!(exposed.status.state(), State::Pending);
    }
}

#[test]
fn overdue_run_is_ended_by_a_later_report_and_not_by_a_delayed_one() {
    for (is_legacy, is_past_deadline, has_ended) in [
        (false, false, false),
        (false, true, true),
        (true, false, true),
    ] {
        let mut entry = running(Job(Some(9)));
        let received = Received {
            agent: "a",
            is_legacy,
            takes_terms: false,
            fence: 0,
            is_past_deadline,
            is_agent_to_blame: false,
            blames_machine: false,
            updated_to: None,
            run: 1,
            stamp: Stamp::default(),
            observation: &Observation::Listed(State::Running(vec![])),
            exit_message: "",
            detail: None,
            time: WallTime(u64::MAX).into(),
        };
        entry.apply(Event::Reported(&received));
        assert_eq!(entry.status.has_exited(), has_ended);
    }
}

#[test]
fn deadline_that_an_earlier_server_has_dropped_starts_again() {
    let mut entry = running(Job(Some(9)));
    entry.needs = None;
    entry.status.course = None;

    assert_eq!(entry.due_in(WallTime(5)), Some(Duration::ZERO));
    entry.apply(Event::Tick(WallTime(5).into()));
    assert_eq!(entry.due_in(WallTime(5)), Some(Duration::from_secs(9)));
}

#[test]
fn work_without_a_policy_stores_none() {
    let stored = json!(running(Job(None))).to_string();
    assert!(!stored.contains("course") && !stored.contains("updates"));
}

#[test]
fn fields_of_a_later_release_are_written_back() {
    let mut entry = running(Job(Some(9)));
    entry.set_host(None);
    let mut stored = json!(entry);
    for path in [
        "",
        "/needs",
        "/status",
        "/status/strays/0",
        "/status/course",
        "/status/course/policy",
    ] {
        stored.pointer_mut(path).unwrap()["later"] = json!([path]);
    }

    let mut entry: Entry<Job> = serde_json::from_str(&stored.to_string()).unwrap();
    entry.complete_policy();

    assert_eq!(json!(entry), stored);
}

#[test]
fn entry_of_the_second_format_is_written_back_and_one_of_a_later_is_refused() {
    let stored = r#"{"format":"v2","spec":9,"uid_offset":5,"status_v2":{"agent":null,"failures":0,
        "state":"Pending","message":"","runs":0,"stamp":{"epoch":0,"sequence":0},"strays":[],
        "is_deleting":false,"course":{"policy":{"restart":"Always"},"runs":0}}}"#;
    let entry: Entry<Job> = serde_json::from_str(stored).unwrap();
    assert_eq!(json!(entry), serde_json::from_str::<Value>(stored).unwrap());

    let later = stored.replace(r#""v2""#, r#""v4""#);
    assert!(serde_json::from_str::<Entry<Job>>(&later).is_err());
}

#[test]
fn entry_of_the_third_format_is_written_back() {
    let room = r#"{"cpu":1,"memory":2,"storage":0,"is_exclusive":false}"#;
    let stored = r#"{"format":"v3","spec":9,"status_v2":{"agent":"b","failures":0,
        "state":"Pending","message":"","runs":2,"stamp":{"epoch":0,"sequence":0},"strays":[],
        "is_deleting":false,"begun":{"run":2,"fence":71,"lease":{"secs":20,"nanos":0}},
        "course":{"runs":2,"policy":{"has_kept_place":true,"lease":{"secs":20,"nanos":0},
            "gang":{"name":"g","size":2},"queue":"q"}},
        "kept":{"home":{"agent":"b","number":2,"room":ROOM},"is_drained":true,
            "left":[{"agent":"a","number":1,"room":ROOM,"failure":"busy"}],
            "resize":{"placed":"8","refusal":"full"}},
        "seat":{"binding":"w@5","peers":[{"name":"w","agent":"b"}],"state":{"Vacant":1}}}}"#
        .replace("ROOM", room);
    let entry: Entry<Job> = serde_json::from_str(&stored).unwrap();
    assert_eq!(entry.status.kept_place(), Some(("b", 2)));
    assert_eq!(
        json!(entry),
        serde_json::from_str::<Value>(&stored).unwrap()
    );
}

#[test]
fn restored_work_gets_the_second_format() {
    let mut entry = running(Job(None));
    entry.apply(Event::Restored(luthier_store::Revision(100)));
    assert!(json!(entry).get("status").is_none());
}

#[test]
fn each_place_and_each_fate_keeps_its_stored_fields() {
    let stamp = json!({"epoch": 4, "sequence": 2});
    let strays = [
        json!({"agent": "b", "run": 1, "stamp": stamp}),
        json!({"agent": "c", "run": 2, "stamp": stamp, "may_finish": true}),
        json!({"agent": "d", "run": 3, "stamp": stamp, "doubt": "CannotStart"}),
        json!({"agent": "e", "run": 4, "stamp": stamp, "doubt": {"Silent": "Starting"}}),
    ];
    for place in [
        json!({}),
        json!({"agent": "a"}),
        json!({"agent": "a", "state": "Starting", "stamp": stamp, "failures": 2}),
        json!({"agent": "a", "state": {"Running": ["::1"]}, "stamp": stamp, "detail": 7}),
        json!({"agent": "a", "state": {"Exited": 3}, "stamp": stamp, "detail": 7}),
        json!({"state": {"Exited": 124}}),
    ] {
        let mut stored = json!({
            "agent": null, "state": "Pending", "stamp": Stamp::default(), "failures": 0,
            "message": "", "runs": 5, "strays": strays, "is_deleting": false,
        });
        for (field, value) in place.as_object().unwrap() {
            stored[field] = value.clone();
        }

        let status: Status = serde_json::from_str(&stored.to_string()).unwrap();

        assert_eq!(json!(status), stored);
    }
}

#[test]
fn report_ends_no_run_whose_deadline_has_passed_on_one_clock_only() {
    let mut entry = running(Job(Some(9)));
    let mut time = AgreedTime::from(WallTime(u64::MAX));
    time.passed = WallTime(0);
    let received = Received {
        agent: "a",
        is_legacy: false,
        takes_terms: false,
        fence: 0,
        is_past_deadline: true,
        is_agent_to_blame: false,
        blames_machine: false,
        updated_to: None,
        run: 1,
        stamp: Stamp::default(),
        observation: &Observation::Listed(State::Running(vec![])),
        exit_message: "",
        detail: None,
        time,
    };

    let verdict = entry.apply(Event::Reported(&received)).verdict;

    assert!(matches!(verdict, Verdict::Timed(Some(left), _) if !left.is_zero()));
    assert!(!entry.status.is_marked_overdue());
}
