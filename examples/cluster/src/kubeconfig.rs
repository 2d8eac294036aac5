//! Loads the kubeconfig for client commands.

use crate::{Context, Outcome, discovery};
use clap::Args;
use kube::{Client, Config, config::Kubeconfig as File};
use luthier::env::Env;
use std::path::{Path, PathBuf};

#[derive(Args, Clone, Debug)]
pub(crate) struct Kubeconfig {
    /// Path to the kubeconfig file [default: the files in KUBECONFIG, otherwise that of the cluster on
    /// this machine]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use the admin kubeconfig in this data directory
    #[arg(short, long, value_name = "DIR", conflicts_with = "kubeconfig")]
    data_dir: Option<PathBuf>,
}

impl Kubeconfig {
    pub(crate) fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            kubeconfig: Some(path.into()),
            data_dir: None,
        }
    }

    /// Returns the files that are merged, as kubectl does. The first to set a value wins.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let in_dir = |dir: &Path| dir.join("kubeconfig");
        if let Some(path) = self
            .kubeconfig
            .clone()
            .or(self.data_dir.as_deref().map(in_dir))
        {
            return vec![path];
        }
        discovery::listed_kubeconfigs().unwrap_or_else(|| vec![in_dir(&discovery::data_dir())])
    }

    /// Prefixes the error message `why` with the kubeconfig paths.
    pub(crate) fn error_with_paths(&self, why: &str) -> String {
        format!("{}: {why}", self.path_list())
    }

    fn path_list(&self) -> String {
        let paths = self.paths();
        Vec::from_iter(paths.iter().map(|path| path.to_string_lossy())).join(":")
    }

    pub(crate) fn read(&self) -> Outcome<File> {
        let merge = |all: File, path| all.merge(File::read_from(path)?);
        let merged = self.paths().into_iter().try_fold(File::default(), merge);
        merged.map_err(|e| e.to_string()).context(self.path_list())
    }

    pub(crate) fn client(&self, env: &Env) -> Outcome<Client> {
        let config = Config::try_from(self.read()?).context(self.path_list())?;
        luthier::connect(env, config).context(self.path_list())
    }
}
