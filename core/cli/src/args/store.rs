//! Flags of `luthier etcd` and `luthier snapshot`. Names and meanings follow etcd.

use super::{DataDir, OwnDataDir, duration};
use crate::kubeconfig::Kubeconfig;
use clap::{Args, Subcommand, ValueEnum, builder::RangedU64ValueParser};
use luthier_store::Limits;
use std::{net::SocketAddr, path::PathBuf, time::Duration};

#[derive(Args, Debug)]
#[command(args_override_self = true)]
pub(crate) struct Etcd {
    #[command(flatten)]
    pub(crate) data: OwnDataDir,
    /// Name of this member
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) name: String,
    /// URLs to listen on for client traffic, comma-separated
    #[arg(
        long,
        value_name = "URLS",
        default_value = "http://localhost:2379",
        value_delimiter = ','
    )]
    pub(crate) listen_client_urls: Vec<String>,
    /// Client URLs to advertise, comma-separated [default: the listen URLs]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) advertise_client_urls: Vec<String>,
    /// Additional URLs that serve only the metrics and health endpoints, comma-separated
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) listen_metrics_urls: Vec<String>,
    /// TLS certificate for https client URLs
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Private key for --cert-file
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) key_file: Option<PathBuf>,
    /// Require client certificates signed by this CA
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Require client certificates; implied by --trusted-ca-file
    #[arg(long, requires_if("true", "trusted_ca_file"), value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) client_cert_auth: Option<bool>,
    /// Maximum size of a request, at most 16 MiB
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864, value_parser = RangedU64ValueParser::<usize>::new().range(1..=16 << 20))]
    pub(crate) max_request_bytes: usize,
    /// History size above which the older half is compacted
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().history)]
    pub(crate) max_history_bytes: u64,
    /// Maximum number of operations in a transaction
    #[arg(long, value_name = "N", default_value_t = 128)]
    pub(crate) max_txn_ops: usize,
    /// Interval between progress notifications on idle watches that request them
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration, alias = "experimental-watch-progress-notify-interval")]
    pub(crate) watch_progress_notify_interval: Duration,
    /// Compact the history that is older than this; 0 leaves compaction to clients and to
    /// --max-history-bytes
    #[arg(long, value_name = "AMOUNT", default_value = "0")]
    pub(crate) auto_compaction_retention: String,
    /// Unit of --auto-compaction-retention
    #[arg(long, value_enum, value_name = "MODE", default_value_t = CompactionMode::Periodic)]
    pub(crate) auto_compaction_mode: CompactionMode,
    #[command(flatten)]
    pub(crate) quota: Quota,
    #[command(flatten)]
    pub(crate) peers: EtcdPeers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompactionMode {
    /// A duration, or a number of hours
    Periodic,
    /// A number of revisions
    Revision,
}

#[derive(Args, Debug)]
pub(crate) struct Quota {
    /// Store size, including history, above which the NOSPACE alarm is raised; 0 means 2 GiB and a
    /// negative value disables the quota
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 0,
        allow_negative_numbers = true
    )]
    pub(crate) quota_backend_bytes: i64,
}

impl Quota {
    pub(crate) fn limits(&self) -> Limits {
        match u64::try_from(self.quota_backend_bytes) {
            Ok(0) => Limits::default().with_quota(2 << 30),
            Ok(bytes) => Limits::default().with_quota(bytes),
            Err(_) => Limits::default(),
        }
    }
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Clustering")]
pub(crate) struct EtcdPeers {
    /// URL to listen on for peer traffic (https://ip:port). If it is unset or http://, the member
    /// runs standalone
    #[arg(long, value_name = "URL")]
    pub(crate) listen_peer_urls: Option<String>,
    /// Peer URL to advertise [default: this member's URL in --initial-cluster, otherwise
    /// --listen-peer-urls]
    #[arg(long, value_name = "URL", requires = "listen_peer_urls")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// All members including this one, as name=https://host:port, comma-separated. Used at the
    /// first start
    #[arg(
        long,
        value_name = "MEMBERS",
        value_delimiter = ',',
        requires = "listen_peer_urls"
    )]
    pub(crate) initial_cluster: Vec<String>,
    /// Ignored: every new cluster generates a random ID
    #[arg(long, value_name = "TOKEN")]
    pub(crate) initial_cluster_token: Option<String>,
    /// Whether to bootstrap a new cluster or join an existing one
    #[arg(long, value_enum, value_name = "STATE", default_value_t = ClusterState::New, requires = "initial_cluster")]
    pub(crate) initial_cluster_state: ClusterState,
    /// TLS certificate for peer traffic, valid for the host of the peer URL
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_cert_file: Option<PathBuf>,
    /// Private key for --peer-cert-file
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_key_file: Option<PathBuf>,
    /// TLS client certificate for outgoing peer connections [default: --peer-cert-file]
    #[arg(long, value_name = "FILE", requires = "peer_client_key_file")]
    pub(crate) peer_client_cert_file: Option<PathBuf>,
    /// Private key for --peer-client-cert-file
    #[arg(long, value_name = "FILE", requires = "peer_client_cert_file")]
    pub(crate) peer_client_key_file: Option<PathBuf>,
    /// CA for peer certificates. Any holder of a certificate that it signed can become a member
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_trusted_ca_file: Option<PathBuf>,
    /// Accepted for compatibility: peer certificates are always required
    #[arg(long, requires_if("true", "peer_trusted_ca_file"), value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) peer_client_cert_auth: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClusterState {
    /// Bootstrap a cluster once all initial members have started
    New,
    /// Join the cluster that the other members already form
    Existing,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Save all that a restore needs from the running or stopped server on this machine
    Save {
        /// Directory to create
        backup: PathBuf,
        #[command(flatten)]
        data: DataDir,
        /// Leave out the local volumes
        #[arg(long)]
        skip_volumes: bool,
        /// Do not pause the containers of a volume that changes. A database's copy may be unusable
        #[arg(long)]
        no_pause: bool,
        /// Succeed even if the backup lacks volumes or images, or a volume kept changing
        #[arg(long)]
        allow_incomplete: bool,
    },
    /// Compare every file of a backup with the size and digest in its index
    Verify {
        /// Directory written by `luthier backup save`
        backup: PathBuf,
    },
    /// Restore a backup into a data directory without a store. The server keeps its Node
    Restore {
        /// Directory written by `luthier backup save`
        backup: PathBuf,
        #[command(flatten)]
        data: DataDir,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Save a snapshot of a running or stopped server, or `luthier etcd`, on this machine
    Save {
        /// Output file. An existing file is replaced only once the snapshot is complete
        file: PathBuf,
        #[command(flatten)]
        data: DataDir,
        /// Save the store in this PostgreSQL database instead, which needs no server
        #[arg(long, value_name = "URL")]
        datastore_endpoint: Option<String>,
    },
    /// List the scheduled snapshots of the server on this machine, the oldest first
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        data: DataDir,
        /// List this directory [default: the server's --etcd-snapshot-dir]
        #[arg(long, value_name = "DIR", alias = "etcd-snapshot-dir")]
        dir: Option<PathBuf>,
    },
    /// Restore a snapshot into a data directory, as the only member of a new cluster
    Restore(Restore),
    /// Verify a snapshot and print its revision, key count and size
    Status {
        /// File written by `luthier snapshot save`
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// File written by `luthier snapshot save`
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// Advance the revision by N and compact all earlier ones, so that clients of the old cluster
    /// relist; 0 keeps the revision and history. Later writes get unused revisions in any case
    /// [default: to an unused revision for Kubernetes objects, otherwise 0]
    #[arg(long, value_name = "N")]
    pub(crate) bump_revision: Option<u64>,
    /// Create the store in this PostgreSQL database, and record that in the data directory
    #[arg(long, value_name = "URL")]
    pub(crate) datastore_endpoint: Option<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Update {
    #[command(flatten)]
    pub(crate) api: Kubeconfig,
    /// Member ID, as shown by `luthier member list`
    pub(crate) id: String,
    /// New IP address and peer port of the server
    #[arg(value_parser = peer_address)]
    pub(crate) address: SocketAddr,
}

fn peer_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.strip_prefix("https://").unwrap_or(text).parse();
    address.map_err(|_| "expected an IP address and the peer port, such as 192.0.2.7:2380")
}
