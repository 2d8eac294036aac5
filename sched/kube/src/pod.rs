//! Converts pods to the scheduler's type.
//!
//! Source: `pkg/scheduler/framework/types.go`.

use crate::{
    affinity::with_pod_constraints,
    image::tagged,
    node::{annotations, node_selector, term, toleration},
    requests::requests,
    storage::with_volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::WallTime;
use luthier_kube::{TrimmedPod, TrimmedPodSpec};
use luthier_sched::{HostPort, NodeSelector, PodInfo, PreferredNodeTerm, Protocol};
use std::net::IpAddr;

/// Converts a Pod to the scheduler's [`PodInfo`]. The requests of a bound pod include the resources
/// that were allocated to it during an in-place resize (KEP-1287). The annotation that holds
/// kubectl's last applied configuration is left out.
///
/// # Examples
///
/// ```
/// use k8s_openapi::api::core::v1::{Pod, PodSpec};
///
/// let spec = PodSpec { priority: Some(1000), ..PodSpec::default() };
/// let pod = Pod { spec: Some(spec), ..Pod::default() };
/// assert_eq!(luthier_sched_kube::pod_info(&pod).priority, 1000);
/// ```
pub fn pod_info(pod: &Pod) -> PodInfo {
    trimmed_pod_info(&TrimmedPod::from(pod.clone()))
}

/// Converts a cached pod, as [`pod_info`] does.
pub(crate) fn trimmed_pod_info(pod: &TrimmedPod) -> PodInfo {
    let meta = &pod.metadata;
    let mut info = PodInfo::new(meta.name.as_deref().unwrap_or_default())
        .with_uid(meta.uid.as_deref().unwrap_or_default())
        .with_namespace(meta.namespace.as_deref().unwrap_or_default());
    for (key, value) in meta.labels.iter().flatten() {
        info = info.with_label(&**key, &**value);
    }
    info.annotations = annotations(meta);
    set_status(&mut info, pod);
    let Some(spec) = &pod.spec else {
        return info;
    };
    info = info.with_priority(spec.priority.unwrap_or(0));
    if let Some(node) = spec.node_name.as_deref().filter(|n| !n.is_empty()) {
        info = info.with_node_name(node);
    }
    if let Some(selector) = selector(spec) {
        info = info.with_selector(selector);
    }
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref());
    let preferred = affinity.and_then(|a| {
        a.preferred_during_scheduling_ignored_during_execution
            .as_ref()
    });
    for p in preferred.into_iter().flatten() {
        info = info.with_preferred(PreferredNodeTerm::new(p.weight.into(), term(&p.preference)));
    }
    info = with_pod_constraints(info, pod, spec);
    info = info.with_never_preempt(spec.preemption_policy.as_deref() == Some("Never"));
    let tolerations = spec.tolerations.iter().flatten();
    for t in tolerations.filter_map(|t| toleration(&t.key, &t.operator, &t.value, &t.effect)) {
        info = info.with_toleration(t);
    }
    for port in host_ports(spec) {
        info = info.with_port(port);
    }
    for gate in spec.scheduling_gates.iter().flatten() {
        info = info.with_gate(&*gate.name);
    }
    for c in spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
    {
        info = info.with_container(tagged(c.image.as_deref().unwrap_or_default()));
    }
    for feature in features(spec) {
        info = info.with_feature(feature);
    }
    if !info.requests.others.is_empty() {
        info.extended_requests = crate::extended_resources::requests(spec);
    }
    with_volumes(info, pod, spec)
}

/// Returns the [`pod_info`] of `new` from `known`, that of `old`, if only the status or the
/// deletion of the pod differ.
pub(crate) fn updated_info(known: &PodInfo, old: &TrimmedPod, new: &TrimmedPod) -> Option<PodInfo> {
    let is_same = old.metadata.labels == new.metadata.labels
        && old.metadata.annotations == new.metadata.annotations
        && old.spec == new.spec;
    is_same.then(|| {
        let mut info = known.clone();
        set_status(&mut info, new);
        info
    })
}

/// Sets all fields that depend on the status or the deletion of the pod.
fn set_status(info: &mut PodInfo, pod: &TrimmedPod) {
    (info.requests, info.floor) = requests(pod);
    info.device_claims = crate::devices::pod_claims(pod);
    info.ending = pod.metadata.deletion_timestamp.is_some();

    let status = pod.status.as_ref();
    let nominated = status.and_then(|s| s.nominated_node_name.as_deref());
    info.nominated = nominated.filter(|node| !node.is_empty()).map(Into::into);
    let started = status.and_then(|s| s.start_time.as_ref());
    info.started = started.map(|at| WallTime(u64::try_from(at.0.as_nanosecond()).unwrap_or(0)));

    let mut conditions = status.into_iter().flat_map(|s| &s.conditions).flatten();
    info.giving_way = info.ending
        && conditions.any(|c| {
            c.type_ == "DisruptionTarget"
                && c.status == "True"
                && c.reason.as_deref() == Some(PREEMPTED)
        });
}

/// Returns a pod's `schedulerName`, or the default.
pub(crate) fn scheduler_name(pod: &TrimmedPod) -> &str {
    let name = pod.spec.as_ref().and_then(|s| s.scheduler_name.as_deref());
    name.unwrap_or(crate::DEFAULT_SCHEDULER)
}

/// Returns the features that a node must declare to run the pod (KEP-5328).
fn features(spec: &TrimmedPodSpec) -> impl Iterator<Item = &'static str> {
    let containers = spec.init_containers.iter().flatten();
    let mut rules = containers
        .chain(&spec.containers)
        .flat_map(|c| c.restart_policy_rules.iter().flatten());
    let all = rules.any(|rule| rule.action == "RestartAllContainers");
    let userns_host_network = spec.host_network == Some(true) && spec.host_users == Some(false);
    [
        (all, "RestartAllContainersOnContainerExits"),
        (userns_host_network, "UserNamespacesHostNetworkSupport"),
    ]
    .into_iter()
    .filter_map(|(needed, name)| needed.then_some(name))
}

/// The reason of a preemption victim's `DisruptionTarget` condition.
pub(crate) const PREEMPTED: &str = "PreemptionByScheduler";

fn selector(spec: &TrimmedPodSpec) -> Option<NodeSelector> {
    let required = spec.required_node_affinity();
    if spec.node_selector.is_none() && required.is_none() {
        return None;
    }
    let mut selector = NodeSelector::default();
    for (key, value) in spec.node_selector.iter().flatten() {
        selector = selector.with_label(&**key, &**value);
    }
    selector.any = required.and_then(|r| node_selector(r).any);
    Some(selector)
}

fn host_ports(spec: &TrimmedPodSpec) -> impl Iterator<Item = HostPort> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|c| c.is_sidecar());
    let ports = sidecars
        .chain(&spec.containers)
        .flat_map(|c| c.ports.iter().flatten());
    ports.filter_map(|port| {
        let protocol = match port.protocol.as_deref().unwrap_or("TCP") {
            "UDP" => Protocol::Udp,
            "SCTP" => Protocol::Sctp,
            _ => Protocol::Tcp,
        };
        let number = port
            .host_port
            .and_then(|p| u16::try_from(p).ok())
            .filter(|p| *p > 0)?;
        let ip = port
            .host_ip
            .as_deref()
            .filter(|ip| !matches!(*ip, "" | "0.0.0.0"));
        let host = HostPort::new(protocol, number);
        Some(match ip.and_then(|ip| ip.parse::<IpAddr>().ok()) {
            Some(ip) => host.with_ip(ip),
            None => host,
        })
    })
}

/// The `schedulerName` of pods that do not set one.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";
