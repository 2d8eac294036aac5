//! Command-line definitions. Flags that k3s also has keep its names and meanings.
//!
//! The doc comments here are the help texts and the source of `docs/reference/cli.md`.

pub(crate) mod access;
pub(crate) mod admission;
#[cfg(test)]
mod cli_page_tests;
mod controllers;
pub(crate) mod doctor;
pub(crate) mod envtest;
pub(crate) mod explore;
pub(crate) mod install;
mod k3s;
mod kubelet;
mod node;
pub(crate) mod record;
mod runtimes;
pub(crate) mod scope;
mod store;
pub(crate) mod test_server;

pub(crate) use crate::{
    kubeconfig::Kubeconfig,
    selection::{DataDir, OwnDataDir},
};
pub(crate) use controllers::ControllerOptions;
pub(crate) use node::{Component, NetworkKind};
pub(crate) use store::{
    Backup, ClusterState, CompactionMode, Etcd, EtcdPeers, Quota, Snapshot, Update,
};

use crate::{discovery::LOCAL_DATA_DIR, invalid_value::InvalidValue};
use clap::{Args, Subcommand, ValueEnum};
use std::{net::IpAddr, path::PathBuf, time::Duration};

#[derive(Args, Debug)]
pub(crate) struct Up {
    #[command(flatten)]
    pub(crate) server: Server,
    /// Leave pods running on exit
    #[arg(long)]
    pub(crate) keep: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Down {
    #[command(flatten)]
    pub(crate) data: DataDir,
    #[command(flatten)]
    pub(crate) grace: Grace,
}

#[derive(Args, Debug)]
pub(crate) struct Grace {
    /// Longest time that a pod gets to exit; 0 kills all at once, and calls no hook or driver
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 30,
        env = "LUTHIER_MAX_GRACE_PERIOD"
    )]
    max_grace_period: u32,
}

impl Grace {
    pub(crate) fn limit(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.max_grace_period.into())
    }
}

#[derive(Args, Debug)]
pub(crate) struct Server {
    #[command(flatten)]
    pub(crate) data: OwnDataDir,
    /// IP address to listen on. The kubelet also listens at the first --node-ip [default: 0.0.0.0,
    /// or :: if --node-ip, --node-external-ip or --service-cidr has IPv6]
    #[arg(long, value_name = "IP")]
    pub(crate) bind_address: Option<IpAddr>,
    /// IP address at which pods and agents reach the API server [default: --node-external-ip, else
    /// --bind-address if it is a specific address, else the node's IP]
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_address: Option<IpAddr>,
    /// One address for all servers: an unused one on their link, which a healthy server holds.
    /// Kubeconfigs and join commands name it. Saved in the cluster
    #[arg(long, value_name = "IP")]
    pub(crate) virtual_ip: Option<IpAddr>,
    /// HTTPS port of the API server; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 6443)]
    pub(crate) https_listen_port: u16,
    /// Additional DNS names or IP addresses for the server's TLS certificate, comma-separated
    #[arg(long, value_name = "NAME", value_parser = host, value_delimiter = ',')]
    pub(crate) tls_san: Vec<String>,
    /// Storage backend: `raft` persists to disk, `memory` is lost on exit [default: raft]
    #[arg(long, value_enum, conflicts_with = "datastore_endpoint")]
    pub(crate) store: Option<StoreKind>,
    #[command(flatten)]
    pub(crate) quota: Quota,
    #[command(flatten)]
    pub(crate) clustering: Clustering,
    #[command(flatten)]
    pub(crate) datastore: Datastore,
    /// Service IP ranges, comma-separated, one per IP family. Saved in the cluster [default for a
    /// new cluster: 10.43.0.0/16]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) service_cidr: Vec<String>,
    /// Port range for NodePort Services. Saved in the cluster [default for a new cluster:
    /// 30000-32767]
    #[arg(long, value_name = "FROM-TO")]
    pub(crate) service_node_port_range: Option<String>,
    /// Overwrite these saved settings with the values given now, comma-separated. Without this
    /// flag, a value that differs from the saved one is rejected
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    pub(crate) change_setting: Vec<Setting>,
    /// Interval between compactions of an external etcd; 0 disables compaction
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub(crate) etcd_compaction_interval: Duration,
    /// Also write the admin kubeconfig to this file. Its other contexts are kept
    #[arg(short = 'o', long, value_name = "FILE")]
    pub(crate) write_kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) files: crate::server_files::ServerFiles,
    /// Optional components to disable, comma-separated
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    pub(crate) disable: Vec<Component>,
    /// Addresses for LoadBalancer Services, comma-separated, each a CIDR or FIRST-LAST. They are
    /// announced on the nodes' link. Saved in the cluster [default: the addresses of the nodes]
    #[arg(long, value_name = "RANGES", value_delimiter = ',')]
    pub(crate) load_balancer_pool: Vec<String>,
    /// Do not run an agent in this process
    #[arg(long)]
    pub(crate) disable_agent: bool,
    /// Do not run the scheduler in this process
    #[arg(long)]
    pub(crate) disable_scheduler: bool,
    /// Path to a KubeSchedulerConfiguration file (profiles, plugins, extenders)
    #[arg(long, value_name = "FILE", conflicts_with = "disable_scheduler")]
    pub(crate) scheduler_config: Option<PathBuf>,
    /// Serve PodGroups (scheduling.k8s.io/v1alpha2) and enable gang scheduling
    #[arg(long)]
    pub(crate) enable_pod_groups: bool,
    /// Do not run the controllers in this process
    #[arg(long)]
    pub(crate) disable_controller_manager: bool,
    /// Time before pods are evicted from an unreachable node, unless they set their own toleration
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) default_unreachable_toleration_seconds: i64,
    /// Time before pods are evicted from a NotReady node, unless they set their own toleration
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) default_not_ready_toleration_seconds: i64,
    /// Call webhooks, token issuers and scheduler extenders through HTTPS_PROXY [default: true, or
    /// false under --defaults 0.1.0]
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) proxy_webhooks: Option<bool>,
    /// Admission plugins to add to the default ones, comma-separated: DenyServiceExternalIPs and
    /// OwnerReferencesPermissionEnforcement. NodeRestriction is always on. Kept for later starts
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = admission::available_name)]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Seats that the priority levels of API requests share
    #[arg(long, value_name = "N")]
    pub(crate) max_requests_inflight: Option<std::num::NonZeroUsize>,
    #[command(flatten)]
    pub(crate) loops: ControllerOptions,
    #[command(flatten)]
    pub(crate) node: Node,
    #[command(flatten)]
    pub(crate) access: access::AccessArgs,
}

/// Flags for a cluster with several servers.
#[derive(Args, Debug)]
pub(crate) struct Clustering {
    /// Open the peer port at startup instead of at the first `luthier member add`. Saved in the
    /// data directory
    #[arg(long, conflicts_with = "datastore_endpoint")]
    pub(crate) cluster_init: bool,
    /// Join the cluster at these URLs (https://host:port), comma-separated, as an additional
    /// server. Saved in the data directory
    #[arg(
        short,
        long,
        value_name = "URLS",
        env = "LUTHIER_URL",
        conflicts_with = "datastore_endpoint"
    )]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) token: JoinToken,
    /// Port for Raft traffic between servers
    #[arg(long, value_name = "PORT", default_value_t = 2380)]
    pub(crate) peer_port: u16,
    /// Join as a non-voting Raft learner; promote with `luthier member promote`
    #[arg(long, requires = "server")]
    pub(crate) learner: bool,
    /// Do not remove a server that has been silent for five minutes and has a successor. Pass it to
    /// all servers
    #[arg(long)]
    pub(crate) keep_lost_voters: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Datastore {
    /// Store the state in PostgreSQL (postgres://user:password@host/database), or in an external etcd
    /// at these endpoints (https://host:port), comma-separated. Saved in the data directory, without
    /// a password
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        conflicts_with = "quota_backend_bytes"
    )]
    pub(crate) datastore_endpoint: Vec<String>,
    /// CA certificate used to verify the datastore
    #[arg(long, value_name = "FILE", requires = "datastore_endpoint")]
    pub(crate) datastore_cafile: Option<PathBuf>,
    /// TLS client certificate for the datastore
    #[arg(long, value_name = "FILE", requires = "datastore_keyfile")]
    pub(crate) datastore_certfile: Option<PathBuf>,
    /// Private key for --datastore-certfile
    #[arg(long, value_name = "FILE", requires = "datastore_certfile")]
    pub(crate) datastore_keyfile: Option<PathBuf>,
    /// Credentials for the datastore, as name:password. Prefer the environment variable: flags
    /// are visible in the process list
    #[arg(
        long,
        value_name = "USER",
        env = "LUTHIER_DATASTORE_USER",
        hide_env_values = true
    )]
    pub(crate) datastore_user: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Node {
    /// YAML file of flags, followed by the files in FILE.d. Flags and variables take precedence
    /// [default: /etc/luthier/config.yaml, except for `luthier up`]
    #[arg(
        id = "config_file",
        short = 'c',
        long = "config",
        value_name = "FILE",
        env = "LUTHIER_CONFIG_FILE"
    )]
    _config_file: Option<PathBuf>,
    /// Node name [default: its last name, else the hostname]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// IP addresses of the node, comma-separated, one per IP family [default: the machine's,
    /// followed as it changes]
    #[arg(short = 'i', long, value_name = "IP", value_delimiter = ',')]
    pub(crate) node_ip: Vec<IpAddr>,
    /// Open the kubelet's port and the pods' host ports only at the first --node-ip, not at all
    /// addresses
    #[arg(long, requires = "node_ip")]
    pub(crate) bind_node_ip: bool,
    /// The counterpart of `--kubelet-arg address=IP`, and of an agent's `bind-address` in k3s
    #[arg(long, value_name = "IP", hide = true)]
    pub(crate) kubelet_address: Option<IpAddr>,
    /// IP addresses at which other networks reach the node, comma-separated, one per IP family
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub(crate) node_external_ip: Vec<IpAddr>,
    /// Labels to set on the Node at each start, comma-separated. None is ever removed
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    pub(crate) node_label: Vec<String>,
    /// Taints to register the node with, comma-separated. A Node that exists keeps its own
    #[arg(long, value_name = "KEY=VALUE:EFFECT", value_delimiter = ',')]
    pub(crate) node_taint: Vec<String>,
    /// Container runtime [default: oci, or process where containers cannot run]
    #[arg(long, value_enum)]
    pub(crate) runtime: Option<RuntimeKind>,
    #[command(flatten)]
    pub(crate) runtimes: runtimes::RuntimeArgs,
    /// Without root, run containers in a user namespace. `true` fails where that cannot work, and
    /// `false` runs only host programs [default: on a single server, if the machine allows it]
    #[arg(long, value_name = "BOOL", env = "LUTHIER_ROOTLESS", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) rootless: Option<bool>,
    /// Allow pods to run host programs (`image: host:/path`)
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = true, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) host_programs: bool,
    /// Port of the kubelet API, which the API server calls for logs and exec; 0 picks a free port
    /// [default: 10250, or a free port if that is taken]
    #[arg(long, value_name = "PORT")]
    pub(crate) kubelet_port: Option<u16>,
    /// Maximum number of pods on this node
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_pods: u32,
    /// Unsafe sysctls that pods may set, comma-separated; a trailing `*` matches a prefix
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    /// Show the node's files at /var/lib/kubelet, /var/log/pods and /var/log/containers, if it runs
    /// containers as root and those paths are free
    #[arg(long, value_name = "BOOL", env = "LUTHIER_STANDARD_PATHS", action = clap::ArgAction::Set, default_value_t = true, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) standard_paths: bool,
    /// Give new pods the resource limits and the CPU affinity of this process [default: false, or
    /// true under --defaults 0.1.0]
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) inherit_limits: Option<bool>,
    /// Release whose defaults apply: 0.1.0, 0.1.1 or 0.1.2. Saved in the data directory [default for
    /// a new directory: 0.1.2]
    #[arg(long, value_name = "RELEASE")]
    pub(crate) defaults: Option<luthier_assembly::Defaults>,
    /// Node flags that are no longer kept from the last start, comma-separated, or `all`
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = scope::forgettable)]
    pub(crate) forget_flags: Vec<String>,
    /// The flags to record once the node has started.
    #[arg(skip)]
    pub(crate) record: record::Record,
    #[command(flatten)]
    pub(crate) network: node::NetworkArgs,
    #[command(flatten)]
    pub(crate) storage: node::StorageArgs,
    #[command(flatten)]
    pub(crate) registry: node::RegistryArgs,
    #[command(flatten)]
    _k3s: k3s::K3sArgs,
    #[command(flatten)]
    pub(crate) kubelet: kubelet::KubeletArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Agent {
    /// Server URLs (https://host:port), comma-separated. One is enough: the agent learns the others
    /// [default: those last given]
    #[arg(short, long, value_name = "URLS", env = "LUTHIER_URL")]
    pub(crate) server: Option<String>,
    /// Serve /metrics, /livez, /readyz and /healthz at this address, over plain HTTP and without
    /// authentication
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: Option<std::net::SocketAddr>,
    /// Open no tunnel to the servers, which must then reach this node and its pods directly
    #[arg(long)]
    pub(crate) disable_tunnels: bool,
    #[command(flatten)]
    pub(crate) token: JoinToken,
    #[command(flatten)]
    pub(crate) data: OwnDataDir,
    #[command(flatten)]
    pub(crate) node: Node,
}

#[derive(Args, Debug)]
#[group(required = false, multiple = false)]
pub(crate) struct JoinToken {
    /// Join token, from `luthier token create` for an agent or `luthier member add` for a server.
    /// Prefer --token-file: flags are visible in the process list
    #[arg(
        short,
        long,
        value_name = "TOKEN",
        env = "LUTHIER_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// File that contains the join token
    #[arg(long, value_name = "FILE", env = "LUTHIER_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct Controllers {
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
    /// Controllers to run, comma-separated; `*` enables all and `-name` disables one
    #[arg(
        long,
        value_name = "NAMES",
        default_value = "*",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    pub(crate) controllers: Vec<String>,
    /// Data directory of a server, whose CA signs the certificates of joining nodes. Without it,
    /// this process signs no certificates
    #[arg(long, value_name = "DIR")]
    pub(crate) signing_data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) loops: ControllerOptions,
    #[command(flatten)]
    pub(crate) component: ComponentOptions,
}

#[derive(Args, Debug)]
pub(crate) struct Scheduler {
    /// Path to a KubeSchedulerConfiguration file (profiles, plugins, extenders). Its
    /// clientConnection.kubeconfig overrides --kubeconfig
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Enable gang scheduling of PodGroups. The API server must serve scheduling.k8s.io/v1alpha2
    #[arg(long)]
    pub(crate) enable_pod_groups: bool,
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
    #[command(flatten)]
    pub(crate) component: ComponentOptions,
}

#[derive(Args, Debug)]
pub(crate) struct ComponentOptions {
    #[command(flatten)]
    pub(crate) connection: crate::connection::Connection,
    /// Serve /metrics, /livez, /readyz and /healthz at this address, over plain HTTP and without
    /// authentication
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: Option<std::net::SocketAddr>,
    /// Time after the last Lease renewal at which another instance may become the leader
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration)]
    pub(crate) leader_elect_lease_duration: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Explain {
    /// Show the step that a bound pod waits in, and for each node whether the pod fits
    Pod {
        /// Name of the pod
        name: String,
        /// Namespace of the pod
        #[arg(short, long, value_name = "NAME", default_value = "default")]
        namespace: String,
        #[command(flatten)]
        query: Query,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Query {
    /// Evaluate with this KubeSchedulerConfiguration file
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Simulate {
    /// Show where the pods of these nodes would be rescheduled after a drain
    Drain {
        /// Names of the nodes to drain
        #[arg(required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        query: Query,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Create a join token and print it
    Create {
        #[command(flatten)]
        api: Kubeconfig,
        /// Lifetime of the token; 0 means that it never expires
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = duration)]
        ttl: Duration,
        /// Description shown by `luthier token list`
        #[arg(long, value_name = "TEXT", default_value = "")]
        description: String,
    },
    /// List join tokens, without their secrets
    List {
        #[command(flatten)]
        api: Kubeconfig,
    },
    /// Delete join tokens
    Delete {
        #[command(flatten)]
        api: Kubeconfig,
        /// Whole tokens, or their IDs as shown by `luthier token list`
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Member {
    /// Print the command that joins another machine as a server. Run this on an existing server
    Add {
        #[command(flatten)]
        data: DataDir,
        /// Lifetime of the token in the printed command
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
        ttl: Duration,
    },
    /// List the servers
    List {
        #[command(flatten)]
        api: Kubeconfig,
    },
    /// Remove a server from the cluster permanently
    Remove {
        #[command(flatten)]
        api: Kubeconfig,
        /// Member ID, as shown by `luthier member list`
        id: String,
    },
    /// Promote a server that joined with --learner to a voting member
    Promote {
        #[command(flatten)]
        api: Kubeconfig,
        /// Member ID, as shown by `luthier member list`
        id: String,
    },
    /// Change the address at which the other servers reach a server
    Update(crate::args::store::Update),
    /// Make this stopped server the only member, after quorum is permanently lost
    Recover {
        /// Report what would be kept and lost, without changing anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        data: DataDir,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Check {
    /// Data directory of the server
    #[arg(value_name = "DIR", default_value = LOCAL_DATA_DIR)]
    pub(crate) dir: PathBuf,
    /// The same as DIR
    #[arg(short, long, value_name = "DIR", conflicts_with = "dir")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Use this named cluster
    #[arg(long, value_name = "NAME", value_parser = crate::selection::existing)]
    #[arg(conflicts_with_all = ["dir", "data_dir"])]
    pub(crate) cluster: Option<crate::catalog::Cluster>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Setting {
    /// Service IP ranges; existing Services keep their addresses
    ServiceCidr,
    /// NodePort range; existing Services keep their ports
    ServiceNodePortRange,
    /// Pod IP ranges; existing nodes keep their pod CIDRs
    ClusterCidr,
    /// Cluster DNS domain; running pods keep their search domains
    ClusterDomain,
    /// The keys in the `pki` directory; Secrets that they cannot decrypt are hidden from the API
    Keys,
    /// Storage backend; no data is copied
    Datastore,
    /// All of --flannel-backend, --cluster-dns, --disable-kube-proxy, --disable-network-policy,
    /// --disable servicelb, --load-balancer-pool and --virtual-ip; those not given return to their defaults
    Network,
    /// A store that was replaced by an older copy; nodes accept it, and stop the pods that it lacks
    History,
}

impl From<Setting> for luthier_assembly::server::Setting {
    fn from(setting: Setting) -> Self {
        match setting {
            Setting::ServiceCidr => Self::ServiceCidr,
            Setting::ServiceNodePortRange => Self::ServiceNodePortRange,
            Setting::ClusterCidr => Self::ClusterCidr,
            Setting::ClusterDomain => Self::ClusterDomain,
            Setting::Keys => Self::Keys,
            Setting::Datastore => Self::Datastore,
            Setting::Network => Self::Network,
            Setting::History => Self::History,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreKind {
    /// In memory; lost on exit
    Memory,
    /// Replicated Raft log on disk
    Raft,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RuntimeKind {
    /// Host programs only (`image: host:/path`)
    Process,
    /// OCI containers and host programs
    Oci,
}

/// Parses a duration such as `7d`, `1h30m` or `500ms`. A number without a unit is in seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, InvalidValue> {
    let invalid = || InvalidValue::new("expected a duration, such as 90s, 5m or 24h");
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    let (days, rest) = match text.split_once('d') {
        Some((days, "")) => (days, "0"),
        Some(parts) => parts,
        None => ("0", text),
    };
    let days = Duration::from_secs(86_400) * days.parse().map_err(|_| invalid())?;
    let rest = luthier_apimachinery::duration::parse(rest).map_err(|_| invalid())?;
    Ok(days + Duration::try_from(rest).map_err(|_| invalid())?)
}

pub(crate) fn positive_duration(text: &str) -> Result<Duration, InvalidValue> {
    let time = Some(duration(text)?).filter(|time| !time.is_zero());
    time.ok_or_else(|| "expected a duration greater than zero".into())
}

/// Accepts an IP address, a DNS name, or a wildcard such as `*.example.com`.
fn host(text: &str) -> Result<String, InvalidValue> {
    let name = rustls::pki_types::ServerName::try_from(text.strip_prefix("*.").unwrap_or(text));
    name.map(|_| text.to_owned())
        .map_err(|_| "expected a DNS name or an IP address".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Root;
    use clap::CommandFactory;
    use clap::Parser;

    #[test]
    fn clap_definitions_are_consistent() {
        Root::command().debug_assert();
    }

    #[test]
    fn unusable_flag_values_are_rejected() {
        let parse = |flag| Root::try_parse_from(["luthier", "server", flag]);
        for flag in [
            "--tls-san=a b",
            "--node-monitor-grace-period=0",
            "--max-pods=0",
        ] {
            assert!(parse(flag).is_err(), "{flag}");
        }
        for flag in [
            "--tls-san=*.a.example",
            "--tls-san=::1",
            "--host-programs=false",
        ] {
            assert!(parse(flag).is_ok(), "{flag}");
        }
    }

    #[test]
    fn duration_accepts_units_and_bare_seconds() {
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("40"), Ok(Duration::from_secs(40)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        for invalid in ["", "s", "5x", "-1s", "1h-"] {
            assert!(duration(invalid).is_err(), "{invalid}");
        }
    }
}
