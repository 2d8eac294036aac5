//! The table that gives each flag of `luthier up`, `luthier server` and `luthier agent` its scope.
//!
//! The resolver applies it, and `docs/reference/cli.md` is generated from it.

use Keeper::{Agent, ApiServer, Library};
use Scope::{Cluster, Node, Start};

/// The extent of a setting, which decides what its omission does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The store records it, and a server refuses another value.
    Cluster,
    /// The data directory keeps it for a start that omits it.
    Node(Keeper),
    /// It ends with the start that is given it.
    Start(Trace),
}

/// The way in which an omitted flag of the scope [`Scope::Node`] stays in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keeper {
    /// It is added to the command line of a start that runs pods.
    Agent,
    /// It is added to the command line of a server.
    ApiServer,
    /// The part that uses it has a record of its own, because its state depends on the value.
    Library,
}

/// The part of a flag that is recorded, so that the next start can name a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trace {
    Value,
    /// The value is a secret.
    Name,
    /// The flag is needed once, or is only a source of other flags.
    Nothing,
}

/// The flags of each scope. `NAME=VALUE` stands for one item of a list.
///
/// docs/operate/defaults.md names the harm that the omission of each kept flag would do.
#[rustfmt::skip]
pub(crate) const TABLE: &[(Scope, &[&str])] = &[
    (Cluster, &[
        "cluster-cidr", "cluster-dns", "cluster-domain", "disable=servicelb", "disable-kube-proxy",
        "disable-network-policy", "flannel-backend", "load-balancer-pool", "service-cidr",
        "service-node-port-range", "virtual-ip",
    ]),
    (Node(Agent), &[
        "cni-bin-dir", "cni-conf-dir", "default-local-storage-path",
        "disable-default-registry-endpoint", "disable-firewall-rules", "host-programs",
        "inherit-limits", "max-pods", "mtu", "network", "nodeport-addresses", "pod-manifest-path",
        "private-registry", "resolv-conf", "rootless", "standard-paths",
    ]),
    (Node(ApiServer), &["enable-admission-plugins", "keep-lost-voters"]),
    (Node(Library), &[
        "cluster-init", "datastore-cafile", "datastore-certfile", "datastore-endpoint",
        "datastore-keyfile", "defaults", "node-name", "server",
    ]),
    (Start(Trace::Value), &[
        // The process.
        "debug", "disable", "disable-agent", "disable-controller-manager", "disable-scheduler",
        "keep", "log-format", "metrics-bind-address",
        // The API server.
        "advertise-address", "bind-address", "default-not-ready-toleration-seconds",
        "default-unreachable-toleration-seconds", "https-listen-port", "max-requests-inflight",
        "proxy-webhooks", "tls-san", "write-kubeconfig", "write-kubeconfig-mode",
        // Authentication, authorization and audit.
        "anonymous-auth", "audit-log-maxage", "audit-log-maxbackup", "audit-log-maxsize",
        "audit-log-path", "audit-policy-file", "authentication-config",
        "authentication-token-webhook-cache-ttl", "authentication-token-webhook-config-file",
        "authentication-token-webhook-version", "authorization-webhook-cache-authorized-ttl",
        "authorization-webhook-cache-unauthorized-ttl", "authorization-webhook-config-file",
        "authorization-webhook-version", "oidc-ca-file", "oidc-client-id", "oidc-groups-claim",
        "oidc-groups-prefix", "oidc-issuer-url", "oidc-required-claim", "oidc-signing-algs",
        "oidc-username-claim", "oidc-username-prefix", "requestheader-allowed-names",
        "requestheader-client-ca-file", "requestheader-extra-headers-prefix",
        "requestheader-group-headers", "requestheader-uid-headers",
        "requestheader-username-headers",
        // The store.
        "etcd-compaction-interval", "etcd-disable-snapshots", "etcd-snapshot-dir",
        "etcd-snapshot-retention", "etcd-snapshot-schedule-cron", "peer-port",
        "quota-backend-bytes", "store",
        // The controllers and the scheduler.
        "enable-pod-groups", "horizontal-pod-autoscaler-cpu-initialization-period",
        "horizontal-pod-autoscaler-downscale-stabilization",
        "horizontal-pod-autoscaler-initial-readiness-delay",
        "horizontal-pod-autoscaler-sync-period", "horizontal-pod-autoscaler-tolerance",
        "node-cidr-mask-size-ipv4", "node-cidr-mask-size-ipv6", "node-monitor-grace-period",
        "scheduler-config", "terminated-pod-gc-threshold",
        // The node.
        "allowed-unsafe-sysctls", "bind-node-ip", "cni-timeout", "disable-tunnels",
        "flannel-external-ip", "kubelet-address", "kubelet-port", "node-external-ip", "node-ip",
        "node-label", "node-taint",
        // Its runtimes. A start without one that still holds pods is refused.
        "container-runtime-endpoint", "docker", "docker-endpoint", "pause-image", "runtime",
        "runtime-handler",
        // The kubelet.
        "container-log-max-files", "container-log-max-size", "eviction-hard",
        "eviction-max-pod-grace-period", "eviction-minimum-reclaim",
        "eviction-pressure-transition-period", "eviction-soft", "eviction-soft-grace-period",
        "image-credential-provider-bin-dir", "image-credential-provider-config",
        "image-gc-high-threshold", "image-gc-low-threshold", "image-maximum-gc-age",
        "kube-reserved", "max-container-restart-period", "minimum-image-ttl-duration",
        "pod-max-pids", "shutdown-grace-period", "shutdown-grace-period-by-pod-priority",
        "shutdown-grace-period-critical-pods", "swap-behavior", "system-reserved",
    ]),
    (Start(Trace::Name), &["datastore-user"]),
    (Start(Trace::Nothing), &[
        "change-setting", "config", "data-dir", "forget-flags", "kubelet-arg", "learner", "token",
        "token-file",
    ]),
];

/// The value of `--forget-flags` that stands for every flag.
pub(crate) const ALL: &str = "all";

impl Scope {
    /// Returns the scope of a server's flag. A flag of k3s has none: its translation has.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let row = TABLE.iter().find(|(_, names)| names.contains(&name));
        row.map(|(scope, _)| *scope)
    }

    /// Returns whether the flag is added to a command line that omits it.
    pub(crate) fn is_kept(name: &str) -> bool {
        matches!(Self::of(name), Some(Node(Agent | ApiServer)))
    }

    /// Returns the scope on an agent, which departs from its cluster's setting only for one start.
    pub(crate) fn on_agent(self) -> Self {
        match self {
            Cluster => Start(Trace::Value),
            other => other,
        }
    }
}

/// Parses a value of `--forget-flags`.
pub(crate) fn forgettable(text: &str) -> Result<String, &'static str> {
    let name = text.trim_start_matches('-');
    let is_recorded = Scope::is_kept(name) || Scope::of(name) == Some(Start(Trace::Value));
    if name == ALL || is_recorded {
        Ok(name.to_owned())
    } else {
        Err("expected `all`, or a flag that the data directory keeps, such as `network`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cli::Root, k3s};
    use clap::{Arg, CommandFactory};
    use std::collections::BTreeMap;

    fn flags_of_starts() -> BTreeMap<String, Arg> {
        let mut root = Root::command();
        root.build();
        let commands = ["up", "server", "agent"].map(|name| root.find_subcommand(name).unwrap());
        let flags = commands.iter().flat_map(|command| command.get_arguments());
        let named = flags.map(|arg| (arg.get_long().unwrap().to_owned(), arg.clone()));
        named
            .filter(|(name, _)| name != "help" && k3s::Flag::of_k3s(name).is_none())
            .collect()
    }

    #[test]
    fn every_flag_of_a_start_has_one_scope_and_the_table_has_no_other() {
        let mut listed = Vec::from_iter(TABLE.iter().flat_map(|(_, names)| *names).copied());
        listed.retain(|name| !name.contains('='));
        let flags = flags_of_starts();

        for name in flags.keys() {
            let rows = listed.iter().filter(|listed| *listed == name).count();
            assert_eq!(rows, 1, "list --{name} once in `TABLE`");
        }
        for name in listed {
            assert!(flags.contains_key(name), "there is no flag --{name}");
        }
    }

    #[test]
    fn flag_whose_value_the_help_hides_is_recorded_without_it() {
        for (name, arg) in flags_of_starts() {
            let is_hidden = matches!(Scope::of(&name), Some(Start(Trace::Name | Trace::Nothing)));
            assert!(is_hidden || !arg.is_hide_env_values_set(), "--{name}");
        }
    }
}
