//! Pod admission: the checks that reject pods this node cannot run (Kubernetes:
//! pkg/kubelet/lifecycle).
//!
//! | module | checks a pod against |
//! |---|---|
//! | [`fields`] | the [`table`] of pod fields and the runtime's capabilities |
//! | [`ids`] | the users and groups of a node in a user namespace |
//! | [`sysctls`](crate::spec::sysctls) | the allow list |
//! | [`placement`](crate::admission::placement) | the Node's labels and taints |
//! | [`capacity`](crate::agent::capacity) | the resources and host ports that other pods leave |

pub(crate) mod fields;
mod ids;
pub(crate) mod placement;
mod table;

#[cfg(test)]
mod table_tests;
#[cfg(test)]
mod tests;

use crate::{
    agent::{
        config::{ClusterDns, Policy},
        directories::Directories,
        pod_manager::PodManager,
        pod_network::PodNetwork,
        runtime_class::RuntimeHandlers,
    },
    network::{bandwidth, hosts, mode},
    spec::{is, rejection::Rejection, runs_host_programs, uses_host_network},
};
use k8s_openapi::api::core::v1::Pod;

const OS_LABEL: &str = "kubernetes.io/os";
/// Kubernetes' reason for a pod that needs a feature which its node lacks.
const UNSUPPORTED: &str = "PodFeatureUnsupported";

/// The kernel's limit.
const MAX_HOSTNAME_BYTES: usize = 64;

/// The policy and the capabilities of the node that a pod's spec is checked against.
#[derive(Copy, Clone)]
pub(crate) struct PodChecks<'a> {
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) network: &'a PodNetwork,
    pub(crate) directories: &'a Directories,
    pub(crate) pods: &'a PodManager,
    pub(crate) policy: &'a Policy,
    pub(crate) dns: &'a ClusterDns,
}

/// Checks what depends only on the pod and on this node's settings. Ephemeral containers are left
/// to [`fields::check_container`]. Returns warnings about fields that have no effect here.
pub(crate) fn check_spec(checks: PodChecks<'_>, pod: &Pod) -> Result<Vec<String>, Rejection> {
    let os = &checks.policy.os;
    let label = pod.metadata.labels.as_ref().and_then(|l| l.get(OS_LABEL));
    if let Some(label) = label.filter(|label| *label != os) {
        let message = format!("the pod's label {OS_LABEL} is {label}, and this node runs {os}");
        return Err(Rejection::new(
            "PodOSSelectorNodeLabelDoesNotMatch",
            message,
        ));
    }
    let wanted = pod.spec.as_ref().and_then(|s| s.os.as_ref());
    if let Some(wanted) = wanted.filter(|wanted| wanted.name != *os) {
        let message = format!("spec.os.name is {}, and this node runs {os}", wanted.name);
        return Err(Rejection::new("PodOSNotSupported", message));
    }
    checks
        .handlers
        .check(pod)
        .map_err(|why| Rejection::new(UNSUPPORTED, why))?;
    let own_network = mode::has_own_network(checks.handlers.capabilities(pod), pod);
    checks.policy.sysctls.check(pod, own_network)?;
    if let Some(why) = sandbox_refusal(pod, &checks.dns.domain) {
        return Err(Rejection::new(UNSUPPORTED, why));
    }
    bandwidth::limits(checks.handlers, checks.network, pod)
        .map_err(|why| Rejection::new(UNSUPPORTED, why))?;
    fields::check_pod(checks, pod)
}

/// Returns the reason if no node can create the pod's sandbox.
fn sandbox_refusal(pod: &Pod, cluster_domain: &str) -> Option<String> {
    if is(pod, |s| s.host_users, false) && runs_host_programs(pod) {
        return Some("hostUsers: false cannot be applied to a host: program".to_owned());
    }
    let hostname = hosts::kernel_hostname(pod, cluster_domain);
    (!uses_host_network(pod) && hostname.len() > MAX_HOSTNAME_BYTES).then(|| {
        format!("setHostnameAsFQDN: {hostname} is longer than {MAX_HOSTNAME_BYTES} characters")
    })
}
