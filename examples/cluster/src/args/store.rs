//! The commands for a store alone. Names and meanings follow etcd.

use super::{DataDir, duration};
use clap::{Args, Subcommand, ValueEnum, builder::RangedU64ValueParser};
use luthier::store::Limits;
use std::{path::PathBuf, time::Duration};

#[derive(Args, Debug)]
pub(crate) struct Etcd {
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// The member's name
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) name: String,
    /// Where to listen, separated by commas
    #[arg(
        long,
        value_name = "URLS",
        default_value = "http://localhost:2379",
        value_delimiter = ','
    )]
    pub(crate) listen_client_urls: Vec<String>,
    /// Where clients are told to come; where it listens, if not given
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) advertise_client_urls: Vec<String>,
    /// Where to serve metrics and health, and no keys
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) listen_metrics_urls: Vec<String>,
    /// The server's certificate, for https
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub(crate) cert_file: Option<PathBuf>,
    /// The certificate's key
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) key_file: Option<PathBuf>,
    /// Let in only clients with a certificate of this authority
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Ask clients for a certificate, as --trusted-ca-file alone does
    #[arg(long, requires_if("true", "trusted_ca_file"), value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) client_cert_auth: Option<bool>,
    /// Bytes of a request, up to 16 MiB
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864, value_parser = RangedU64ValueParser::<usize>::new().range(1..=16 << 20))]
    pub(crate) max_request_bytes: usize,
    /// Bytes of history beyond which its older half is compacted
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().history)]
    pub(crate) max_history_bytes: u64,
    /// Operations of a transaction
    #[arg(long, value_name = "N", default_value_t = 128)]
    pub(crate) max_txn_ops: usize,
    /// How often a watch that asked for it hears that nothing happened
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration, alias = "experimental-watch-progress-notify-interval")]
    pub(crate) watch_progress_notify_interval: Duration,
    #[command(flatten)]
    pub(crate) quota: Quota,
    #[command(flatten)]
    pub(crate) peers: EtcdPeers,
}

#[derive(Args, Debug)]
pub(crate) struct Quota {
    /// Bytes of the state, history included, beyond which the NOSPACE alarm is raised; 0 is 2 GiB, a negative number no bound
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
#[command(next_help_heading = "Several members")]
pub(crate) struct EtcdPeers {
    /// Where to listen for other members, as https://ip:port. Without it this member stays alone, as it does with http://
    #[arg(long, value_name = "URL")]
    pub(crate) listen_peer_urls: Option<String>,
    /// Where other members reach this one; as --initial-cluster says, or where it listens, if not given
    #[arg(long, value_name = "URL", requires = "listen_peer_urls")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// All members, this one too, as name=https://host:port, separated by commas. For the first start
    #[arg(
        long,
        value_name = "MEMBERS",
        value_delimiter = ',',
        requires = "listen_peer_urls"
    )]
    pub(crate) initial_cluster: Vec<String>,
    /// Has no effect: every new cluster draws an id of its own
    #[arg(long, value_name = "TOKEN")]
    pub(crate) initial_cluster_token: Option<String>,
    /// Whether those members have a cluster already
    #[arg(long, value_enum, value_name = "STATE", default_value_t = ClusterState::New, requires = "initial_cluster")]
    pub(crate) initial_cluster_state: ClusterState,
    /// The certificate to show other members, made out to the host of the peer URL
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_cert_file: Option<PathBuf>,
    /// The certificate's key
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_key_file: Option<PathBuf>,
    /// The certificate to show when calling other members, if --peer-cert-file is for servers only
    #[arg(long, value_name = "FILE", requires = "peer_client_key_file")]
    pub(crate) peer_client_cert_file: Option<PathBuf>,
    /// That certificate's key
    #[arg(long, value_name = "FILE", requires = "peer_client_cert_file")]
    pub(crate) peer_client_key_file: Option<PathBuf>,
    /// The authority of the members: whoever has a certificate of it can become one
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_trusted_ca_file: Option<PathBuf>,
    /// Ask other members for a certificate, which is always done
    #[arg(long, requires_if("true", "peer_trusted_ca_file"), value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) peer_client_cert_auth: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClusterState {
    /// They form one, once all of them have started
    New,
    /// The others have one, which this member joins
    Existing,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Write the state of a master or of `luthier etcd` on this machine to a file, whether it runs or not
    Save {
        /// Where to; a file that is there is replaced once the new one is whole
        file: PathBuf,
        #[command(flatten)]
        data: DataDir,
    },
    /// Make a data directory the only member of a new cluster that has the state of a file
    Restore(Restore),
    /// Verify a file and say what it holds
    Status {
        /// What `snapshot save` wrote
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// What `snapshot save` wrote
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) data: DataDir,
    /// Skip so many revisions and compact all before, so that clients of the old cluster list again; 0 keeps revisions and history
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) bump_revision: u64,
}
