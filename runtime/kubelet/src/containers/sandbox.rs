//! The configuration of a pod's sandbox.
//!
//! Source: `pkg/kubelet/kuberuntime/kuberuntime_sandbox.go`.

use crate::{
    agent::{
        config::ClusterDns,
        directories::Directories,
        id_ranges::{self, IdRanges},
        qos::{NodeLimits, Sizing},
        runtime_class::{self, RuntimeHandlers},
    },
    network::{
        dns::{self, Resolver},
        hosts,
        mode::{has_own_network, has_pod_networks, is_outside_node},
    },
    spec::{
        self, containers::pod_containers, environment::namespace, is, is_host_program,
        runs_host_programs, sysctls::dotted, uses_host_network,
    },
    volumes,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_kube::rules::{QosClass, qos_class};
use luthier_net::Protocol;
use luthier_runtime::{ContainerRuntime, PortMapping, SandboxConfig};
use std::collections::BTreeMap;

/// The sources of a sandbox's configuration, other than the pod.
#[derive(Copy, Clone)]
pub(crate) struct SandboxSources<'a> {
    pub(crate) env: &'a Env,
    pub(crate) runtime: &'a dyn ContainerRuntime,
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) directories: &'a Directories,
    pub(crate) dns: &'a ClusterDns,
    pub(crate) id_ranges: &'a IdRanges,
    pub(crate) sizing: Sizing<'a>,
    pub(crate) resolver: Resolver<'a>,
}

/// Returns the sandbox configuration for the runtime. Allocates the pod's ID range if it needs one.
///
/// # Errors
/// The node's `resolv.conf` cannot be read, or no ID range can be allocated.
pub(crate) async fn config(
    sources: SandboxSources<'_>,
    pod: &Pod,
    attempt: u32,
) -> Result<SandboxConfig, String> {
    let meta = &pod.metadata;
    let uid = meta.uid.clone().unwrap_or_default();
    let group = match qos_class(pod) {
        QosClass::Guaranteed => format!("pod{uid}"),
        class => format!("{}/pod{uid}", class.name().to_ascii_lowercase()),
    };
    let user_namespace = if is(pod, |s| s.host_users, false) {
        Some(id_ranges::allocate(sources.env, sources.directories, sources.id_ranges, &uid).await?)
    } else {
        None
    };
    let privileged = pod_containers(pod).iter().any(|m| {
        let security = m.container.security_context.as_ref();
        security.and_then(|s| s.privileged) == Some(true)
    });
    let runtime = sources.handlers.capabilities(pod);
    let host_network =
        uses_host_network(pod) || (has_pod_networks(runtime) && runs_host_programs(pod));
    let share_pids = is(pod, |s| s.share_process_namespace, true)
        && !pod_containers(pod).iter().all(is_host_program);
    let logs = match sources.runtime.memory_disk() {
        Some(_) => volumes::simulated::log_dir(&uid),
        None => sources.directories.pod_log_dir(pod).unwrap_or_default(),
    };
    let handler = sources.handlers.name(pod).unwrap_or_default();
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    annotations.remove(runtime_class::ANNOTATION);
    if !handler.is_empty() {
        annotations.insert(runtime_class::ANNOTATION.to_owned(), handler.clone());
    }
    let ports = has_own_network(runtime, pod).then(|| port_mappings(pod));
    Ok(SandboxConfig::new(uid, attempt)
        .with_namespace(namespace(pod))
        .with_name(meta.name.clone().unwrap_or_default())
        .with_hostname(hostname(sources.dns, pod))
        .with_labels(meta.labels.clone().unwrap_or_default())
        .with_annotations(annotations)
        .with_runtime_handler(handler)
        .with_port_mappings(ports.unwrap_or_default())
        .with_host_network(host_network)
        .with_machine_network(is_outside_node(runtime, pod))
        .with_host_pid(is(pod, |s| s.host_pid, true))
        .with_host_ipc(is(pod, |s| s.host_ipc, true))
        .with_share_pids(share_pids)
        .with_user_namespace(user_namespace)
        .with_privileged(privileged)
        .with_log_directory(logs)
        .with_cgroup_parent(group)
        .with_resources(NodeLimits::of(sources.sizing, pod).pod(pod))
        .with_sysctls(sysctls(pod))
        .with_dns(dns::for_pod(sources.resolver, pod).await?))
}

fn port_mappings(pod: &Pod) -> Vec<PortMapping> {
    let all = spec::host_ports(pod).into_iter().map(|port| {
        let protocol = match port.protocol {
            Protocol::Udp => "UDP",
            Protocol::Sctp => "SCTP",
            _ => "TCP",
        };
        PortMapping::new(protocol, port.host, port.workload).with_host_ip(port.address)
    });
    all.collect()
}

/// Returns the pod's hostname, which is empty if the pod uses the node's.
fn hostname(dns: &ClusterDns, pod: &Pod) -> String {
    if uses_host_network(pod) {
        String::new()
    } else {
        hosts::kernel_hostname(pod, &dns.domain)
    }
}

fn sysctls(pod: &Pod) -> BTreeMap<String, String> {
    let security = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
    let all = security
        .into_iter()
        .flat_map(|s| s.sysctls.iter().flatten());
    all.map(|s| (dotted(&s.name), s.value.clone())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn sysctl_names_with_slashes_become_dotted() {
        for (name, expected) in [
            ("kernel.shm_rmid_forced", "kernel.shm_rmid_forced"),
            ("kernel/shm_rmid_forced", "kernel.shm_rmid_forced"),
            ("net/ipv4/conf/eth0.1/x", "net.ipv4.conf.eth0/1.x"),
            ("net.ipv4.conf.eth0/1.x", "net.ipv4.conf.eth0/1.x"),
        ] {
            assert_eq!(super::dotted(name), expected);
        }
    }
}
