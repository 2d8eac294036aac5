//! QoS classes, and the cgroup settings and OOM scores of pods and containers.

use crate::{
    admission::capacity,
    pod_containers::{ContainerRole, pod_containers},
    quantity::{ResourceList, milli, positive, whole},
};
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_runtime::Resources;

const QOS_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Returns `Guaranteed` if every container has CPU and memory limits equal to its requests,
/// `BestEffort` if none has requests or limits, and otherwise `Burstable`. Pod-level resources take
/// precedence over the containers'.
pub(crate) fn qos_class(pod: &Pod) -> &'static str {
    let pod_containers = pod_containers(pod);
    let has_resources = |r: &Option<&ResourceRequirements>| {
        QOS_RESOURCES.iter().any(|n| {
            positive(r.and_then(|r| r.requests.as_ref()), n)
                || positive(r.and_then(|r| r.limits.as_ref()), n)
        })
    };
    let is_guaranteed = |r: &Option<&ResourceRequirements>| {
        QOS_RESOURCES.iter().all(|n| {
            let limit = r.and_then(|r| r.limits.as_ref()?.get(*n));
            let request = r.and_then(|r| r.requests.as_ref()?.get(*n));
            limit.and_then(milli).is_some_and(|limit| {
                limit > 0 && request.is_none_or(|request| milli(request) == Some(limit))
            })
        })
    };
    let of_pod = pod.spec.as_ref().and_then(|s| s.resources.as_ref());
    let containers = pod_containers
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral);
    let counted: Vec<_> = match has_resources(&of_pod) {
        true => vec![of_pod],
        false => containers.map(|m| m.container.resources.as_ref()).collect(),
    };
    if !counted.iter().any(has_resources) {
        "BestEffort"
    } else if counted.iter().all(is_guaranteed) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Returns a container's cgroup settings and OOM score. `capacity` is the node's memory in bytes.
pub(crate) fn resources(pod: &Pod, c: &Container, capacity: u64) -> Resources {
    let r = c.resources.as_ref();
    let limit = |name: &str| r.and_then(|r| r.limits.as_ref()?.get(name));
    let request = |name: &str| {
        r.and_then(|r| r.requests.as_ref()?.get(name))
            .or(limit(name))
    };
    let cpu = request("cpu").and_then(milli).unwrap_or(0);
    let memory = request("memory").and_then(whole).unwrap_or(0);
    let mut out = Resources::default();
    let limit = |name: &str| limit(name).or_else(|| pod_limits(pod)?.get(name));
    out.cpu_shares = Some(cpu_shares(cpu.into()));
    out.cpu_quota = limit("cpu").and_then(milli).and_then(cpu_quota);
    out.memory_limit = limit("memory").and_then(whole).and_then(memory_limit);
    out.oom_score_adj = Some(oom_score(pod, memory.max(0) as u64, capacity));
    out
}

/// Returns the weight of the pod's cgroup, and its pod-level limits with their overhead.
pub(crate) fn pod_resources(pod: &Pod) -> Resources {
    let overhead = pod.spec.as_ref().and_then(|s| s.overhead.as_ref());
    let limit = |name: &str, unit: fn(&Quantity) -> Option<i64>| {
        let limit = unit(pod_limits(pod)?.get(name)?).filter(|limit| *limit > 0)?;
        Some(limit.saturating_add(overhead.and_then(|o| unit(o.get(name)?)).unwrap_or(0)))
    };
    let mut out = Resources::default();
    out.cpu_shares = Some(cpu_shares(
        capacity::requests(pod).remove("cpu").unwrap_or(0),
    ));
    out.cpu_quota = limit("cpu", milli).and_then(cpu_quota);
    out.memory_limit = limit("memory", whole).and_then(memory_limit);
    out
}

/// Returns `spec.resources.limits`.
pub(crate) fn pod_limits(pod: &Pod) -> Option<&ResourceList> {
    pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref()
}

fn cpu_shares(millicores: i128) -> u64 {
    (millicores * 1024 / 1000).clamp(2, 262_144) as u64
}

/// Returns the CFS quota in microseconds per period of 100 ms, clamped to the kernel's range.
fn cpu_quota(millicores: i64) -> Option<i64> {
    (millicores > 0).then(|| millicores.saturating_mul(100).clamp(1000, (1 << 44) - 1))
}

fn memory_limit(bytes: i64) -> Option<u64> {
    (bytes > 0).then_some(bytes.unsigned_abs())
}

/// Returns the `oom_score_adj`, from -1000 (never killed) to 1000 (killed first).
fn oom_score(pod: &Pod, request: u64, capacity: u64) -> i32 {
    let priority = pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0);
    if priority >= 2_000_000_000 {
        return -997; // a system-critical pod
    }
    match qos_class(pod) {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            let share = (1000 * u128::from(request) / u128::from(capacity.max(1))).min(1000);
            (1000 - share as i32).clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn pod(resources: serde_json::Value) -> Pod {
        from_value(json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
            .unwrap()
    }

    #[test]
    fn qos_class_follows_from_requests_and_limits() {
        for (resources, class) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "0"}}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (json!({"limits": {"cpu": "1"}}), "Burstable"),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}}),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}}),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}),
                "Burstable",
            ),
        ] {
            assert_eq!(qos_class(&pod(resources.clone())), class, "{resources}");
        }
    }

    #[test]
    fn resources_are_converted_to_cgroup_units() {
        let pod =
            pod(json!({"limits": {"cpu": "250m", "memory": "64Mi"}, "requests": {"cpu": "100m"}}));
        let c = &pod.spec.as_ref().unwrap().containers[0];
        let r = resources(&pod, c, 1 << 30);
        assert_eq!(r.cpu_shares, Some(102));
        assert_eq!(r.cpu_quota, Some(25_000));
        assert_eq!(r.memory_limit, Some(64 << 20));
        assert_eq!(r.oom_score_adj, Some(1000 - 62));
    }
}
