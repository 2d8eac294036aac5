//! The contract fixture for runtimes that run real processes.

use super::{Fixture, Script};
use crate::{ContainerConfig, ContainerRuntime, Result};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{Env, lock};
use std::{
    fmt::Debug,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

type Runtime = Arc<dyn ContainerRuntime>;
type Open = Box<dyn Fn() -> BoxFuture<'static, Result<Runtime>> + Send + Sync>;

/// A [`Fixture`] that runs each [`Script`] in a POSIX shell. The runtime must write logs.
pub struct ShellFixture {
    env: Env,
    image: String,
    logs: PathBuf,
    open: Open,
    current: Mutex<Option<Runtime>>,
}

impl ShellFixture {
    /// Creates a fixture. `image` must have a shell at `/bin/sh`, and `logs` must be an empty
    /// directory. `open` opens the runtime, now and after each simulated agent restart.
    ///
    /// # Errors
    /// The error of `open`.
    pub async fn new(
        env: Env,
        image: impl Into<String>,
        logs: impl Into<PathBuf>,
        open: impl Fn() -> BoxFuture<'static, Result<Runtime>> + Send + Sync + 'static,
    ) -> Result<Self> {
        let current = Mutex::new(Some(open().await?));
        Ok(Self {
            env,
            image: image.into(),
            logs: logs.into(),
            open: Box::new(open),
            current,
        })
    }
}

impl Debug for ShellFixture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShellFixture")
            .field("image", &self.image)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Fixture for ShellFixture {
    fn env(&self) -> &Env {
        &self.env
    }

    fn runtime(&self) -> Runtime {
        let current = lock(&self.current);
        current
            .clone()
            .expect("runtime() must not be called during reopen() or after it failed")
    }

    async fn reopen(&self) -> Option<Runtime> {
        let old = lock(&self.current).take();
        drop(old);
        let new = (self.open)().await.ok()?;
        let mut current = lock(&self.current);
        *current = Some(new.clone());
        Some(new)
    }

    fn container(&self, name: &str, script: Script) -> ContainerConfig {
        let config = ContainerConfig::new(name, &*self.image).with_log_path(format!("{name}.log"));
        match script {
            Script::Missing => config.with_command(["/no/such/program".to_owned()]),
            _ => config.with_command(["/bin/sh".into(), "-c".into(), script.shell()]),
        }
    }

    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        let command = ["/bin/sh", "-c", script].map(str::to_owned);
        Some(self.container(name, Script::Serve).with_command(command))
    }

    fn program(&self, script: Script) -> Option<Vec<String>> {
        Some(vec!["/bin/sh".into(), "-c".into(), script.shell()])
    }

    async fn begun(&self, pod_uid: &str, container: &str) {
        let log = self.logs.join(pod_uid).join(format!("{container}.log"));
        let has_begun = || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            text.lines().any(|line| line.ends_with(" begun"))
        };
        while !has_begun() {
            self.env.sleep(Duration::from_millis(2)).await;
        }
    }

    fn logs(&self) -> Option<PathBuf> {
        Some(self.logs.clone())
    }
}
