//! Flags of `luthier envtest` and `luthier kube-apiserver`.

use super::{access::AccessArgs, duration};
use clap::{ArgAction, Args, ValueEnum};
use ipnet::IpNet;
use std::{net::IpAddr, path::PathBuf, time::Duration};

#[derive(Args, Debug)]
pub(crate) struct Envtest {
    /// Folder for the links, which is created if it is missing
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Also run the controllers, the scheduler and this many simulated nodes
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u16>,
}

// As in Go, the last of several values counts, and a list takes them all.
#[derive(Args, Debug)]
#[command(args_override_self = true)]
pub(crate) struct KubeApiserver {
    /// Also run the controllers, the scheduler and this many simulated nodes
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u16>,
    /// Address to listen on
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    pub(crate) bind_address: IpAddr,
    /// HTTPS port
    #[arg(long, value_name = "PORT", default_value_t = 6443, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) secure_port: u16,
    /// Address of the Service kubernetes' endpoint [default: --bind-address]
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_address: Option<IpAddr>,
    /// Folder that holds apiserver.crt and apiserver.key
    #[arg(long, value_name = "DIR", required_unless_present = "tls_cert_file")]
    pub(crate) cert_dir: Option<PathBuf>,
    /// Serving certificate, in place of the one in --cert-dir
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    pub(crate) tls_cert_file: Option<PathBuf>,
    /// Private key for --tls-cert-file
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub(crate) tls_private_key_file: Option<PathBuf>,
    /// Accept the client certificates of this CA
    #[arg(long, value_name = "FILE")]
    pub(crate) client_ca_file: Option<PathBuf>,
    /// Accept the bearer tokens in this file, whose lines are `token,user,uid,"group,group"`
    #[arg(long, value_name = "FILE")]
    pub(crate) token_auth_file: Option<PathBuf>,
    /// Authorizers, comma-separated: AlwaysAllow, or RBAC with or without Node and a final Webhook
    #[arg(
        long,
        value_enum,
        value_name = "MODES",
        value_delimiter = ',',
        default_value = "AlwaysAllow"
    )]
    pub(crate) authorization_mode: Vec<AuthorizationMode>,
    /// Issuer and audience of service account tokens
    #[arg(
        long,
        value_name = "URL",
        default_value = "https://kubernetes.default.svc.cluster.local"
    )]
    pub(crate) service_account_issuer: String,
    /// Private key that signs and verifies service account tokens [default: a new key]
    #[arg(long, value_name = "FILE")]
    pub(crate) service_account_signing_key_file: Option<PathBuf>,
    /// Audiences of which a token must have one, comma-separated [default: the issuer]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) api_audiences: Vec<String>,
    /// Client certificate for aggregated API servers
    #[arg(long, value_name = "FILE", requires = "proxy_client_key_file")]
    pub(crate) proxy_client_cert_file: Option<PathBuf>,
    /// Private key for --proxy-client-cert-file
    #[arg(long, value_name = "FILE", requires = "proxy_client_cert_file")]
    pub(crate) proxy_client_key_file: Option<PathBuf>,
    /// Admission plugins to add to the default ones, comma-separated: NodeRestriction,
    /// DenyServiceExternalIPs and OwnerReferencesPermissionEnforcement
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Default admission plugins to leave out, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) disable_admission_plugins: Vec<String>,
    /// The only admission plugins to run, comma-separated
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["enable_admission_plugins", "disable_admission_plugins"])]
    pub(crate) admission_control: Option<Vec<String>>,
    /// Time for which pods tolerate a node that is not ready, by default
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(crate) default_not_ready_toleration_seconds: i64,
    /// Time for which pods tolerate an unreachable node, by default
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(crate) default_unreachable_toleration_seconds: i64,
    /// Feature gates, comma-separated. Those that change the API must have their defaults of
    /// Kubernetes 1.36, except GenericWorkload and WatchList
    #[arg(long, value_name = "NAME=BOOL", value_delimiter = ',', value_parser = switch)]
    pub(crate) feature_gates: Vec<(String, bool)>,
    /// API versions, comma-separated. None that is served can be disabled, and none can be added
    #[arg(long, value_name = "API=BOOL", value_delimiter = ',', value_parser = switch)]
    pub(crate) runtime_config: Vec<(String, bool)>,
    /// With none, the Service kubernetes gets no endpoint
    #[arg(long, value_enum, value_name = "TYPE", default_value_t = EndpointReconciler::Lease)]
    pub(crate) endpoint_reconciler_type: EndpointReconciler,
    /// Ranges of cluster IPs, one for each IP family, comma-separated
    #[arg(long, value_name = "CIDRS", value_delimiter = ',', default_value = "10.0.0.0/24", action = ArgAction::Set)]
    pub(crate) service_cluster_ip_range: Vec<IpNet>,
    /// Range of node ports
    #[arg(long, value_name = "FROM-TO", default_value = "30000-32767")]
    pub(crate) service_node_port_range: String,
    /// Number of seats that the priority levels share, or 0 for no limit
    #[arg(long, value_name = "N")]
    pub(crate) max_requests_inflight: Option<u32>,
    /// Number of further seats
    #[arg(long, value_name = "N")]
    pub(crate) max_mutating_requests_inflight: Option<u32>,
    /// With false, no request waits for a seat unless their number is given [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) enable_priority_and_fairness: Option<bool>,
    /// URLs of etcd, comma-separated
    #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
    pub(crate) etcd_servers: Vec<String>,
    /// CA of etcd's certificate, for https URLs
    #[arg(long, value_name = "FILE")]
    pub(crate) etcd_cafile: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE", requires_all = ["etcd_keyfile", "etcd_cafile"])]
    pub(crate) etcd_certfile: Option<PathBuf>,
    /// Private key for --etcd-certfile
    #[arg(long, value_name = "FILE", requires = "etcd_certfile")]
    pub(crate) etcd_keyfile: Option<PathBuf>,
    /// Interval between compactions of etcd, or 0 for none
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    pub(crate) etcd_compaction_interval: Duration,
    /// Prefix of the keys in etcd. Servers with different prefixes share no objects
    #[arg(long, value_name = "PATH", default_value = "/registry")]
    pub(crate) etcd_prefix: String,
    #[command(flatten)]
    pub(crate) access: AccessArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EndpointReconciler {
    #[value(alias = "master-count")]
    Lease,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub(crate) enum AuthorizationMode {
    AlwaysAllow,
    Node,
    #[value(name = "RBAC")]
    Rbac,
    Webhook,
}

/// Parses `NAME=BOOL`, where the value has Go's forms and defaults to true.
fn switch(text: &str) -> Result<(String, bool), &'static str> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let is_on = match value.trim() {
        "" => true,
        value => go_bool(value).ok_or("expected NAME=true or NAME=false")?,
    };
    Ok((name.trim().to_owned(), is_on))
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub(crate) fn go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}
