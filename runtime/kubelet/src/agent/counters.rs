//! The counts of events since the agent started, under the names of pkg/kubelet/metrics/metrics.go.

use crate::spec::{containers::ContainerRole, is};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod, PodStatus};
use luthier_core::MetricSet;
use luthier_env::lock;
use std::{collections::BTreeMap, sync::Mutex};

// The values of the label `container_type`.
const MAIN: &str = "container";
const INIT: &str = "init_container";
const EPHEMERAL: &str = "ephemeral_container";

#[derive(Debug, Default)]
pub(crate) struct Counters(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    pods: u64,
    pod_errors: u64,
    user_namespaced_pods: u64,
    user_namespaced_errors: u64,
    containers: BTreeMap<&'static str, u64>,
    /// By container type and waiting reason.
    container_errors: BTreeMap<(&'static str, String), u64>,
    /// By container type, exit code and reason.
    terminations: BTreeMap<(&'static str, String, String), u64>,
    health_checks: BTreeMap<&'static str, CheckResults>,
}

#[derive(Debug, Default)]
struct CheckResults {
    last_passed: bool,
    successes: u64,
    errors: u64,
}

impl Counters {
    /// Counts an attempt to create a sandbox.
    pub(crate) fn count_sandbox(&self, pod: &Pod, has_failed: bool) {
        let mut counts = lock(&self.0);
        counts.pods += 1;
        counts.pod_errors += u64::from(has_failed);
        if has_user_namespace(pod) {
            counts.user_namespaced_pods += 1;
            counts.user_namespaced_errors += u64::from(has_failed);
        }
    }

    /// Counts an attempt to start a container.
    pub(crate) fn count_start(&self, role: ContainerRole) {
        *lock(&self.0)
            .containers
            .entry(container_type(role))
            .or_default() += 1;
    }

    /// Counts a failed attempt to start a container. Only its first belongs to the pod's start.
    pub(crate) fn count_start_error(
        &self,
        pod: &Pod,
        role: ContainerRole,
        reason: &str,
        is_first: bool,
    ) {
        let mut counts = lock(&self.0);
        let key = (container_type(role), reason.to_owned());
        *counts.container_errors.entry(key).or_default() += 1;
        counts.user_namespaced_errors += u64::from(is_first && has_user_namespace(pod));
    }

    /// Counts the ended runs that `new` reports, and none of the `earlier` statuses does. So a
    /// restarted agent counts none again.
    pub(crate) fn count_terminations(&self, earlier: &[Option<&PodStatus>], new: &PodStatus) {
        let mut known = Vec::from_iter(
            earlier
                .iter()
                .flatten()
                .flat_map(|status| ended_runs(status))
                .map(|(_, name, run)| (name, &run.container_id)),
        );
        for (kind, name, run) in ended_runs(new) {
            if !known.contains(&(name, &run.container_id)) {
                known.push((name, &run.container_id));
                let key = (
                    kind,
                    run.exit_code.to_string(),
                    run.reason.clone().unwrap_or_default(),
                );
                *lock(&self.0).terminations.entry(key).or_default() += 1;
            }
        }
    }

    /// Counts whether each check passed at a probe of `/healthz`.
    pub(crate) fn count_health_probe(&self, checks: impl Iterator<Item = (&'static str, bool)>) {
        let mut counts = lock(&self.0);
        for (name, passed) in checks {
            let results = counts.health_checks.entry(name).or_default();
            results.last_passed = passed;
            results.successes += u64::from(passed);
            results.errors += u64::from(!passed);
        }
    }

    /// Returns the counters of `/metrics`.
    pub(crate) fn metrics(&self) -> MetricSet {
        let counts = lock(&self.0);
        let errors = counts.container_errors.iter().map(|((kind, code), n)| {
            (
                [("code", code.as_str()), ("container_type", *kind)],
                *n as f64,
            )
        });
        let terminations = counts.terminations.iter().map(|((kind, code, reason), n)| {
            let labels = [
                ("container_type", *kind),
                ("exit_code", code.as_str()),
                ("reason", reason.as_str()),
            ];
            (labels, *n as f64)
        });
        MetricSet::default()
            .with_counter(
                "kubelet_started_pods_total",
                "Number of attempts to create a sandbox",
                [([], counts.pods as f64)],
            )
            .with_counter(
                "kubelet_started_pods_errors_total",
                "Number of failed attempts to create a sandbox",
                [([], counts.pod_errors as f64)],
            )
            .with_counter(
                "kubelet_started_user_namespaced_pods_total",
                "Number of attempts to create a sandbox with a user namespace",
                [([], counts.user_namespaced_pods as f64)],
            )
            .with_counter(
                "kubelet_started_user_namespaced_pods_errors_total",
                "Number of failures of such a sandbox, or of a container's first start in it",
                [([], counts.user_namespaced_errors as f64)],
            )
            .with_counter(
                "kubelet_started_containers_total",
                "Number of attempts to start a container",
                counts
                    .containers
                    .iter()
                    .map(|(kind, n)| ([("container_type", *kind)], *n as f64)),
            )
            .with_counter(
                "kubelet_started_containers_errors_total",
                "Number of failed attempts to start a container",
                errors,
            )
            .with_counter(
                "kubelet_terminated_containers_total",
                "Number of runs of containers that were reported as ended",
                terminations,
            )
    }

    /// Returns the metrics of `/metrics/slis`.
    pub(crate) fn slis(&self) -> MetricSet {
        let counts = lock(&self.0);
        let checks = counts.health_checks.iter();
        let last = checks.clone().map(|(name, results)| {
            (
                [("name", *name), ("type", "healthz")],
                f64::from(results.last_passed),
            )
        });
        let totals = checks.flat_map(|(name, results)| {
            [("success", results.successes), ("error", results.errors)].map(|(status, n)| {
                (
                    [("name", *name), ("status", status), ("type", "healthz")],
                    n as f64,
                )
            })
        });
        MetricSet::default()
            .with_gauge(
                "kubernetes_healthcheck",
                "1 if a check passed at the last probe",
                last,
            )
            .with_counter(
                "kubernetes_healthchecks_total",
                "Results of a check at all probes",
                totals,
            )
    }
}

fn has_user_namespace(pod: &Pod) -> bool {
    is(pod, |spec| spec.host_users, false)
}

fn container_type(role: ContainerRole) -> &'static str {
    match role {
        ContainerRole::Main => MAIN,
        ContainerRole::Init | ContainerRole::Sidecar => INIT,
        ContainerRole::Ephemeral => EPHEMERAL,
    }
}

/// Returns the container's type and name for each ended run in a status.
fn ended_runs(status: &PodStatus) -> Vec<(&'static str, &str, &ContainerStateTerminated)> {
    let lists = [
        (INIT, &status.init_container_statuses),
        (MAIN, &status.container_statuses),
        (EPHEMERAL, &status.ephemeral_container_statuses),
    ];
    let mut runs = Vec::new();
    for (kind, list) in lists {
        for container in list.iter().flatten() {
            let states = [&container.last_state, &container.state]
                .into_iter()
                .flatten();
            let ended = states.filter_map(|state| state.terminated.as_ref());
            runs.extend(ended.map(|run| (kind, container.name.as_str(), run)));
        }
    }
    runs
}
