//! Tests of the layout, and of the states of pods.

use super::{
    objects::{PodState, pod_state},
    screen::{self, MAX_COLUMNS, MAX_LINES, Section},
};
use serde_json::json;

fn section(details: usize) -> Section {
    Section {
        summary: "summary".to_owned(),
        details: (0..details)
            .map(|n| format!("{n} {}", "é".repeat(n % 200)))
            .collect(),
    }
}

#[test]
fn thousands_of_problems_fit_the_screen_and_leave_room_for_each_section() {
    let sections = || {
        let counts = [0, 1, 5000, 5000, 5000, 5000, 5000, 2];
        Vec::from(counts.map(|count| ("Title", Ok(section(count)))))
    };

    let text = screen::render(sections());

    assert_eq!(text.lines().count(), MAX_LINES, "{text}");
    assert_eq!(text.matches("\n  0").count(), 7, "{text}");
    assert!(
        text.contains("and 4999 more") && text.contains("--verbose"),
        "{text}"
    );
    assert_eq!(
        screen::render_in_full(sections()).lines().count(),
        8 + 25_003
    );
}

#[test]
fn long_message_is_cut_and_cannot_control_the_terminal() {
    let mut hostile = Section::new("summary");
    hostile
        .details
        .push(format!("a\n\u{1b}[2J{}", "é".repeat(500)));

    let text = screen::render(vec![
        ("Pods", Ok(hostile)),
        ("Nodes", Err("forbidden".into())),
    ]);

    let lines = Vec::from_iter(text.lines());
    assert_eq!(lines[1].chars().count(), MAX_COLUMNS);
    assert_eq!(lines[2], "Nodes         unknown: forbidden");
    assert!(
        !text.contains('\u{1b}') && lines[3].contains("--verbose"),
        "{text}"
    );
}

#[test]
fn pod_is_failing_for_a_fault_or_after_five_minutes_without_being_ready() {
    let (old, new) = ("2030-01-01T00:00:00Z", "2030-01-01T00:59:00Z");
    let now = "2030-01-01T01:00:00Z".parse().unwrap();
    let container = |state| json!([{ "name": "a", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state }]);
    let waiting = |reason| container(json!({ "waiting": { "reason": reason } }));
    let killed = container(json!({ "terminated": { "exitCode": 137, "reason": "OOMKilled" } }));
    let ready = |is, at| json!([{ "type": "Ready", "status": is, "lastTransitionTime": at }]);
    let unschedulable =
        json!([{ "type": "PodScheduled", "status": "False", "reason": "Unschedulable" }]);

    for (deleted, status, expected) in [
        (None, json!({ "conditions": ready("True", old) }), "ready"),
        (
            None,
            json!({ "conditions": ready("False", new) }),
            "starting",
        ),
        (
            None,
            json!({ "conditions": ready("False", old) }),
            "NotReady",
        ),
        (
            None,
            json!({ "conditions": unschedulable }),
            "Unschedulable",
        ),
        (
            None,
            json!({ "containerStatuses": waiting("ContainerCreating") }),
            "starting",
        ),
        (
            None,
            json!({ "initContainerStatuses": waiting("ErrImagePull") }),
            "ErrImagePull",
        ),
        (None, json!({ "containerStatuses": killed }), "OOMKilled"),
        (
            None,
            json!({ "reason": "Evicted", "containerStatuses": killed }),
            "Evicted",
        ),
        (None, json!({ "phase": "Succeeded" }), "completed"),
        (
            Some(new),
            json!({ "containerStatuses": killed }),
            "terminating",
        ),
        (Some(old), json!({}), "Terminating"),
    ] {
        let metadata = json!({ "creationTimestamp": new, "deletionTimestamp": deleted });
        let pod = json!({ "metadata": metadata, "status": status });

        let state = match pod_state(&serde_json::from_value(pod).unwrap(), now) {
            PodState::Fine(state) => state.to_owned(),
            PodState::Failing { reason, .. } => reason,
        };

        assert_eq!(state, expected, "{status}");
    }
}
