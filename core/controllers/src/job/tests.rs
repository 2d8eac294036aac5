//! Tests that run Job plans against an in-memory model of the API server.

use super::{
    backoff::Backoff,
    manage::PodRequest,
    plan::{Plan, plan},
    pods::{TRACKING_FINALIZER, is_tracked, pod},
};
use crate::{conditions, time::at};
use k8s_openapi::{
    api::batch::v1::{Job, JobSpec},
    apimachinery::pkg::apis::meta::v1::{OwnerReference, Time},
};
use luthier_kube::TrimmedPod;
use serde_json::{from_value, json};
use std::sync::Arc;

/// A Job and its pods, to which each plan is applied as the API server would apply it.
struct Harness {
    job: Job,
    pods: Vec<TrimmedPod>,
    backoff: Backoff,
    created: usize,
    now: i64,
}

impl Harness {
    fn new(spec: JobSpec) -> Self {
        let job = Job {
            spec: Some(spec),
            ..Default::default()
        };
        Self {
            job,
            pods: vec![],
            backoff: Backoff::default(),
            created: 0,
            now: 0,
        }
    }

    fn reconcile(&mut self) -> Plan {
        let pods: Vec<_> = self.pods.iter().cloned().map(Arc::new).collect();
        let now = at(self.now);
        let plan = plan(&self.job, &pods, &mut self.backoff, now, now);
        let named = |list: &[Arc<TrimmedPod>], p: &TrimmedPod| {
            list.iter().any(|x| x.metadata.uid == p.metadata.uid)
        };
        for p in &mut self.pods {
            if named(&plan.discard, p) || named(&plan.remove_finalizers, p) {
                p.metadata.finalizers = None;
            }
            if named(&plan.discard, p) || named(&plan.delete, p) {
                p.metadata.deletion_timestamp = Some(Time(at(self.now)));
            }
        }
        self.pods
            .retain(|p| p.metadata.deletion_timestamp.is_none() || is_tracked(p));
        for request in &plan.create {
            self.created += 1;
            let mut p = pod(&self.job, *request, OwnerReference::default());
            p.metadata.uid = Some(self.created.to_string());
            p.metadata.creation_timestamp = Some(Time(at(self.now)));
            self.pods.push(p.into());
        }
        self.job.status = Some(plan.status.clone());
        plan
    }

    fn set_phase(&mut self, which: usize, phase: &str) {
        self.pods[which].status.get_or_insert_default().phase = Some(phase.into());
    }

    fn has(&self, condition: &str) -> bool {
        let existing = self
            .job
            .status
            .as_ref()
            .and_then(|s| s.conditions.as_deref());
        conditions::is_true(existing.unwrap_or(&[]), condition)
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
fn job_completes_and_counts_each_succeeded_pod_once() {
    let mut w = Harness::new(spec(Some(3), 2));
    w.reconcile();
    assert_eq!((w.pods.len(), w.counts()), (2, (2, 0, 0)));
    assert!(
        w.pods
            .iter()
            .all(|p| p.metadata.finalizers == Some(vec![TRACKING_FINALIZER.into()]))
    );
    w.set_phase(0, "Succeeded");
    w.reconcile();
    assert_eq!(
        w.counts(),
        (2, 0, 0),
        "uncounted until its finalizer is gone"
    );
    w.reconcile();
    assert_eq!(w.counts(), (2, 1, 0));
    w.set_phase(1, "Succeeded");
    w.set_phase(2, "Succeeded");
    for _ in 0..3 {
        w.reconcile();
    }
    assert_eq!(w.counts(), (0, 3, 0));
    assert!(w.has("Complete") && w.has("SuccessCriteriaMet"));
    assert!(w.job.status.as_ref().unwrap().completion_time.is_some());
}

#[test]
fn failed_pods_are_retried_with_backoff_until_the_job_fails() {
    let mut w = Harness::new(spec(Some(1), 1));
    w.reconcile();
    for (n, wait) in [(0, 10), (1, 20)] {
        w.set_phase(n, "Failed");
        w.pods[n].metadata.creation_timestamp = Some(Time(at(w.now)));
        let plan = w.reconcile();
        assert_eq!(plan.requeue_at, Some(at(w.now + wait)));
        w.now += wait;
        w.reconcile();
        assert_eq!(w.pods.len(), n + 2);
    }
    w.set_phase(2, "Failed");
    w.reconcile();
    assert!(w.has("FailureTarget") && !w.has("Failed"));
    w.reconcile();
    assert!(w.has("Failed"));
    assert_eq!(w.counts(), (0, 0, 3));
}

#[test]
fn indexed_job_runs_and_counts_each_index_once() {
    let mut w = Harness::new(JobSpec {
        completion_mode: Some("Indexed".into()),
        ..spec(Some(3), 3)
    });
    let plan = w.reconcile();
    let requests: Vec<_> = (0..3)
        .map(|i| PodRequest {
            index: Some(i),
            ..Default::default()
        })
        .collect();
    assert_eq!(plan.create, requests);
    w.set_phase(0, "Succeeded");
    w.set_phase(2, "Succeeded");
    w.reconcile();
    assert_eq!(
        w.job.status.as_ref().unwrap().completed_indexes.as_deref(),
        Some("0,2")
    );
    w.set_phase(1, "Succeeded");
    w.reconcile();
    w.reconcile();
    assert!(w.has("Complete"));
    assert_eq!(w.counts(), (0, 3, 0));
}

#[test]
fn backoff_limit_per_index_fails_only_that_index() {
    let mut w = Harness::new(JobSpec {
        completion_mode: Some("Indexed".into()),
        backoff_limit: Some(i32::MAX),
        backoff_limit_per_index: Some(1),
        ..spec(Some(2), 2)
    });
    w.reconcile();
    w.set_phase(1, "Succeeded");
    w.set_phase(0, "Failed");
    w.reconcile();
    w.now += 10;
    let plan = w.reconcile();
    assert_eq!(
        plan.create,
        [PodRequest {
            index: Some(0),
            failures: 1,
            ignored_failures: 0,
        }]
    );
    w.set_phase(2, "Failed");
    for _ in 0..3 {
        w.reconcile();
    }
    let status = w.job.status.clone().unwrap();
    assert_eq!(status.failed_indexes.as_deref(), Some("0"));
    assert!(w.has("Failed"));
}

#[test]
fn suspension_drops_pods_without_counting_them() {
    let mut w = Harness::new(spec(Some(2), 2));
    w.reconcile();
    w.job.spec.as_mut().unwrap().suspend = Some(true);
    w.reconcile();
    w.reconcile();
    assert!(w.has("Suspended") && w.pods.is_empty());
    assert_eq!(w.counts(), (0, 0, 0));
    w.job.spec.as_mut().unwrap().suspend = Some(false);
    w.reconcile();
    assert!(!w.has("Suspended") && w.pods.len() == 2);
}

#[test]
fn active_deadline_deletes_running_pods_and_fails_the_job() {
    let mut w = Harness::new(JobSpec {
        active_deadline_seconds: Some(30),
        ..spec(Some(1), 1)
    });
    assert_eq!(w.reconcile().deadline, Some(at(30)));
    w.now = 30;
    let plan = w.reconcile();
    assert_eq!(plan.delete.len(), 1);
    w.reconcile();
    w.reconcile();
    assert!(w.has("Failed"));
    assert_eq!(w.counts(), (0, 0, 1));
}

#[test]
fn deleted_pod_delays_its_replacement_after_it_is_gone() {
    let mut w = Harness::new(spec(Some(1), 1));
    w.reconcile();
    w.pods[0].metadata.deletion_timestamp = Some(Time(at(0)));
    w.reconcile();
    assert_eq!(w.reconcile().requeue_at, Some(at(10)));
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
    let mut w = Harness::new(limited_per_index(1));
    w.reconcile();
    for _ in 0..2 {
        w.pods[0].metadata.deletion_timestamp = Some(Time(at(w.now)));
        w.reconcile();
        w.now += 10;
        w.reconcile();
        w.reconcile();
    }
    assert!(w.has("Failed"));
    assert_eq!((w.created, w.counts()), (2, (0, 0, 2)));
}

#[test]
fn ignored_failure_keeps_the_count_of_its_index() {
    let rule = json!({ "action": "Ignore", "onPodConditions": [{ "type": "DisruptionTarget" }] });
    let mut w = Harness::new(JobSpec {
        pod_failure_policy: from_value(json!({ "rules": [rule] })).unwrap(),
        ..limited_per_index(5)
    });
    w.reconcile();
    let marked = json!([{ "type": "DisruptionTarget", "status": "True" }]);
    for (n, conditions, expected) in [(0, json!([]), (1, 0)), (1, marked, (1, 1))] {
        let failed = json!({ "status": { "phase": "Failed", "conditions": conditions } });
        w.pods[n].status = from_value::<TrimmedPod>(failed).unwrap().status;
        w.reconcile();
        w.now += 20;
        let request = w.reconcile().create[0];
        assert_eq!((request.failures, request.ignored_failures), expected);
    }
}

#[test]
fn restarts_of_all_containers_add_up_to_the_backoff_limit() {
    let mut w = Harness::new(JobSpec {
        template: from_value(json!({ "spec": { "containers": [], "restartPolicy": "OnFailure" } }))
            .unwrap(),
        ..spec(Some(1), 1)
    });
    w.reconcile();
    let once = json!([{ "name": "a", "restartCount": 1 }]);
    let status =
        json!({ "phase": "Running", "initContainerStatuses": once, "containerStatuses": once });
    let running: TrimmedPod = from_value(json!({ "metadata": {}, "status": status })).unwrap();
    w.pods[0].status = running.status;
    w.reconcile();
    assert!(w.has("FailureTarget"));
}

#[test]
fn long_job_name_is_cut_before_the_index() {
    let mut w = Harness::new(limited_per_index(0));
    w.job.metadata.name = Some("x".repeat(60));
    w.reconcile();
    assert_eq!(
        w.pods[0].metadata.generate_name,
        Some("x".repeat(55) + "-0-")
    );
}

#[test]
fn late_success_of_a_failed_index_does_not_also_complete_it() {
    let mut w = Harness::new(limited_per_index(0));
    w.reconcile();
    w.job.status.as_mut().unwrap().failed_indexes = Some("0".into());
    w.set_phase(0, "Succeeded");
    let status = w.reconcile().status;
    assert_eq!(status.failed_indexes.as_deref(), Some("0"));
    assert_eq!(status.completed_indexes, None);
}
