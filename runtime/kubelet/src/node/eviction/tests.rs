use super::*;
use crate::{KubeletOptions, agent::node_state::admit};
use luthier_env::MonotonicTime;
use serde_json::{Value, json};

fn thresholds(flags: &[(&str, &str)]) -> Thresholds {
    let set =
        |options: KubeletOptions, flag: &(&str, &str)| options.with_flag(flag.0, flag.1).unwrap();
    Thresholds::new(&flags.iter().fold(KubeletOptions::default(), set).eviction)
}

fn level(available: u64) -> Level {
    Level {
        available,
        capacity: 1000,
    }
}

fn pod(priority: i32, requests: Value) -> Pod {
    let container = json!({"name": "c", "resources": {"requests": requests}});
    let spec = json!({"priority": priority, "containers": [container]});
    serde_json::from_value(json!({"spec": spec})).unwrap()
}

#[test]
fn soft_threshold_waits_for_its_grace_period_and_then_reclaims_the_minimum() {
    let mut thresholds = thresholds(&[
        ("eviction-soft", "pid.available<10%"),
        ("eviction-soft-grace-period", "pid.available=30s"),
        ("eviction-minimum-reclaim", "pid.available=50"),
        ("eviction-pressure-transition-period", "1m"),
    ]);
    for (second, available, is_due, has_condition) in [
        (0, 100, false, false),
        (10, 99, false, true),
        (20, 120, false, true), // the grace period starts again
        (30, 99, false, true),
        (59, 99, false, true),
        (60, 99, true, true),
        (70, 149, true, true),
        (80, 150, false, true),
        (129, 120, false, true),
        (130, 120, false, false),
    ] {
        let now = MonotonicTime(Duration::from_secs(second));
        let due = thresholds.update(&[(Signal::Pids, level(available))].into(), now);
        assert_eq!(due.is_some(), is_due, "at {second}");
        assert_eq!(
            thresholds.conditions().contains(&Pressure::Pids),
            has_condition,
            "at {second}"
        );
    }
}

#[test]
fn memory_is_reclaimed_before_disk_and_its_hard_threshold_covers_allocatable_memory() {
    let mut thresholds = thresholds(&[("eviction-pressure-transition-period", "0")]);
    let observed = [Signal::NodeFsInodes, Signal::AllocatableMemory].map(|s| (s, level(1)));
    let due = thresholds.update(&observed.into(), MonotonicTime(Duration::ZERO));
    assert_eq!(due.unwrap().0.signal, Signal::AllocatableMemory);
    assert_eq!(
        thresholds.conditions(),
        [Pressure::Memory, Pressure::Disk].into()
    );
}

#[test]
fn pods_are_ranked_by_exceeded_request_then_priority_then_excess() {
    let all = [
        (0, "900", Some(800)),
        (9, "0", Some(700)),
        (0, "500", Some(600)),
        (0, "0", Some(200)),
        (-1, "100", Some(100)),
        (9, "0", None),
    ];
    let all = all.map(|(priority, request, usage)| Candidate {
        pod: pod(
            priority,
            json!({"memory": request, "ephemeral-storage": request}),
        )
        .into(),
        usage,
        containers: [].into(),
    });
    for (signal, expected) in [
        (Signal::Memory, [5, 3, 2, 1, 4, 0]),
        (Signal::NodeFs, [5, 3, 2, 1, 4, 0]),
        (Signal::NodeFsInodes, [5, 4, 0, 2, 3, 1]),
        (Signal::Pids, [4, 0, 2, 3, 5, 1]),
    ] {
        let mut order = [0, 1, 2, 3, 4, 5];
        order.sort_by_key(|i: &usize| all[*i].rank(signal));
        assert_eq!(order, expected, "{signal:?}");
    }
}

#[test]
fn memory_pressure_rejects_best_effort_pods_and_other_pressure_all_but_critical_ones() {
    let mut tolerant = pod(0, json!({}));
    tolerant.spec.as_mut().unwrap().tolerations =
        serde_json::from_value(json!([{"operator": "Exists"}])).unwrap();
    let pods = [
        pod(0, json!({})),
        tolerant,
        pod(0, json!({"cpu": "1"})),
        pod(2_000_000_000, json!({})),
    ];
    let admitted = |conditions| pods.each_ref().map(|pod| admit(&conditions, pod).is_ok());
    assert_eq!(admitted([].into()), [true; 4]);
    assert_eq!(
        admitted([Pressure::Memory].into()),
        [false, true, true, true]
    );
    assert_eq!(
        admitted([Pressure::Memory, Pressure::Pids].into()),
        [false, false, false, true]
    );
}
