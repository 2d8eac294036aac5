//! The weights and limits of the cgroups above pods (Kubernetes: `qosContainerManager` and
//! `enforceNodeAllocatableCgroups` in pkg/kubelet/cm).

use crate::{
    agent::{
        local_node::LocalNode,
        pod_manager::PodManager,
        qos::{self, cpu_shares},
        runtime_calls,
    },
    settings::{
        machine::Machine,
        options::{KubeletOptions, policies::SwapBehavior},
    },
    spec::quantity::{ResourceList, milli, whole},
};
use luthier_env::{Cancel, Env, Impact};
use luthier_runtime::{ContainerRuntime, ErrorKind, Feature, Resources};
use std::time::Duration;

const MIN_UPDATE_GAP: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The sources of the groups' limits, and the runtime that applies them.
#[derive(Copy, Clone)]
pub(crate) struct QosGroups<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) node: &'a LocalNode,
    pub(crate) allocatable: &'a ResourceList,
    pub(crate) machine: &'a Machine,
    pub(crate) options: &'a KubeletOptions,
    pub(crate) pods: &'a PodManager,
}

/// Keeps the groups up to date until cancelled.
pub(crate) async fn maintain_qos_groups(qos_groups: QosGroups<'_>, cancel: Cancel) {
    let check = qos_groups.env.check(
        "qos-cgroups",
        qos_groups.node.name.clone(),
        Impact::Advisory,
    );
    let updates = async {
        loop {
            let mut failure = None;
            for (group, resources) in groups(qos_groups) {
                let update = qos_groups.runtime.update_parent(group, &resources);
                let error = runtime_calls::write(qos_groups.env, update).await.err();
                failure =
                    failure.or(error.filter(|e| !matches!(e.kind, ErrorKind::Unsupported(_))));
            }
            if let Some(error) = failure {
                check.failed(error);
                qos_groups.env.sleep(RETRY_DELAY).await;
            } else {
                check.passed();
                qos_groups.env.sleep(MIN_UPDATE_GAP).await;
                qos_groups.pods.requests_changed.notified().await;
            }
        }
    };
    luthier_env::select! { () = cancel.cancelled() => {}, () = updates => {} }
}

fn groups(qos_groups: QosGroups<'_>) -> [(&'static str, Resources); 3] {
    let weighted = |millicores: i128| {
        let mut resources = Resources::default();
        resources.cpu_shares = Some(cpu_shares(millicores));
        resources
    };
    let supports = |feature| qos_groups.runtime.capabilities().supports("", feature);
    let allocatable = qos_groups.allocatable;
    let mut all = weighted(allocatable.get("cpu").and_then(milli).unwrap_or(0).into());
    if supports(Feature::MemoryLimit) {
        let memory = allocatable
            .get("memory")
            .and_then(whole)
            .filter(|bytes| *bytes > 0);
        let threshold = qos_groups.pods.config.eviction_memory_bytes;
        all.memory_limit = memory.map(|bytes| bytes.unsigned_abs().saturating_add(threshold));
    }
    if qos_groups.pods.config.swap_behavior == SwapBehavior::LimitedSwap && supports(Feature::Swap)
    {
        all.swap_limit = Some(qos_groups.machine.swap);
    }
    if supports(Feature::HugepageLimits) {
        all.hugepage_limits = qos::huge_pages(Some(allocatable)).collect();
    }
    let reserved_pids = qos_groups.options.reserved("pid");
    if reserved_pids > 0 && supports(Feature::PidsLimit) {
        let left = crate::settings::machine::Host::LOCAL
            .pids()
            .capacity
            .saturating_sub(reserved_pids);
        all.pids_limit = qos::pids_limit(left);
    }
    [
        ("", all),
        (
            "burstable",
            weighted(qos_groups.pods.burstable_millicores()),
        ),
        ("besteffort", weighted(0)),
    ]
}
