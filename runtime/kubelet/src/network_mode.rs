//! Decides whether a pod has a network of its own, and who attaches it.

use crate::{
    agent::Agent,
    pod_spec::{runs_host_programs, uses_host_network},
    runtime_class,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_runtime::NetworkOwner;

/// Returns whether the pod's next sandbox gets a network namespace.
pub(crate) fn has_own_network(agent: &Agent, pod: &Pod) -> bool {
    has_pod_networks(agent, pod) && !uses_host_network(pod) && !runs_host_programs(pod)
}

/// Returns whether the default runtime leaves the pods' network to the agent.
pub(crate) fn agent_manages_network(agent: &Agent) -> bool {
    agent.runtime.capabilities().network == NetworkOwner::Agent
}

pub(crate) fn has_pod_networks(agent: &Agent, pod: &Pod) -> bool {
    runtime_class::capabilities(agent, pod).network != NetworkOwner::Host
}
