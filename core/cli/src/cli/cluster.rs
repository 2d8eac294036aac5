//! The subcommands and flags of `luthier cluster`.

use crate::{
    args::{Grace, duration},
    catalog::valid_name,
};
use clap::{Args, Subcommand};
use std::{net::IpAddr, path::PathBuf, time::Duration};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a new cluster in the background, and add its context to your kubeconfig. It returns
    /// when the node is Ready
    Create(Create),
    /// List your named clusters
    #[command(visible_alias = "ls")]
    List {
        /// Print only their names
        #[arg(short, long)]
        quiet: bool,
    },
    /// Start a cluster again, as after a reboot, and make its context the current one
    Start(Start),
    /// Stop a cluster and its pods. Its data and its context are kept
    Stop {
        /// Name of the cluster
        #[arg(value_parser = valid_name)]
        name: String,
        #[command(flatten)]
        grace: Grace,
    },
    /// Remove clusters with their pods, volumes and contexts
    #[command(visible_alias = "rm")]
    Delete {
        /// Names of the clusters
        #[arg(value_name = "NAME", required = true, value_parser = valid_name)]
        names: Vec<String>,
        /// Longest time that a pod gets to exit; 0 kills all at once, and calls no hook or driver
        #[arg(long, value_name = "SECONDS", default_value_t = 2)]
        max_grace_period: u32,
    },
    /// Print a kubeconfig that has only this cluster
    Kubeconfig {
        /// Name of the cluster
        #[arg(value_parser = valid_name)]
        name: String,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Create {
    #[command(flatten)]
    pub(crate) start: Start,
    /// IP address of the API and of the node's ports; 0.0.0.0 opens them at all addresses
    /// [default: 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub(crate) bind_address: Option<IpAddr>,
    /// Flags of `luthier server`, for this start and all later ones
    #[arg(value_name = "FLAGS", last = true)]
    pub(crate) flags: Vec<String>,
}

#[derive(Args, Debug)]
pub(crate) struct Start {
    /// Name of the cluster
    #[arg(value_parser = valid_name)]
    pub(crate) name: String,
    /// File that gets the context [default: the one that last got it, else the first file in
    /// KUBECONFIG, else ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Time limit for the node to become Ready; 0 waits only for the API
    #[arg(long, value_name = "TIME", default_value = "3m", value_parser = duration)]
    pub(crate) wait: Duration,
}
