//! The weights and limits of the cgroups above pods (Kubernetes: `qosContainerManager` and
//! `enforceNodeAllocatableCgroups` in pkg/kubelet/cm).

use crate::{
    agent::{
        Agent, capacity,
        qos::{self, cpu_shares},
        runtime_calls,
    },
    settings::options::policies::SwapBehavior,
    spec::quantity::{milli, whole},
};
use luthier_env::{Cancel, Impact};
use luthier_kube::rules::{QosClass, qos_class};
use luthier_runtime::{ErrorKind, Feature, Resources};
use std::{sync::Arc, time::Duration};

const MIN_UPDATE_GAP: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Keeps the groups up to date until cancelled.
pub(crate) async fn maintain_qos_groups(agent: Arc<Agent>, cancel: Cancel) {
    let check = agent
        .env
        .check("qos-cgroups", agent.name.clone(), Impact::Advisory);
    let updates = async {
        loop {
            let mut failure = None;
            for (group, resources) in groups(&agent) {
                let update = agent.runtime.update_parent(group, &resources);
                let error = runtime_calls::write(&agent.env, update).await.err();
                failure =
                    failure.or(error.filter(|e| !matches!(e.kind, ErrorKind::Unsupported(_))));
            }
            if let Some(error) = failure {
                check.failed(error);
                agent.env.sleep(RETRY_DELAY).await;
            } else {
                check.passed();
                agent.env.sleep(MIN_UPDATE_GAP).await;
                agent.pods.requests_changed.notified().await;
            }
        }
    };
    luthier_env::select! { () = cancel.cancelled() => {}, () = updates => {} }
}

fn groups(agent: &Agent) -> [(&'static str, Resources); 3] {
    let weighted = |millicores: i128| {
        let mut resources = Resources::default();
        resources.cpu_shares = Some(cpu_shares(millicores));
        resources
    };
    let supports = |feature| agent.runtime.capabilities().supports("", feature);
    let allocatable = &agent.allocatable;
    let mut all = weighted(allocatable.get("cpu").and_then(milli).unwrap_or(0).into());
    if supports(Feature::MemoryLimit) {
        let memory = allocatable
            .get("memory")
            .and_then(whole)
            .filter(|bytes| *bytes > 0);
        let threshold = agent.pods.config.eviction_memory_bytes;
        all.memory_limit = memory.map(|bytes| bytes.unsigned_abs().saturating_add(threshold));
    }
    if agent.pods.config.swap_behavior == SwapBehavior::LimitedSwap && supports(Feature::Swap) {
        all.swap_limit = Some(agent.machine.swap);
    }
    if supports(Feature::HugepageLimits) {
        all.hugepage_limits = qos::huge_pages(Some(allocatable)).collect();
    }
    let reserved_pids = agent.options.reserved("pid");
    if reserved_pids > 0 && supports(Feature::PidsLimit) {
        let left = crate::settings::machine::procfs::pids()
            .capacity
            .saturating_sub(reserved_pids);
        all.pids_limit = qos::pids_limit(left);
    }
    let active = agent.pods.active();
    let burstable = active
        .iter()
        .filter(|pod| qos_class(pod) == QosClass::Burstable);
    let requested = burstable.filter_map(|pod| capacity::requests(pod).remove("cpu"));
    [
        ("", all),
        ("burstable", weighted(requested.sum())),
        ("besteffort", weighted(0)),
    ]
}
