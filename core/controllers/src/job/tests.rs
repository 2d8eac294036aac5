use super::{
    backoff::Backoff,
    manage::Place,
    plan::{Plan, plan},
    pods::{TRACKING, is_tracked, pod},
};
use crate::{conditions, time::at};
use k8s_openapi::{
    api::{
        batch::v1::{Job, JobSpec},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::{OwnerReference, Time},
};
use serde_json::{from_value, json};
use std::sync::Arc;

/// A Job, its pods, and a server that does what plans say.
struct World {
    job: Job,
    pods: Vec<Pod>,
    backoff: Backoff,
    made: usize,
    now: i64,
}

impl World {
    fn new(spec: JobSpec) -> Self {
        let job = Job {
            spec: Some(spec),
            ..Default::default()
        };
        Self {
            job,
            pods: vec![],
            backoff: Backoff::default(),
            made: 0,
            now: 0,
        }
    }

    fn turn(&mut self) -> Plan {
        let pods: Vec<_> = self.pods.iter().cloned().map(Arc::new).collect();
        let plan = plan(&self.job, &pods, &mut self.backoff, at(self.now));
        let named =
            |list: &[Arc<Pod>], p: &Pod| list.iter().any(|x| x.metadata.uid == p.metadata.uid);
        for p in &mut self.pods {
            if named(&plan.drop, p) || named(&plan.let_go, p) {
                p.metadata.finalizers = None;
            }
            if named(&plan.drop, p) || named(&plan.delete, p) {
                p.metadata.deletion_timestamp = Some(Time(at(self.now)));
            }
        }
        self.pods
            .retain(|p| p.metadata.deletion_timestamp.is_none() || is_tracked(p));
        for place in &plan.create {
            self.made += 1;
            let mut p = pod(&self.job, *place, OwnerReference::default());
            p.metadata.uid = Some(self.made.to_string());
            p.metadata.creation_timestamp = Some(Time(at(self.now)));
            self.pods.push(p);
        }
        self.job.status = Some(plan.status.clone());
        plan
    }

    fn ends(&mut self, which: usize, phase: &str) {
        self.pods[which].status.get_or_insert_default().phase = Some(phase.into());
    }

    fn has(&self, condition: &str) -> bool {
        let known = self
            .job
            .status
            .as_ref()
            .and_then(|s| s.conditions.as_deref());
        conditions::is_true(known.unwrap_or(&[]), condition)
    }

    fn counts(&self) -> (i32, i32, i32) {
        let s = self.job.status.clone().unwrap_or_default();
        (
            s.active.unwrap_or(0),
            s.succeeded.unwrap_or(0),
            s.failed.unwrap_or(0),
        )
    }
}

fn spec(completions: Option<i32>, parallelism: i32) -> JobSpec {
    JobSpec {
        completions,
        parallelism: Some(parallelism),
        backoff_limit: Some(2),
        ..Default::default()
    }
}

#[test]
fn a_job_runs_until_enough_pods_succeeded_and_counts_each_once() {
    let mut w = World::new(spec(Some(3), 2));
    w.turn();
    assert_eq!((w.pods.len(), w.counts()), (2, (2, 0, 0)));
    assert!(
        w.pods
            .iter()
            .all(|p| p.metadata.finalizers == Some(vec![TRACKING.into()]))
    );
    w.ends(0, "Succeeded");
    w.turn();
    assert_eq!(
        w.counts(),
        (2, 0, 0),
        "uncounted until its finalizer is gone"
    );
    w.turn();
    assert_eq!(w.counts(), (2, 1, 0));
    w.ends(1, "Succeeded");
    w.ends(2, "Succeeded");
    for _ in 0..3 {
        w.turn();
    }
    assert_eq!(w.counts(), (0, 3, 0));
    assert!(w.has("Complete") && w.has("SuccessCriteriaMet"));
    assert!(w.job.status.as_ref().unwrap().completion_time.is_some());
}

#[test]
fn failures_are_tried_again_later_and_later_and_then_end_the_job() {
    let mut w = World::new(spec(Some(1), 1));
    w.turn();
    for (n, wait) in [(0, 10), (1, 20)] {
        w.ends(n, "Failed");
        w.pods[n].metadata.creation_timestamp = Some(Time(at(w.now)));
        let plan = w.turn();
        assert_eq!(plan.again, Some(at(w.now + wait)));
        w.now += wait;
        w.turn();
        assert_eq!(w.pods.len(), n + 2);
    }
    w.ends(2, "Failed");
    w.turn();
    assert!(w.has("FailureTarget") && !w.has("Failed"));
    w.turn();
    assert!(w.has("Failed"));
    assert_eq!(w.counts(), (0, 0, 3));
}

#[test]
fn indexes_are_filled_and_each_counts_once() {
    let mut w = World::new(JobSpec {
        completion_mode: Some("Indexed".into()),
        ..spec(Some(3), 3)
    });
    let plan = w.turn();
    let places: Vec<_> = (0..3)
        .map(|i| Place {
            index: Some(i),
            ..Default::default()
        })
        .collect();
    assert_eq!(plan.create, places);
    w.ends(0, "Succeeded");
    w.ends(2, "Succeeded");
    w.turn();
    assert_eq!(
        w.job.status.as_ref().unwrap().completed_indexes.as_deref(),
        Some("0,2")
    );
    w.ends(1, "Succeeded");
    w.turn();
    w.turn();
    assert!(w.has("Complete"));
    assert_eq!(w.counts(), (0, 3, 0));
}

#[test]
fn an_index_with_its_own_limit_fails_alone() {
    let mut w = World::new(JobSpec {
        completion_mode: Some("Indexed".into()),
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(1),
        ..spec(Some(2), 2)
    });
    w.turn();
    w.ends(1, "Succeeded");
    w.ends(0, "Failed");
    w.turn();
    w.now += 10;
    let plan = w.turn();
    assert_eq!(
        plan.create,
        [Place {
            index: Some(0),
            failures: 1,
            ignored_failures: 0,
        }]
    );
    w.ends(2, "Failed");
    for _ in 0..3 {
        w.turn();
    }
    let status = w.job.status.clone().unwrap();
    assert_eq!(status.failed_indexes.as_deref(), Some("0"));
    assert!(w.has("Failed"));
}

#[test]
fn suspension_drops_pods_without_counting_them() {
    let mut w = World::new(spec(Some(2), 2));
    w.turn();
    w.job.spec.as_mut().unwrap().suspend = Some(true);
    w.turn();
    w.turn();
    assert!(w.has("Suspended") && w.pods.is_empty());
    assert_eq!(w.counts(), (0, 0, 0));
    w.job.spec.as_mut().unwrap().suspend = Some(false);
    w.turn();
    assert!(!w.has("Suspended") && w.pods.len() == 2);
}

#[test]
fn a_deadline_ends_running_pods() {
    let mut w = World::new(JobSpec {
        active_deadline_seconds: Some(30),
        ..spec(Some(1), 1)
    });
    assert_eq!(w.turn().again, Some(at(30)));
    w.now = 30;
    let plan = w.turn();
    assert_eq!(plan.delete.len(), 1);
    w.turn();
    w.turn();
    assert!(w.has("Failed"));
    assert_eq!(w.counts(), (0, 0, 1));
}

#[test]
fn deleted_pod_delays_its_replacement_after_it_is_gone() {
    let mut w = World::new(spec(Some(1), 1));
    w.turn();
    w.pods[0].metadata.deletion_timestamp = Some(Time(at(0)));
    w.turn();
    assert_eq!(w.turn().again, Some(at(10)));
    assert_eq!((w.pods.len(), w.counts()), (0, (0, 0, 1)));
}

fn limited_per_index(limit: i32) -> JobSpec {
    JobSpec {
        completion_mode: Some("Indexed".into()),
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(limit),
        ..spec(Some(1), 1)
    }
}

#[test]
fn deleted_pods_count_against_the_limit_of_their_index() {
    let mut w = World::new(limited_per_index(1));
    w.turn();
    for _ in 0..2 {
        w.pods[0].metadata.deletion_timestamp = Some(Time(at(w.now)));
        w.turn();
        w.now += 10;
        w.turn();
        w.turn();
    }
    assert!(w.has("Failed"));
    assert_eq!((w.made, w.counts()), (2, (0, 0, 2)));
}

#[test]
fn ignored_failure_keeps_the_count_of_its_index() {
    let rule = json!({ "action": "Ignore", "onPodConditions": [{ "type": "DisruptionTarget" }] });
    let mut w = World::new(JobSpec {
        pod_failure_policy: from_value(json!({ "rules": [rule] })).unwrap(),
        ..limited_per_index(5)
    });
    w.turn();
    let marked = json!([{ "type": "DisruptionTarget", "status": "True" }]);
    for (n, conditions, expected) in [(0, json!([]), (1, 0)), (1, marked, (1, 1))] {
        w.pods[n].status =
            from_value(json!({ "phase": "Failed", "conditions": conditions })).unwrap();
        w.turn();
        w.now += 20;
        let place = w.turn().create[0];
        assert_eq!((place.failures, place.ignored_failures), expected);
    }
}

#[test]
fn restarts_of_all_containers_add_up_to_the_backoff_limit() {
    let mut w = World::new(JobSpec {
        template: from_value(json!({ "spec": { "containers": [], "restartPolicy": "OnFailure" } }))
            .unwrap(),
        ..spec(Some(1), 1)
    });
    w.turn();
    let once = json!([{ "name": "a", "restartCount": 1 }]);
    let status =
        json!({ "phase": "Running", "initContainerStatuses": once, "containerStatuses": once });
    w.pods[0].status = from_value(status).unwrap();
    w.turn();
    assert!(w.has("FailureTarget"));
}

#[test]
fn long_job_name_is_cut_before_the_index() {
    let mut w = World::new(limited_per_index(0));
    w.job.metadata.name = Some("x".repeat(60));
    w.turn();
    assert_eq!(
        w.pods[0].metadata.generate_name,
        Some("x".repeat(55) + "-0-")
    );
}
