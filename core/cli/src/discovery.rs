//! The search for a cluster on this machine, when no flag names one.

use crate::{config::Config, unit::Manager};
use clap::Command;
use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
};

/// The data directory of a cluster that is started without `--data-dir`.
pub(crate) const LOCAL_DATA_DIR: &str = "./luthier-data";

/// Returns the files in `KUBECONFIG` that exist, or else the variable's value, if it is set.
pub(crate) fn listed_kubeconfigs() -> Option<Vec<PathBuf>> {
    let list = variable("KUBECONFIG")?;
    let existing = Vec::from_iter(env::split_paths(&list).filter(|path| path.exists()));
    Some(if existing.is_empty() {
        vec![list.into()]
    } else {
        existing
    })
}

/// Returns the data directory of the nearest cluster, or [`LOCAL_DATA_DIR`] if there is none.
pub(crate) fn data_dir() -> PathBuf {
    of_environment()
        .or_else(of_service)
        .unwrap_or_else(|| LOCAL_DATA_DIR.into())
}

/// Makes [`data_dir`] the default of every subcommand that works on an existing cluster.
pub(crate) fn with_found_data_dir(command: Command) -> Command {
    let find: fn() -> Option<PathBuf> = match command.get_name() {
        // These create a cluster's state, and must not take over one that is found.
        "up" | "server" | "agent" | "etcd" | "restore" => return command,
        // In the wrong working directory, these must not harm the machine's service.
        "down" | "recover" => of_environment,
        _ => || Some(data_dir()),
    };
    command
        .mut_subcommands(with_found_data_dir)
        .mut_args(|arg| {
            let is_data_dir = matches!(arg.get_default_values(), [only] if only == LOCAL_DATA_DIR);
            match is_data_dir.then(find).flatten() {
                Some(found) => {
                    arg.default_value(Path::as_os_str(Box::leak(found.into_boxed_path())))
                }
                None => arg,
            }
        })
}

/// Returns the directory that the variables or the working directory point to.
pub(crate) fn of_environment() -> Option<PathBuf> {
    let named = variable("LUTHIER_DATA_DIR").map(PathBuf::from);
    named
        .or_else(|| Some(PathBuf::from(LOCAL_DATA_DIR)).filter(|dir| dir.exists()))
        .or_else(beside_kubeconfig)
        .or_else(|| variable("LUTHIER_CONFIG_FILE").and_then(|_| of_service()))
}

fn beside_kubeconfig() -> Option<PathBuf> {
    data_dir_holding(&listed_kubeconfigs()?)
}

/// Returns the first data directory that has one of `files`.
pub(crate) fn data_dir_holding(files: &[PathBuf]) -> Option<PathBuf> {
    let directory = |file: &PathBuf| Some(file.canonicalize().ok()?.parent()?.to_owned());
    files
        .iter()
        .filter_map(directory)
        .find(|dir| dir.join("id").is_file())
}

/// Returns the directory of the user's service, or else the machine's. An unreadable configuration
/// names none; the commands that need that file report it.
fn of_service() -> Option<PathBuf> {
    let file = variable("LUTHIER_CONFIG_FILE").map(PathBuf::from);
    let configured = Config::load(file.as_deref()).ok()?.data_dir();
    let managers = Manager::of_this_user().into_iter().chain([Manager::System]);
    let mut installed = managers.filter_map(|manager| manager.data_dir().ok());
    configured.or_else(|| installed.find(|dir| file.is_none() && dir.exists()))
}

fn variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}
