//! A sandbox in which tests run scripts.

use super::{MINUTE, TestNode};
use luthier_runtime::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, ProcessRuntime, Result,
    Sandbox, SandboxConfig, StreamRequest, User,
};
use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering},
};

pub(crate) struct Pod<'a> {
    node: &'a TestNode,
    pub(crate) runtime: ProcessRuntime,
    pub(crate) sandbox: Sandbox,
    containers: AtomicU32,
}

impl<'a> Pod<'a> {
    /// Creates the pod `p` on a runtime that gives pods their own network.
    pub(crate) async fn new(
        node: &'a TestNode,
        with: impl FnOnce(SandboxConfig) -> SandboxConfig,
    ) -> Self {
        let runtime = open(node).await;
        let config = with(super::pod(node));
        let sandbox = runtime.create_sandbox(&config).await.unwrap();
        Self {
            node,
            runtime,
            sandbox,
            containers: AtomicU32::new(0),
        }
    }

    pub(crate) async fn start(&self, config: ContainerConfig) -> Result<ContainerId> {
        let attempt = self.containers.fetch_add(1, Ordering::Relaxed);
        let config = config
            .with_attempt(attempt)
            .with_log_path(format!("{attempt}.log"));
        let id = self.runtime.create(&self.sandbox.id, &config).await?;
        self.runtime.start(&id).await.map(|()| id)
    }

    /// Runs a container to its end, and returns its output.
    pub(crate) async fn output(&self, config: ContainerConfig) -> String {
        let id = self.start(config).await.unwrap();
        let ended = self.runtime.until("p", |pod| {
            let container = pod.by_id(&id)?;
            container.state.exit().map(|_| container.attempt)
        });
        let attempt = self.node.env.timeout(MINUTE, ended).await.unwrap();
        let log = self.node.logs().join(format!("{}.log", attempt.unwrap()));
        let log = fs::read_to_string(log).unwrap();
        let lines = log.lines().map(|l| l.splitn(4, ' ').last().unwrap());
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Runs a script in a running container, and returns its output and then its errors.
    pub(crate) async fn exec(&self, id: &ContainerId, script: &str, tty: bool) -> String {
        let request = StreamRequest::Exec {
            container: id.clone(),
            command: ["sh", "-c", script].map(str::to_owned).into(),
            stdin: false,
            tty,
        };
        let session = self.runtime.open(request).await.unwrap();
        let (out, err, _) = session.collect().await.unwrap();
        let text = String::from_utf8([out, err].concat()).unwrap();
        text.trim_end().replace("\r\n", "\n")
    }
}

pub(crate) async fn open(node: &TestNode) -> ProcessRuntime {
    let mut options = node.options();
    options.process.pod_network = true;
    let runtime = luthier_runtime_oci::open(node.env.clone(), options);
    runtime.await.unwrap()
}

pub(crate) fn script(text: &str) -> ContainerConfig {
    ContainerConfig::new("main", "busybox:test").with_args([text.to_owned()])
}

pub(crate) fn idle() -> ContainerConfig {
    script("exec sleep 1000")
}

pub(crate) fn user(uid: u32) -> User {
    User {
        uid: Some(uid),
        ..User::default()
    }
}
