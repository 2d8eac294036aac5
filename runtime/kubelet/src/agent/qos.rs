//! The cgroup settings and OOM scores of pods and containers.
//!
//! Sources: `pkg/kubelet/qos/policy.go` and `pkg/kubelet/cm/helpers_linux.go`.

use crate::{
    agent::{capacity, pod_manager::PodManager, runtime_class::RuntimeHandlers},
    settings::{machine::Machine, options::policies::SwapBehavior},
    spec::{
        is_critical,
        quantity::{ResourceList, milli, whole},
        resources::{containers, limits, request},
    },
};
use k8s_openapi::{
    api::core::v1::{Container, Pod},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_kube::{
    ParsedQuantity,
    rules::{QosClass, Side, Totals, is_sidecar, pod_totals, qos_class},
};
use luthier_runtime::{Capabilities, Feature, Resources};

/// The sources of the node's [`NodeLimits`] for each pod.
#[derive(Copy, Clone)]
pub(crate) struct Sizing<'a> {
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) allocatable: &'a ResourceList,
    pub(crate) machine: &'a Machine,
    pub(crate) pods: &'a PodManager,
}

/// The properties of the node and of a pod's runtime from which cgroup settings are computed.
pub(crate) struct NodeLimits<'a> {
    runtime: &'a Capabilities,
    allocatable: &'a ResourceList,
    memory_bytes: u64,
    /// The swap that pods share.
    swap_bytes: u64,
    pod_pids: Option<i64>,
}

impl<'a> NodeLimits<'a> {
    pub(crate) fn of(sizing: Sizing<'a>, pod: &Pod) -> Self {
        let config = &sizing.pods.config;
        Self {
            runtime: sizing.handlers.capabilities(pod),
            allocatable: sizing.allocatable,
            memory_bytes: sizing.pods.memory_capacity,
            swap_bytes: match config.swap_behavior {
                SwapBehavior::NoSwap => 0,
                SwapBehavior::LimitedSwap => sizing.machine.swap,
            },
            pod_pids: config.pod_max_pids.and_then(pids_limit),
        }
    }

    /// Returns a container's cgroup settings and OOM score.
    pub(crate) fn container(&self, pod: &Pod, c: &Container) -> Resources {
        let limit = |name| amount(limits(c), name).or_else(|| amount(pod_limits(pod), name));
        let cpu_limit = limit("cpu").map(ParsedQuantity::to_milli);
        let cpu_request = request(c, "cpu").and_then(milli).or(cpu_limit);
        let mut out = Resources::default();
        out.cpu_shares = Some(cpu_shares(cpu_request.unwrap_or(0).into()));
        out.cpu_quota = cpu_limit.and_then(cpu_quota);
        out.memory_limit = limit("memory").map(bytes);
        out.swap_limit = Some(self.swap_bytes(pod, c));
        out.oom_score_adj = Some(oom_score(pod, c, self.memory_bytes));
        out.oom_group = true;
        out.pids_limit = self
            .pod_pids
            .filter(|_| !self.limits_pod(pod, Feature::PidsLimit));
        if self.supports(c, Feature::HugepageLimits) {
            let given = huge_pages(pod_limits(pod)).chain(huge_pages(limits(c)));
            out.hugepage_limits
                .extend(self.no_huge_pages().chain(given));
        }
        out
    }

    /// Returns the settings of the pod's cgroup (Kubernetes: `ResourceConfigForPod`), without the
    /// limits that the runtime cannot set there. Admission has rejected a pod that asks for those.
    pub(crate) fn pod(&self, pod: &Pod) -> Resources {
        let requests = capacity::requests(pod);
        let cpu = requests
            .get("cpu")
            .filter(|_| qos_class(pod) != QosClass::BestEffort);
        let limit =
            |name, feature| total_limit(pod, name).filter(|_| self.limits_pod(pod, feature));
        let mut out = Resources::default();
        out.cpu_shares = Some(cpu_shares(cpu.copied().unwrap_or(0)));
        out.cpu_quota = limit("cpu", Feature::CpuLimit).and_then(|cpu| cpu_quota(cpu.to_milli()));
        out.memory_limit = limit("memory", Feature::MemoryLimit).map(bytes);
        // Without this, a memory limit on the pod would deny its containers their swap.
        out.swap_limit =
            Some(self.swap_bytes).filter(|bytes| *bytes > 0 && self.limits_pod(pod, Feature::Swap));
        out.pids_limit = self
            .pod_pids
            .filter(|_| self.limits_pod(pod, Feature::PidsLimit));
        if self.limits_pod(pod, Feature::HugepageLimits) {
            let given = requests
                .iter()
                .filter_map(|(name, units)| Some((page_size(name)?, *units as u64)));
            out.hugepage_limits
                .extend(self.no_huge_pages().chain(given));
        }
        out
    }

    /// Returns the swap that a container may use. See [`SwapBehavior::LimitedSwap`].
    pub(crate) fn swap_bytes(&self, pod: &Pod, c: &Container) -> u64 {
        let request = memory_request(c);
        let swaps = (1..=self.memory_bytes).contains(&request)
            && amount(limits(c), "memory").map(bytes) != Some(request)
            && self.supports(c, Feature::Swap)
            && qos_class(pod) == QosClass::Burstable
            && !is_critical(pod);
        if swaps {
            (u128::from(request) * u128::from(self.swap_bytes) / u128::from(self.memory_bytes))
                as u64
        } else {
            0
        }
    }

    fn supports(&self, c: &Container, feature: Feature) -> bool {
        self.runtime
            .supports(c.image.as_deref().unwrap_or_default(), feature)
    }

    /// Returns whether the runtime can set a limit of this kind on the pod's cgroup.
    fn limits_pod(&self, pod: &Pod, feature: Feature) -> bool {
        containers(pod).all(|c| self.supports(c, Feature::PodLimits) && self.supports(c, feature))
    }

    /// Returns a limit of zero for each of the node's page sizes.
    fn no_huge_pages(&self) -> impl Iterator<Item = (u64, u64)> {
        huge_pages(Some(self.allocatable)).map(|(size, _)| (size, 0))
    }
}

/// Returns the pod-level limit, or else the peak of the containers' limits if each has one. Both
/// include the overhead.
pub(crate) fn total_limit(pod: &Pod, name: &str) -> Option<ParsedQuantity> {
    let is_limited = amount(pod_limits(pod), name).is_some();
    if !is_limited && containers(pod).any(|c| amount(limits(c), name).is_none()) {
        return None;
    }

    let totals = Totals {
        with_pod_level: is_limited,
        ..Totals::SPEC
    };
    pod_totals(pod, totals, Side::Limits).remove(name)
}

/// Returns the page size and the bytes of each `hugepages-*` entry.
pub(crate) fn huge_pages(list: Option<&ResourceList>) -> impl Iterator<Item = (u64, u64)> {
    let all = list.into_iter().flatten();
    all.filter_map(|(name, q)| Some((page_size(name)?, bytes(ParsedQuantity::of(q)?))))
}

/// Returns the page size in bytes of a resource such as `hugepages-2Mi`.
pub(crate) fn page_size(resource: &str) -> Option<u64> {
    let size = Quantity(resource.strip_prefix("hugepages-")?.to_owned());
    u64::try_from(whole(&size)?).ok()
}

/// Returns a limit on processes within the kernel's range, or `None` for zero.
pub(crate) fn pids_limit(count: u64) -> Option<i64> {
    (count > 0).then_some(count.min(1 << 22) as i64)
}

/// Returns `spec.resources.limits`.
pub(crate) fn pod_limits(pod: &Pod) -> Option<&ResourceList> {
    pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref()
}

pub(crate) fn cpu_shares(millicores: i128) -> u64 {
    (millicores * 1024 / 1000).clamp(2, 262_144) as u64
}

/// Returns the CFS quota in microseconds per period of 100 ms, clamped to the kernel's range.
fn cpu_quota(millicores: i64) -> Option<i64> {
    (millicores > 0).then(|| millicores.saturating_mul(100).clamp(1000, (1 << 44) - 1))
}

fn memory_request(c: &Container) -> u64 {
    request(c, "memory")
        .and_then(ParsedQuantity::of)
        .map_or(0, bytes)
}

/// Returns an entry that is above zero. A limit of zero is no limit.
fn amount(list: Option<&ResourceList>, name: &str) -> Option<ParsedQuantity> {
    ParsedQuantity::of(list?.get(name)?).filter(|amount| *amount > ParsedQuantity::default())
}

fn bytes(amount: ParsedQuantity) -> u64 {
    amount.to_whole().max(0).unsigned_abs()
}

/// Returns the `oom_score_adj`, from -1000 (never killed) to 1000 (killed first).
fn oom_score(pod: &Pod, c: &Container, capacity: u64) -> i32 {
    let Some(spec) = &pod.spec else {
        return 1000;
    };
    let is_node_critical =
        is_critical(pod) && spec.priority_class_name.as_deref() == Some("system-node-critical");
    match qos_class(pod) {
        class if class == QosClass::Guaranteed || is_node_critical => return -997,
        QosClass::BestEffort => return 1000,
        _ => {}
    }
    let mut request = memory_request(c);
    let mut init = spec.init_containers.iter().flatten();
    if is_sidecar(c) && init.any(|init| init.name == c.name) {
        // A sidecar is not killed before the containers that it serves.
        request = request.max(
            spec.containers
                .iter()
                .map(memory_request)
                .min()
                .unwrap_or(0),
        );
    }
    // The containers share equally what the pod requests beyond their own requests.
    let of_pod = amount(
        spec.resources.as_ref().and_then(|r| r.requests.as_ref()),
        "memory",
    );
    let of_containers = pod_totals(pod, Totals::CONTAINERS, Side::Requests).remove("memory");
    let rest = of_pod
        .map_or(0, bytes)
        .saturating_sub(of_containers.map_or(0, bytes));
    request += rest / containers(pod).count().max(1) as u64;
    let share = (1000 * u128::from(request) / u128::from(capacity.max(1))).min(1000);
    (1000 - share as i32).clamp(3, 999)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn pod(resources: serde_json::Value) -> Pod {
        from_value(json!({"spec": {"containers": [{"name": "a", "resources": resources}]}}))
            .unwrap()
    }

    /// Returns the settings of a pod and then of its containers, on a node with 1 GiB of memory,
    /// 512 MiB of swap, two sizes of huge pages and a limit of 100 processes.
    fn settings(pod: &Pod, features: &[Feature]) -> Vec<Resources> {
        let runtime = Capabilities::new("test", luthier_runtime::NetworkOwner::Host);
        let node = NodeLimits {
            runtime: &runtime.with_features("", features.iter().copied()),
            allocatable: &from_value(json!({"hugepages-2Mi": "8Mi", "hugepages-1Gi": "0"}))
                .unwrap(),
            memory_bytes: 1 << 30,
            swap_bytes: 512 << 20,
            pod_pids: Some(100),
        };
        [node.pod(pod)]
            .into_iter()
            .chain(containers(pod).map(|c| node.container(pod, c)))
            .collect()
    }

    #[test]
    fn resources_are_converted_to_cgroup_units() {
        let limits = json!({"cpu": "250m", "memory": "64Mi", "hugepages-2Mi": "4Mi"});
        let pod =
            pod(json!({"limits": limits, "requests": {"cpu": "100m", "hugepages-2Mi": "4Mi"}}));
        let all = settings(&pod, Feature::ALL);
        for r in &all {
            assert_eq!(
                (r.cpu_shares, r.cpu_quota, r.memory_limit),
                (Some(102), Some(25_000), Some(64 << 20))
            );
            assert_eq!(r.hugepage_limits, [(2 << 20, 4 << 20), (1 << 30, 0)].into());
        }
        assert_eq!([all[0].pids_limit, all[1].pids_limit], [Some(100), None]);
        assert_eq!(all[1].oom_score_adj, Some(1000 - 62));
    }

    #[test]
    fn runtime_without_pod_limits_gets_only_container_limits() {
        let pod = pod(json!({"limits": {"memory": "64Mi"}}));
        let all = settings(&pod, &[Feature::MemoryLimit, Feature::PidsLimit]);
        assert!(all[0].features().is_empty());
        assert_eq!(all[1].pids_limit, Some(100));
    }

    #[test]
    fn pod_is_limited_by_its_own_limits_or_if_every_container_is() {
        let c = |limits| json!({"name": "c", "resources": {"limits": limits}});
        let mut spec = json!({
            "overhead": {"memory": "10"},
            "initContainers": [c(json!({"memory": "250"}))],
            "containers": [c(json!({"cpu": "1", "memory": "100"})), c(json!({"cpu": "1", "memory": "200"}))]
        });
        let limits = |spec: &serde_json::Value| {
            let all = settings(&from_value(json!({"spec": spec})).unwrap(), Feature::ALL);
            [&all[0], &all[1]].map(|r| (r.cpu_quota, r.memory_limit))
        };
        assert_eq!(limits(&spec), [(None, Some(310)), (None, Some(250))]);
        spec["resources"] = json!({"limits": {"cpu": "3", "memory": "1000"}});
        assert_eq!(
            limits(&spec),
            [(Some(300_000), Some(1010)), (Some(300_000), Some(250))]
        );
    }

    #[test]
    fn only_burstable_memory_of_an_ordinary_pod_gets_swap() {
        let swap = |pod: &Pod, features| settings(pod, features)[1].swap_limit;
        let mut burstable = pod(json!({"requests": {"memory": "256Mi"}}));
        assert_eq!(swap(&burstable, Feature::ALL), Some(128 << 20));
        assert_eq!(
            settings(&burstable, Feature::ALL)[0].swap_limit,
            Some(512 << 20)
        );
        assert_eq!(swap(&burstable, &[]), Some(0));
        burstable.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        for pod in [
            burstable,
            pod(json!({})),
            pod(json!({"limits": {"memory": "1Mi"}})),
        ] {
            assert_eq!(swap(&pod, Feature::ALL), Some(0));
        }
    }

    #[test]
    fn oom_score_counts_pod_level_requests_and_protects_sidecars() {
        let pod = json!({"spec": {
            "resources": {"requests": {"memory": "640Mi"}},
            "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}],
            "containers": [{"name": "c", "resources": {"requests": {"memory": "256Mi"}}}]
        }});
        let all = settings(&from_value(pod).unwrap(), Feature::ALL);
        assert_eq!(
            Vec::from_iter(all.iter().filter_map(|r| r.oom_score_adj)),
            [875, 625, 625]
        );
    }
}
