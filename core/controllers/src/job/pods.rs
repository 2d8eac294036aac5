//! The pods of a Job: their finalizer and annotations, and their construction.
//!
//! Sources: `pkg/controller/job/indexed_job_utils.go` and `pkg/controller/job/tracking_utils.go`.

use super::manage::PodRequest;
use crate::{
    pod_control::MAX_PREFIX_BYTES,
    pod_status::{condition, phase},
    template,
    time::add_seconds,
};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        batch::v1::Job,
        core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod},
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::ResourceExt;
use luthier_kube::TrimmedPod;

/// The finalizer that keeps a pod until it is counted.
pub(crate) const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

pub(crate) fn is_tracked(pod: &TrimmedPod) -> bool {
    pod.finalizers().iter().any(|f| f == TRACKING_FINALIZER)
}

/// Returns a pod's completion index, if it has one.
pub(crate) fn index(pod: &TrimmedPod) -> Option<usize> {
    pod.annotations().get(INDEX)?.parse().ok()
}

/// Returns the number of earlier failures at the pod's index that count against the limit.
pub(crate) fn failures(pod: &TrimmedPod) -> i32 {
    count(pod, FAILURES)
}

/// Returns the number of earlier failures at the pod's index that the failure policy ignored.
pub(crate) fn ignored_failures(pod: &TrimmedPod) -> i32 {
    count(pod, IGNORED_FAILURES)
}

fn count(pod: &TrimmedPod, annotation: &str) -> i32 {
    let value = pod.annotations().get(annotation);
    value.and_then(|n| n.parse().ok()).unwrap_or(0).max(0)
}

/// Returns the total restart count of all containers, including init containers.
pub(crate) fn restarts(pod: &TrimmedPod) -> i64 {
    let lists = pod
        .status
        .iter()
        .flat_map(|s| [&s.init_container_statuses, &s.container_statuses]);
    lists
        .flatten()
        .flatten()
        .map(|c| i64::from(c.restart_count))
        .sum()
}

/// Returns the best available estimate of the time at which a pod finished.
pub(crate) fn finished_at(pod: &TrimmedPod) -> Timestamp {
    let init = pod
        .spec
        .iter()
        .flat_map(|s| s.init_containers.iter().flatten());
    let sidecars = init.filter(|c| c.is_sidecar());
    let containers = pod.status.iter().flat_map(|s| {
        let init = s.init_container_statuses.iter().flatten();
        let sidecars = init.filter(|c| sidecars.clone().any(|s| s.name == c.name));
        s.container_statuses.iter().flatten().chain(sidecars)
    });
    let ends = containers.map(|c| {
        let end = c
            .state
            .as_ref()?
            .terminated
            .as_ref()?
            .finished_at
            .as_ref()?;
        Some(end.0)
    });
    let last = ends
        .collect::<Option<Vec<_>>>()
        .and_then(|e| e.into_iter().max());
    let unready = condition(pod, "Ready").filter(|c| c.status == "False");
    let unready = unready
        .and_then(|c| c.last_transition_time.as_ref())
        .map(|t| t.0);
    let meta = &pod.metadata;
    let deleted = meta.deletion_timestamp.as_ref();
    let deleted =
        deleted.map(|t| add_seconds(t.0, -meta.deletion_grace_period_seconds.unwrap_or(0)));
    let created = meta.creation_timestamp.as_ref().map(|t| t.0);
    last.filter(|_| !matches!(phase(pod), "Pending"))
        .or(unready)
        .or(deleted)
        .or(created)
        .unwrap_or(Timestamp::MIN)
}

/// Builds the pod that `request` describes.
pub(crate) fn pod(job: &Job, request: PodRequest, owner: OwnerReference) -> Pod {
    let name = job.name_any();
    let spec = job
        .spec
        .as_ref()
        .expect("pods are requested only for a Job with a spec");
    let namespace = job.namespace().unwrap_or_default();
    let mut pod = template::pod(&spec.template, &namespace, &name, owner);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == TRACKING_FINALIZER) {
        finalizers.push(TRACKING_FINALIZER.into());
    }
    let Some(index) = request.index else {
        return pod;
    };
    let suffix = format!("-{index}-");
    let prefix = name.get(..MAX_PREFIX_BYTES - suffix.len()).unwrap_or(&name);
    pod.metadata.generate_name = Some(format!("{prefix}{suffix}"));
    pod.annotations_mut()
        .insert(INDEX.into(), index.to_string());
    pod.labels_mut().insert(INDEX.into(), index.to_string());
    if spec.backoff_limit_per_index.is_some() {
        pod.annotations_mut()
            .insert(FAILURES.into(), request.failures.to_string());
        if request.ignored_failures > 0 {
            let ignored = request.ignored_failures.to_string();
            pod.annotations_mut()
                .insert(IGNORED_FAILURES.into(), ignored);
        }
    }
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{name}-{index}"));
        let all = spec
            .init_containers
            .iter_mut()
            .flatten()
            .chain(&mut spec.containers);
        all.for_each(add_index_env);
    }
    pod
}

/// Adds the `JOB_COMPLETION_INDEX` variable to a container, unless it already defines it.
fn add_index_env(container: &mut Container) {
    const NAME: &str = "JOB_COMPLETION_INDEX";
    let env = container.env.get_or_insert_default();
    if env.iter().any(|e| e.name == NAME) {
        return;
    }
    env.push(EnvVar {
        name: NAME.into(),
        value: None,
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                api_version: None,
                field_path: format!("metadata.labels['{INDEX}']"),
            }),
            ..Default::default()
        }),
    });
}
