//! The contract fixture for runtimes that run real processes.

use super::{Fixture, Script};
use crate::{ContainerConfig, ContainerRuntime, PullRequest, Result};
use async_trait::async_trait;
use futures::future::BoxFuture;
use luthier_env::{Env, lock};
use std::{
    fmt::Debug,
    net::SocketAddr,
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
    end_all: Option<Box<dyn Fn() + Send + Sync>>,
    private_image: Option<PullRequest>,
    server: Option<(String, SocketAddr)>,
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
            end_all: None,
            private_image: None,
            server: None,
        })
    }

    /// Supports [`Fixture::reboot`], which calls `end_all` while the runtime is closed.
    #[must_use]
    pub fn with_reboot(mut self, end_all: impl Fn() + Send + Sync + 'static) -> Self {
        self.end_all = Some(Box::new(end_all));
        self
    }

    /// Sets the [`Fixture::private_image`].
    #[must_use]
    pub fn with_private_image(mut self, request: PullRequest) -> Self {
        self.private_image = Some(request);
        self
    }

    /// Supports [`Fixture::server`]. `command` returns once it listens in the background, as
    /// busybox's `httpd -p 8080` does.
    #[must_use]
    pub fn with_server(mut self, command: impl Into<String>, address: SocketAddr) -> Self {
        self.server = Some((command.into(), address));
        self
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

    async fn reboot(&self) -> Option<Runtime> {
        let end_all = self.end_all.as_ref()?;
        *lock(&self.current) = None;
        end_all();
        self.reopen().await
    }

    fn private_image(&self) -> Option<PullRequest> {
        self.private_image.clone()
    }

    fn server(&self, name: &str) -> Option<(ContainerConfig, SocketAddr)> {
        let (command, address) = self.server.as_ref()?;
        let script = format!("{command}; {}", Script::Serve.shell());
        Some((self.shell(name, &script)?, *address))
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
