//! The `local-path` StorageClass: its flags and its node-side controller.

use crate::{Outcome, data_dir::DataDir};
use clap::{Args, ValueEnum};
use luthier::{
    controllers::LocalDirectories,
    core::{Options, Runner},
    env::{Cancel, Env},
    kube::Informers,
};
use std::path::PathBuf;

/// An optional component, named as in k3s.
#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Component {
    /// The StorageClass local-path and its provisioner
    LocalStorage,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct StorageArgs {
    /// Directory for this node's local-path volumes [default: `storage` in the data directory]
    #[arg(long, value_name = "DIR")]
    default_local_storage_path: Option<PathBuf>,
}

/// A handle to the controller that creates and removes volume directories. Dropping it stops the
/// controller.
#[derive(Debug)]
pub(crate) struct LocalStorage(Cancel);

impl LocalStorage {
    pub(crate) fn start(
        env: &Env,
        args: &StorageArgs,
        node: &str,
        informers: &Informers,
        data: &DataDir,
    ) -> Outcome<Self> {
        let root = match &args.default_local_storage_path {
            Some(path) if path.exists() && !path.is_dir() => {
                let path = path.display();
                return Err(format!(
                    "--default-local-storage-path: {path} is not a directory"
                ));
            }
            Some(path) => path.clone(),
            None => data.join("storage"),
        };
        let (stop, mut runner) = (Cancel::new(), Runner::new(env.clone()));
        runner.add(
            LocalDirectories::new(informers, node, root),
            Options::default(),
        );
        env.spawn("local storage", runner.run(stop.clone()))
            .detach();
        Ok(Self(stop))
    }
}

impl Drop for LocalStorage {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
