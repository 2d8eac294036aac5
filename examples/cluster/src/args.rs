//! The command line. Names and meanings follow k3s where it has the same thing.

mod store;

pub(crate) use crate::kubeconfig::Kubeconfig;
pub(crate) use store::{ClusterState, Etcd, EtcdPeers, Quota, Restore, Snapshot};

use clap::{Args, Parser, Subcommand, ValueEnum};
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// A Kubernetes-compatible cluster in one program: the whole of it, or any part.
#[derive(Debug, Parser)]
#[command(
    name = "luthier",
    version,
    after_help = "Without a command: `luthier up`, a cluster of one node in this terminal.\nLUTHIER_LOG sets what is logged, such as `info` or `luthier_kube=debug`; the default is warnings."
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a cluster of one node and show how to use it. Ctrl-C ends it and tidies up
    Up(Up),
    /// Remove what a cluster left on this machine: containers, mounts, interfaces, rules, run files. Its data stay
    Down(Down),
    /// Run a master, which is a worker too unless told otherwise
    Server(Server),
    /// Run a worker that joins a cluster
    Agent(Agent),
    /// Run the control loops alone, against any API server
    Controllers(Controllers),
    /// Run the scheduler alone, against any API server
    Scheduler(Scheduler),
    /// Say where a pod could run and where not, and what would help
    #[command(subcommand)]
    Explain(Explain),
    /// Say what would come of a change, with nothing touched
    #[command(subcommand)]
    Simulate(Simulate),
    /// Serve a store alone, to any client of etcd. Names and meanings of its flags are etcd's
    Etcd(Etcd),
    /// Make, list and delete the tokens with which machines join
    #[command(subcommand)]
    Token(Token),
    /// Show, add and remove the masters of a cluster
    #[command(subcommand)]
    Member(Member),
    /// Save the state to a file, look at one, or begin a new cluster from one
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Read the store of a master that does not run, and say whether it is whole
    Check(Check),
    /// Import, list and remove the container images of a node
    #[command(subcommand)]
    Image(crate::image::Command),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DataDir {
    /// Where the cluster keeps everything
    #[arg(
        short,
        long,
        value_name = "DIR",
        default_value = "./luthier-data",
        env = "LUTHIER_DATA_DIR"
    )]
    pub(crate) data_dir: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct Up {
    #[command(flatten)]
    pub(crate) server: Server,
    /// Leave pods running when the program ends
    #[arg(long)]
    pub(crate) keep: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Down {
    #[command(flatten)]
    pub(crate) data: DataDir,
}

#[derive(Args, Debug)]
pub(crate) struct Server {
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// The address to listen on
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    pub(crate) bind_address: IpAddr,
    /// The address at which pods reach this server; --bind-address if that is one, or else the node's
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_address: Option<IpAddr>,
    /// The API's port; 0 takes a free one
    #[arg(long, value_name = "PORT", default_value_t = 6443)]
    pub(crate) https_listen_port: u16,
    /// A further name or address in the server's certificate; may be given several times
    #[arg(long, value_name = "NAME", value_parser = host)]
    pub(crate) tls_san: Vec<String>,
    /// Where the state is kept: `raft` (the default) survives anything but the disk, `memory` nothing
    #[arg(long, value_enum, conflicts_with = "datastore_endpoint")]
    pub(crate) store: Option<StoreKind>,
    #[command(flatten)]
    pub(crate) quota: Quota,
    #[command(flatten)]
    pub(crate) masters: Masters,
    #[command(flatten)]
    pub(crate) datastore: Datastore,
    /// Addresses of services; one CIDR a family, separated by commas. Recorded; a new cluster has 10.43.0.0/16
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) service_cidr: Vec<String>,
    /// Ports of services on every node. Recorded; a new cluster has 30000-32767
    #[arg(long, value_name = "FROM-TO")]
    pub(crate) service_node_port_range: Option<String>,
    /// Record this start's value of these settings, instead of refusing one that differs; separated by commas
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    pub(crate) change_setting: Vec<crate::settings::Setting>,
    /// How often an external etcd is compacted; 0 leaves that to others
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub(crate) etcd_compaction_interval: Duration,
    /// Write the administrator's kubeconfig there too
    #[arg(short = 'o', long, value_name = "FILE")]
    pub(crate) write_kubeconfig: Option<PathBuf>,
    /// Optional parts to leave out, separated by commas
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    pub(crate) disable: Vec<crate::storage::Component>,
    /// No worker in this process
    #[arg(long)]
    pub(crate) disable_agent: bool,
    /// No scheduler in this process
    #[arg(long)]
    pub(crate) disable_scheduler: bool,
    /// A KubeSchedulerConfiguration for the scheduler: profiles, plugins, extenders
    #[arg(long, value_name = "FILE", conflicts_with = "disable_scheduler")]
    pub(crate) scheduler_config: Option<PathBuf>,
    /// Serve PodGroups (scheduling.k8s.io/v1alpha2), and place the pods of a gang together or not at all
    #[arg(long)]
    pub(crate) enable_pod_groups: bool,
    /// No control loops in this process
    #[arg(long)]
    pub(crate) disable_controller_manager: bool,
    /// How long pods stay bound to a node that is lost, unless they say otherwise
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) default_unreachable_toleration_seconds: i64,
    /// How long pods stay bound to a node that is not ready, unless they say otherwise
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) default_not_ready_toleration_seconds: i64,
    #[command(flatten)]
    pub(crate) loops: LoopOptions,
    #[command(flatten)]
    pub(crate) node: Node,
}

/// How several masters come together.
#[derive(Args, Debug)]
pub(crate) struct Masters {
    /// Listen for other masters from the start, and not only after `luthier member add`. Remembered
    #[arg(long, conflicts_with = "datastore_endpoint")]
    pub(crate) cluster_init: bool,
    /// Become a further master of the cluster that has one there, as https://host:port. Remembered
    #[arg(
        short,
        long,
        value_name = "URL",
        env = "LUTHIER_URL",
        conflicts_with = "datastore_endpoint"
    )]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) token: JoinToken,
    /// Where the stores of masters reach each other
    #[arg(long, value_name = "PORT", default_value_t = 2380)]
    pub(crate) peer_port: u16,
    /// Learn what the others know and have no vote, until `luthier member promote`
    #[arg(long, requires = "server")]
    pub(crate) learner: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Datastore {
    /// Keep the state in an etcd instead: its members as https://host:port, separated by commas. Remembered
    #[arg(
        long,
        value_name = "URLS",
        value_delimiter = ',',
        conflicts_with = "quota_backend_bytes"
    )]
    pub(crate) datastore_endpoint: Vec<String>,
    /// The authority that signed the certificates of that etcd
    #[arg(long, value_name = "FILE", requires = "datastore_endpoint")]
    pub(crate) datastore_cafile: Option<PathBuf>,
    /// The certificate to show there
    #[arg(long, value_name = "FILE", requires = "datastore_keyfile")]
    pub(crate) datastore_certfile: Option<PathBuf>,
    /// The certificate's key
    #[arg(long, value_name = "FILE", requires = "datastore_certfile")]
    pub(crate) datastore_keyfile: Option<PathBuf>,
    /// A user there, as name:password. Others can see it in the list of processes: prefer the variable
    #[arg(
        long,
        value_name = "USER",
        env = "LUTHIER_DATASTORE_USER",
        hide_env_values = true
    )]
    pub(crate) datastore_user: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LoopOptions {
    /// Addresses of pods; one CIDR a family, separated by commas. Recorded; a new cluster has 10.42.0.0/16
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub(crate) cluster_cidr: Vec<String>,
    /// How long a node may be silent before it counts as lost
    #[arg(long, value_name = "TIME", default_value = "50s", value_parser = positive_duration)]
    pub(crate) node_monitor_grace_period: Duration,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Node {
    /// The node's name; the host's name if not given
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// The node's address; that of the default route if not given
    #[arg(short = 'i', long, value_name = "IP")]
    pub(crate) node_ip: Option<IpAddr>,
    /// A label for the node, as key=value; may be given several times
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) node_label: Vec<String>,
    /// A taint for the node, as key=value:effect; may be given several times
    #[arg(long, value_name = "KEY=VALUE:EFFECT")]
    pub(crate) node_taint: Vec<String>,
    /// What runs containers. By default `oci` as root, beside host programs, and `process` otherwise
    #[arg(long, value_enum)]
    pub(crate) runtime: Option<RuntimeKind>,
    /// Whether pods may run programs of this machine, as `image: host:/path`
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value_t = true, num_args = 0..=1, default_missing_value = "true")]
    pub(crate) host_programs: bool,
    /// The most pods that this node admits
    #[arg(long, value_name = "N", default_value_t = 110, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_pods: u32,
    /// Sysctls that pods may set beyond the safe ones, separated by commas; a trailing `*` matches a prefix
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    #[command(flatten)]
    pub(crate) network: crate::network::NetworkArgs,
    #[command(flatten)]
    pub(crate) storage: crate::storage::StorageArgs,
    #[command(flatten)]
    pub(crate) registry: crate::registry::RegistryArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Agent {
    /// A master, as https://host:port
    #[arg(short, long, value_name = "URL", env = "LUTHIER_URL")]
    pub(crate) server: String,
    /// Serve /metrics, /livez, /readyz and /healthz there, over plain HTTP and to anyone
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: Option<std::net::SocketAddr>,
    #[command(flatten)]
    pub(crate) token: JoinToken,
    #[command(flatten)]
    pub(crate) data: DataDir,
    #[command(flatten)]
    pub(crate) node: Node,
}

#[derive(Args, Debug)]
#[group(required = false, multiple = false)]
pub(crate) struct JoinToken {
    /// The token from `luthier token create`. Others can see it in the list of processes: prefer --token-file
    #[arg(
        short,
        long,
        value_name = "TOKEN",
        env = "LUTHIER_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// A file that holds the token
    #[arg(long, value_name = "FILE", env = "LUTHIER_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct Controllers {
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
    /// The loops to run, by name; `*` means all and `-name` leaves one out
    #[arg(
        long,
        value_name = "NAMES",
        default_value = "*",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    pub(crate) controllers: Vec<String>,
    /// The data directory whose authority signs the certificates of joining nodes; without it none are signed here
    #[arg(long, value_name = "DIR")]
    pub(crate) signing_data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) loops: LoopOptions,
    #[command(flatten)]
    pub(crate) part: Part,
}

#[derive(Args, Debug)]
pub(crate) struct Scheduler {
    /// A KubeSchedulerConfiguration: profiles, plugins, extenders. Its clientConnection.kubeconfig goes before --kubeconfig
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Place the pods of a PodGroup together or not at all. The API server must serve that kind
    #[arg(long)]
    pub(crate) enable_pod_groups: bool,
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
    #[command(flatten)]
    pub(crate) part: Part,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Part {
    /// Serve /metrics, /livez, /readyz and /healthz there, over plain HTTP and to anyone
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: Option<std::net::SocketAddr>,
    /// How long a leader may be silent before another takes over
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = duration)]
    pub(crate) leader_elect_lease_duration: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Explain {
    /// Why a pod waits, node by node
    Pod {
        /// The pod's name
        name: String,
        /// The pod's namespace
        #[arg(short, long, value_name = "NAME", default_value = "default")]
        namespace: String,
        #[command(flatten)]
        question: Question,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Question {
    /// Judge by this KubeSchedulerConfiguration
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Simulate {
    /// Where the pods of these nodes would go if they were drained
    Drain {
        /// The nodes' names
        #[arg(required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        question: Question,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Make a token and print it
    Create {
        #[command(flatten)]
        api: Kubeconfig,
        /// How long it is good for; 0 means for ever
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = duration)]
        ttl: Duration,
        /// What it is for
        #[arg(long, value_name = "TEXT", default_value = "")]
        description: String,
    },
    /// Show the tokens there are, without their secrets
    List {
        #[command(flatten)]
        api: Kubeconfig,
    },
    /// Delete tokens by their ids
    Delete {
        #[command(flatten)]
        api: Kubeconfig,
        /// The ids, as `luthier token list` shows them
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Member {
    /// Print the command that makes another machine a master. To be run on a master
    Add {
        #[command(flatten)]
        data: DataDir,
        /// How long it is good for
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
        ttl: Duration,
    },
    /// Show the masters
    List {
        #[command(flatten)]
        api: Kubeconfig,
    },
    /// Remove a master for good
    Remove {
        #[command(flatten)]
        api: Kubeconfig,
        /// As `luthier member list` shows it
        id: String,
    },
    /// Let a master vote that was started with --learner
    Promote {
        #[command(flatten)]
        api: Kubeconfig,
        /// As `luthier member list` shows it
        id: String,
    },
    /// Make this master, which must not run, the only one: for when most of the others are lost for good
    Recover {
        /// Say what would be kept and lost, and change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        data: DataDir,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Check {
    /// The master's data directory
    #[arg(value_name = "DIR", default_value = "./luthier-data")]
    pub(crate) dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreKind {
    /// Gone with the process
    Memory,
    /// A replicated log on disk
    Raft,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RuntimeKind {
    /// Programs of the host, as `image: host:/path`
    Process,
    /// Containers from images, beside programs of the host; needs root
    Oci,
}

/// `1h30m`, `90s`, `500ms`, or seconds without a unit.
fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("`{text}` is no time such as 90s, 5m or 24h");
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    let (days, rest) = match text.split_once('d') {
        Some((days, "")) => (days, "0"),
        Some(parts) => parts,
        None => ("0", text),
    };
    let days = Duration::from_secs(86_400) * days.parse().map_err(|_| wrong())?;
    let rest = luthier_apimachinery::duration::parse(rest).map_err(|_| wrong())?;
    Ok(days + Duration::try_from(rest).map_err(|_| wrong())?)
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    let time = Some(duration(text)?).filter(|time| !time.is_zero());
    time.ok_or_else(|| "expected a time above zero".to_owned())
}

/// Accepts an IP address, a DNS name, or a wildcard such as `*.example.com`.
fn host(text: &str) -> Result<String, String> {
    let name = rustls::pki_types::ServerName::try_from(text.strip_prefix("*.").unwrap_or(text));
    name.map(|_| text.to_owned())
        .map_err(|_| "expected a DNS name or an IP address".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn unusable_flag_values_are_rejected() {
        let parse = |flag| Cli::try_parse_from(["luthier", "server", flag]);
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
    fn times_are_read_as_people_write_them() {
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("40"), Ok(Duration::from_secs(40)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        for wrong in ["", "s", "5x", "-1s", "1h-"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
