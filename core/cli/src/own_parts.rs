//! The parts that a program adds to the commands, and their application to each component.

use crate::{Context, Outcome};
use futures::future::LocalBoxFuture;
use luthier_assembly::{Builder, DataDir, worker};
use luthier_env::Env;
use luthier_net::NetworkPlugin;
use luthier_runtime::ContainerRuntime;
use luthier_sched_kube::{Configuration, Profiles, ValidationErrors};
use luthier_store::Store;
use std::{path::PathBuf, sync::Arc};

/// Functions that change a `T`, in the order of their application.
pub(crate) type Hooks<T> = Vec<Arc<dyn Fn(T) -> T + Send + Sync>>;

/// A function that opens a part for a data directory.
pub(crate) type Open<T> = Box<dyn Fn(Env, PathBuf) -> LocalBoxFuture<'static, Outcome<Arc<T>>>>;

#[derive(Default)]
pub(crate) struct OwnParts {
    pub(crate) store: Option<Open<dyn Store>>,
    pub(crate) runtime: Option<Open<dyn ContainerRuntime>>,
    pub(crate) network: Option<Open<dyn NetworkPlugin>>,
    pub(crate) scheduler_plugins: Hooks<Configuration>,
    pub(crate) profiles: Hooks<Profiles>,
    pub(crate) control_plane: Hooks<Builder>,
    pub(crate) worker: Hooks<worker::Builder>,
}

impl OwnParts {
    /// Returns the name by which the program was called, unless it starts the same clusters as
    /// `luthier`.
    pub(crate) fn program_name(&self) -> Option<String> {
        if self.is_empty() {
            return None;
        }
        let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        Some(path.file_name().unwrap_or_default().display().to_string())
    }

    fn is_empty(&self) -> bool {
        self.store.is_none()
            && self.runtime.is_none()
            && self.network.is_none()
            && self.scheduler_plugins.is_empty()
            && self.profiles.is_empty()
            && self.control_plane.is_empty()
            && self.worker.is_empty()
    }

    pub(crate) fn profiles(&self, file: &Configuration) -> Result<Profiles, ValidationErrors> {
        let profiles = apply(&self.scheduler_plugins, file.clone()).profiles()?;
        Ok(apply(&self.profiles, profiles))
    }

    pub(crate) async fn add_to_server(
        &self,
        mut builder: Builder,
        env: &Env,
        data: &DataDir,
    ) -> Outcome<Builder> {
        if let Some(store) = open(&self.store, "store", env, data).await? {
            builder = builder.with_store(store);
        }
        Ok(apply(&self.control_plane, builder))
    }

    pub(crate) async fn add_to_worker(
        &self,
        mut builder: worker::Builder,
        env: &Env,
        data: &DataDir,
    ) -> Outcome<worker::Builder> {
        if let Some(runtime) = open(&self.runtime, "runtime", env, data).await? {
            builder = builder.with_runtime(runtime);
        }
        if let Some(network) = open(&self.network, "network", env, data).await? {
            builder = builder.with_network(network);
        }
        Ok(apply(&self.worker, builder))
    }
}

pub(crate) fn apply<T>(hooks: &Hooks<T>, value: T) -> T {
    hooks.iter().fold(value, |value, hook| hook(value))
}

async fn open<T: ?Sized>(
    part: &Option<Open<T>>,
    name: &str,
    env: &Env,
    data: &DataDir,
) -> Outcome<Option<Arc<T>>> {
    let Some(open) = part else {
        return Ok(None);
    };
    let opened = open(env.clone(), data.path().to_owned()).await;
    opened
        .map(Some)
        .context(format!("cannot open this program's {name}"))
}
