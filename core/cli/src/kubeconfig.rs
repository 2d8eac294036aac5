//! Loads the kubeconfig for client commands.

mod own_server;

use crate::{
    Context, Outcome,
    catalog::{self, Cluster},
    denial, discovery,
};
use clap::Args;
use kube::{Client, Config, config::Kubeconfig as File};
use luthier_assembly::{ClusterGuard, DataDir, read_kubeconfig};
use luthier_env::{Env, Right, Rights};
use luthier_pki::local_context;
use nix::{
    errno::Errno,
    unistd::{AccessFlags, access},
};
use std::{
    io,
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

/// The name of the administrator's kubeconfig in a data directory.
pub(crate) const FILE_NAME: &str = "kubeconfig";
/// The name of its context.
pub(crate) const CONTEXT: &str = "luthier";
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args, Clone, Debug)]
pub(crate) struct Kubeconfig {
    /// Path to the kubeconfig file [default: the files in KUBECONFIG, otherwise that of the cluster on
    /// this machine]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use the admin kubeconfig in this data directory
    #[arg(short, long, value_name = "DIR", conflicts_with = "kubeconfig")]
    data_dir: Option<PathBuf>,
    /// Use this named cluster
    #[arg(long, value_name = "NAME", value_parser = crate::selection::existing)]
    #[arg(conflicts_with_all = ["kubeconfig", "data_dir"])]
    cluster: Option<Cluster>,
}

impl Kubeconfig {
    pub(crate) fn at(path: impl Into<PathBuf>) -> Self {
        Self {
            kubeconfig: Some(path.into()),
            data_dir: None,
            cluster: None,
        }
    }

    /// Selects a kubeconfig as `--kubeconfig` and `--data-dir` do.
    pub(crate) fn of_flags(kubeconfig: Option<PathBuf>, data_dir: Option<PathBuf>) -> Self {
        Self {
            kubeconfig,
            data_dir,
            cluster: None,
        }
    }

    /// Returns the files that are merged, as kubectl does. The first to set a value wins.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let in_dir = |dir: &Path| dir.join(FILE_NAME);
        if let Some(cluster) = &self.cluster {
            return vec![in_dir(&cluster.data_dir())];
        }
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

    /// Fails, with the remedy, if a kubeconfig is missing or belongs to another user.
    pub(crate) fn require_files(&self) -> Outcome {
        for path in self.paths() {
            // Opening a pipe would use up its content.
            if let Err(errno) = access(&path, AccessFlags::R_OK) {
                return Err(self.explain(&path, errno).into());
            }
        }
        Ok(())
    }

    fn explain(&self, path: &Path, errno: Errno) -> String {
        let file = path.display();
        let directory = path.parent().unwrap_or(path);
        match errno {
            Errno::EACCES => {
                let readable = "let the server write a readable kubeconfig with \
                                --write-kubeconfig and --write-kubeconfig-mode";
                let remedy = denial::remedy(Rights::probe(), Right::AllFiles, readable);
                format!("{file} belongs to another user: {remedy}")
            }
            Errno::ENOENT if self.kubeconfig.is_some() => format!("{file} does not exist"),
            Errno::ENOENT if path.ends_with(FILE_NAME) && directory.join("id").exists() => format!(
                "{} has no kubeconfig, so it belongs to an agent, or to a server that has not \
                 started yet: run this command on a server, or pass --kubeconfig",
                directory.display()
            ),
            Errno::ENOENT => format!(
                "no cluster found: {file} does not exist. Start one with `luthier up`, or name one \
                 with --kubeconfig, --data-dir or KUBECONFIG{}",
                catalog::hint()
            ),
            other => format!("{file}: {}", other.desc()),
        }
    }

    pub(crate) fn read(&self) -> Outcome<File> {
        self.require_files()?;
        let mut merged = File::default();
        for path in self.paths() {
            let file = read_kubeconfig(&path).context(path.display())?;
            merged = merged.merge(file).context(self.path_list())?;
        }
        Ok(merged)
    }

    /// Returns the cluster's data directory, if the kubeconfig in use is the one in it.
    pub(crate) fn local_data_dir(&self) -> Option<PathBuf> {
        let sets_context = |path: &PathBuf| {
            path.is_file() && read_kubeconfig(path).is_ok_and(|file| file.current_context.is_some())
        };
        discovery::data_dir_holding(&[self.paths().into_iter().find(sets_context)?])
    }

    /// Fails if the kubeconfig is a data directory's, and leads to the server of another.
    pub(crate) fn require_own_server(&self) -> Outcome {
        match self.local_data_dir() {
            Some(dir) => own_server::check(&dir, &self.unchecked_config()?),
            None => Ok(()),
        }
    }

    pub(crate) fn config(&self) -> Outcome<Config> {
        let config = self.unchecked_config()?;
        if let Some(dir) = self.local_data_dir() {
            own_server::check(&dir, &config)?;
        }
        Ok(config)
    }

    fn unchecked_config(&self) -> Outcome<Config> {
        let mut file = self.read()?;

        // A command on a server must work while no server holds their shared address.
        let local = file.current_context.as_deref().map(local_context);
        let has_local = file
            .contexts
            .iter()
            .any(|c| Some(&c.name) == local.as_ref());
        if has_local && self.local_data_dir().is_some() {
            file.current_context = local;
        }
        Config::try_from(file).context(self.path_list())
    }

    pub(crate) fn client(&self, env: &Env) -> Outcome<Client> {
        let config = self.config()?;
        if let Some(dir) = self.local_data_dir()
            && !DataDir::is_locked(&dir)
            && refuses_connections(&config)
        {
            if let Some(cluster) = Cluster::of_data_dir(&dir) {
                let name = &cluster.name;
                let remedy = format!("run `{}`", cluster.start_command());
                return Err(format!("the cluster {name} is stopped: {remedy}").into());
            }
            return Err(
                format!("no server is running in {}: start it first", dir.display()).into(),
            );
        }
        self.client_with(env, config)
    }

    /// Connects with a configuration that has been read. A pipe can be read only once.
    pub(crate) fn client_with(&self, env: &Env, config: Config) -> Outcome<Client> {
        ClusterGuard::new()
            .connect(env, config)
            .context(self.path_list())
    }
}

/// Returns whether the server is at an IP address, and nothing listens there. The lock of a data
/// directory alone does not show that, because another user cannot test it.
fn refuses_connections(config: &Config) -> bool {
    matches!(probe(config), Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Connects to the server, if it is at an IP address.
fn probe(config: &Config) -> Option<io::Result<TcpStream>> {
    let address = config.cluster_url.authority()?.as_str().parse().ok()?;
    Some(TcpStream::connect_timeout(&address, PROBE_TIMEOUT))
}
