//! The arguments of `luthier install`.

use crate::args::{Agent, Server};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct Install {
    /// Directory for the unit and its environment file
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "/etc/systemd/system"
    )]
    pub(crate) unit_dir: PathBuf,
    /// Only write the files, and do not run systemctl
    #[arg(long, global = true)]
    pub(crate) no_start: bool,
    #[command(subcommand)]
    pub(crate) role: Role,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Install and start `luthier server` with these flags. The data directory defaults to
    /// /var/lib/luthier
    Server(Box<Server>),
    /// Install and start `luthier agent` with these flags. The data directory defaults to
    /// /var/lib/luthier
    Agent(Box<Agent>),
}
