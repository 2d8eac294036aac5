//! The flags of `luthier doctor`: its own, and those of every command that starts a node.

use super::Up;
use clap::Args;
use std::net::SocketAddr;

#[derive(Args, Debug)]
pub(crate) struct Doctor {
    /// Also list the checks that pass, and those that do not apply
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Check for `luthier agent`, not for a server. An agent's data directory or token implies this
    #[arg(long, conflicts_with = "disable_agent")]
    pub(crate) agent: bool,
    /// The address at which an agent serves its metrics
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_bind_address: Option<SocketAddr>,
    /// Check this named cluster, with its flags
    #[arg(long, value_name = "NAME", value_parser = crate::selection::existing)]
    pub(crate) cluster: Option<crate::catalog::Cluster>,
    #[command(flatten)]
    pub(crate) up: Up,
}
