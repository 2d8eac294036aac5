//! Facts that follow from a pod's object, and from the objects that it references.
//!
//! Sources: `pkg/kubelet/types/pod_update.go` and
//! `k8s.io/component-helpers/storage/ephemeral/ephemeral.go`.

pub(crate) mod api_objects;
pub(crate) mod containers;
pub(crate) mod environment;
pub(crate) mod quantity;
pub(crate) mod rejection;
pub(crate) mod resources;
pub(crate) mod security;
pub(crate) mod sysctls;

use crate::spec::containers::{ContainerRole, PodContainer, pod_containers};
use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use luthier_net::{HostPort, Protocol};
use luthier_runtime::ImageReference;
use std::{collections::BTreeSet, net::IpAddr, time::Duration};

pub(crate) fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Returns whether the reported phase is Succeeded or Failed.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Returns the images of a pod's containers and volumes, or none if it is terminal.
pub(crate) fn needed_images(pod: &Pod) -> Vec<String> {
    if is_terminal(pod) {
        return Vec::new();
    }
    let containers = pod_containers(pod);
    let of_containers = containers.iter().filter_map(|c| c.container.image.clone());
    let of_volumes = volumes(pod).filter_map(|v| v.image.as_ref()?.reference.clone());
    of_containers.chain(of_volumes).collect()
}

pub(crate) const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";

/// The annotation of a mirror pod. Its value is the static pod's UID.
pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub(crate) const UID_BYTES: usize = 16;

/// Returns whether a pod comes from a file. Anyone can set the annotation, but not the UID.
pub(crate) fn is_static(pod: &Pod) -> bool {
    is_static_uid(uid_of(pod)) && annotation(pod, SOURCE_ANNOTATION) == Some("file")
}

pub(crate) fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, MIRROR_ANNOTATION).is_some()
}

/// Returns whether a UID is a manifest's hash. The UIDs of the API have dashes.
pub(crate) fn is_static_uid(uid: &str) -> bool {
    uid.len() == 2 * UID_BYTES && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    Some(pod.metadata.annotations.as_ref()?.get(key)?)
}

/// The priority of `system-cluster-critical`.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Returns whether a pod is exempt from eviction, and may preempt others.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    let priority = pod.spec.as_ref().and_then(|s| s.priority);
    is_static(pod) || is_mirror(pod) || priority >= Some(CRITICAL_PRIORITY)
}

pub(crate) fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|s| s.volumes.iter().flatten())
}

/// Returns whether the agent writes the volume's files from API objects.
pub(crate) fn is_projected(v: &Volume) -> bool {
    v.config_map.is_some()
        || v.secret.is_some()
        || v.downward_api.is_some()
        || v.projected.is_some()
}

/// Returns whether a container has the volume among its mounts or devices.
pub(crate) fn is_volume_used(pod: &Pod, name: &str) -> bool {
    pod_containers(pod).iter().any(|c| uses_volume(c, name))
}

/// Returns whether an ephemeral container uses a volume that no other container does.
pub(crate) fn has_late_volume(pod: &Pod) -> bool {
    let containers = pod_containers(pod);
    volumes(pod).any(|volume| {
        let users = containers.iter().filter(|c| uses_volume(c, &volume.name));
        let mut users = users.peekable();
        users.peek().is_some() && users.all(|c| c.role == ContainerRole::Ephemeral)
    })
}

fn uses_volume(pod_container: &PodContainer<'_>, name: &str) -> bool {
    let container = &pod_container.container;
    let mut mounts = container.volume_mounts.iter().flatten();
    let mut devices = container.volume_devices.iter().flatten();
    mounts.any(|mount| mount.name == name) || devices.any(|device| device.name == name)
}

/// Returns the name of the claim behind a volume, which for an ephemeral one is `<pod>-<volume>`.
pub(crate) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let given = volume
        .persistent_volume_claim
        .as_ref()
        .map(|c| c.claim_name.clone());
    given.or_else(|| {
        volume
            .ephemeral
            .as_ref()
            .map(|_| format!("{pod_name}-{}", volume.name))
    })
}

pub(crate) fn host_ports(pod: &Pod) -> BTreeSet<HostPort> {
    let pod_containers = pod_containers(pod);
    let ports = pod_containers
        .iter()
        .filter(|m| matches!(m.role, ContainerRole::Main | ContainerRole::Sidecar))
        .flat_map(|m| m.container.ports.iter().flatten());
    ports
        .filter_map(|p| {
            let host = u16::try_from(p.host_port?).ok().filter(|n| *n > 0)?;
            let inside = u16::try_from(p.container_port).ok()?;
            let protocol = match p.protocol.as_deref() {
                Some("UDP") => Protocol::Udp,
                Some("SCTP") => Protocol::Sctp,
                _ => Protocol::Tcp,
            };
            let port = HostPort::new(protocol, host, inside);
            let address = p.host_ip.as_ref().and_then(|ip| ip.parse::<IpAddr>().ok());
            Some(match address.filter(|ip| !ip.is_unspecified()) {
                Some(address) => port.with_address(address),
                None => port,
            })
        })
        .collect()
}

/// Returns whether the spec has `hostNetwork`.
pub(crate) fn uses_host_network(pod: &Pod) -> bool {
    is(pod, |s| s.host_network, true)
}

pub(crate) fn is_host_program(pod_container: &PodContainer<'_>) -> bool {
    let image = pod_container.container.image.as_deref();
    image.is_some_and(ImageReference::is_host_program)
}

pub(crate) fn is(pod: &Pod, field: fn(&PodSpec) -> Option<bool>, value: bool) -> bool {
    pod.spec.as_ref().and_then(field) == Some(value)
}

/// Returns whether the pod has a `host:` program. Ephemeral containers do not count: they must not
/// move a pod to the host's network.
pub(crate) fn runs_host_programs(pod: &Pod) -> bool {
    let counts = |m: &PodContainer<'_>| m.role != ContainerRole::Ephemeral && is_host_program(m);
    pod_containers(pod).iter().any(counts)
}

/// Converts seconds from the API, clamped so that adding them to a time cannot overflow.
pub(crate) fn grace_period(seconds: i64) -> Duration {
    Duration::from_secs(seconds.clamp(0, i32::MAX.into()).unsigned_abs())
}
