//! The search for a cluster on this machine, when no flag names one.

use crate::config::Config;
use clap::Command;
use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

/// The data directory of a cluster that is started without `--data-dir`.
pub(crate) const LOCAL_DATA_DIR: &str = "./luthier-data";
/// The default data directory of `luthier install`.
pub(crate) const INSTALLED_DATA_DIR: &str = "/var/lib/luthier";
/// The subcommands that create a cluster's state, and so must not take over one that is found.
const CREATING_COMMANDS: [&str; 5] = ["up", "server", "agent", "etcd", "restore"];

/// Returns the files in `KUBECONFIG` that exist, or else the variable's value, if it is set.
pub(crate) fn listed_kubeconfigs() -> Option<Vec<PathBuf>> {
    let list = variable("KUBECONFIG")?;
    let existing = Vec::from_iter(env::split_paths(&list).filter(|path| path.exists()));
    Some(match existing.is_empty() {
        true => vec![list.into()],
        false => existing,
    })
}

/// Returns the data directory of the nearest cluster, or [`LOCAL_DATA_DIR`] if there is none.
pub(crate) fn data_dir() -> PathBuf {
    let local = PathBuf::from(LOCAL_DATA_DIR);
    let named = variable("LUTHIER_DATA_DIR").map(PathBuf::from);
    let found = named.or_else(|| local.exists().then(|| local.clone()));
    found
        .or_else(beside_kubeconfig)
        .or_else(of_service)
        .unwrap_or(local)
}

/// Makes [`data_dir`] the default of every subcommand that works on an existing cluster.
pub(crate) fn with_found_data_dir(root: Command) -> Command {
    fn set(command: Command, found: &'static Path) -> Command {
        if CREATING_COMMANDS.contains(&command.get_name()) {
            return command;
        }
        let command = command.mut_subcommands(|sub| set(sub, found));
        command.mut_args(|arg| match arg.get_default_values() {
            [default] if default == LOCAL_DATA_DIR => arg.default_value(found.as_os_str()),
            _ => arg,
        })
    }
    set(root, Box::leak(data_dir().into_boxed_path()))
}

fn beside_kubeconfig() -> Option<PathBuf> {
    let directory = |file: &PathBuf| Some(file.canonicalize().ok()?.parent()?.to_owned());
    listed_kubeconfigs()?
        .iter()
        .filter_map(directory)
        .find(|dir| dir.join("id").is_file())
}

/// Returns the directory of the machine's service. An unreadable configuration names none; the
/// commands that need that file report it.
fn of_service() -> Option<PathBuf> {
    let file = variable("LUTHIER_CONFIG_FILE").map(PathBuf::from);
    let configured = Config::load(file.as_deref()).ok()?.data_dir();
    let installed = Some(PathBuf::from(INSTALLED_DATA_DIR));
    configured.or(installed.filter(|dir| file.is_none() && dir.exists()))
}

fn variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}
