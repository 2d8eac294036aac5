//! The arguments of `luthier install` and `luthier uninstall`.

use crate::args::{Agent, Grace, Server};
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct Install {
    /// Install a service of this user's systemd, which needs no root. The data directory then
    /// defaults to ~/.local/share/luthier
    #[arg(long, global = true)]
    pub(crate) user: bool,
    /// Directory for the unit and its environment file [default: /etc/systemd/system, or
    /// ~/.config/systemd/user with --user]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) unit_dir: Option<PathBuf>,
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

#[derive(Args, Debug)]
pub(crate) struct Uninstall {
    /// Also delete the store, keys, images, volumes and snapshots in the data directory
    #[arg(long)]
    pub(crate) remove_data: bool,
    #[command(flatten)]
    pub(crate) grace: Grace,
    /// Data directory of a cluster that has no service [default: that of the service]
    #[arg(short, long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Remove the service of this user's systemd
    #[arg(long)]
    pub(crate) user: bool,
    /// Directory of the unit and its environment file [default: /etc/systemd/system, or
    /// ~/.config/systemd/user with --user]
    #[arg(long, value_name = "DIR")]
    pub(crate) unit_dir: Option<PathBuf>,
    /// Do not run systemctl, as for a unit that was written with --no-start
    #[arg(long)]
    pub(crate) no_systemctl: bool,
}
