//! A daemon and a registry for one test.

use luthier_env::Env;
use luthier_lab::{
    Image, Registry,
    dockerd::{Dockerd, PAUSE_IMAGE},
    require, wait,
};
use luthier_runtime::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, Exit, SandboxConfig,
    SandboxId, cgroup::Cgroup,
};
use luthier_runtime_docker::{DockerOptions, DockerRuntime};
use std::{fs, path::PathBuf, time::Duration};
use tempfile::TempDir;

pub(crate) const IMAGE: &str = "docker.io/library/busybox:test";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const SERVE: &str = "trap 'exit 0' TERM; sleep 1000 & wait";

pub(crate) struct TestNode {
    pub(crate) env: Env,
    pub(crate) daemon: Dockerd,
    pub(crate) registry: Registry,
    cgroup: RootCgroup,
    directory: TempDir,
}

/// The parent of the test's cgroups, which is removed even if the test fails.
struct RootCgroup(String);

impl Drop for RootCgroup {
    fn drop(&mut self) {
        if let Some(Err(e)) = Cgroup::find(&self.0).map(|group| group.remove()) {
            eprintln!("{}: {e}", self.0);
        }
    }
}

impl TestNode {
    /// Moves the thread to a new network namespace, and starts the daemon there.
    pub(crate) fn new() -> Self {
        assert_eq!(Dockerd::missing(), None);
        require::program("docker-registry");

        luthier_lab::isolate().unwrap();
        let directory = TempDir::with_prefix("luthier-").unwrap();
        let path = directory.path();
        let mirror = ([127, 0, 0, 1], 5000).into();
        let daemon = Dockerd::start(&path.join("d"), "/proc/thread-self/ns/net", mirror).unwrap();
        daemon
            .import(&Image::busybox().unwrap().archive(IMAGE).unwrap())
            .unwrap();
        Self {
            env: Env::real(),
            daemon,
            registry: Registry::start(&path.join("registry"), mirror).unwrap(),
            cgroup: RootCgroup(path.file_name().unwrap().to_str().unwrap().into()),
            directory,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn options(&self, owner: usize) -> DockerOptions {
        DockerOptions::new(owner.to_string(), self.path(&owner.to_string()))
            .with_endpoint(self.daemon.endpoint())
            .with_pause_image(PAUSE_IMAGE)
            .with_cgroup_root(format!("{}/{owner}", self.cgroup.0))
    }

    pub(crate) async fn open(&self) -> DockerRuntime {
        DockerRuntime::open(self.env.clone(), self.options(0))
            .await
            .unwrap()
    }

    pub(crate) async fn purge(&self, owner: usize) {
        DockerRuntime::purge(self.env.clone(), &self.path(&owner.to_string()))
            .await
            .unwrap();
    }

    pub(crate) fn docker(&self, line: &str) -> String {
        self.daemon
            .docker(&Vec::from_iter(line.split(' ')))
            .unwrap()
            .trim()
            .into()
    }

    /// Returns the configuration of the pod `p`.
    pub(crate) fn pod(&self) -> SandboxConfig {
        SandboxConfig::new("p", 0u32).with_log_directory(self.path("logs"))
    }

    /// Returns the text of each entry of a log file.
    pub(crate) fn log(&self, name: &str) -> Vec<String> {
        let text = fs::read_to_string(self.path("logs").join(name)).unwrap();
        text.lines()
            .filter_map(|line| Some(line.splitn(4, ' ').nth(3)?.into()))
            .collect()
    }

    pub(crate) async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let interval = Duration::from_millis(20);
        let sleep = |duration| self.env.sleep(duration);
        wait::until(what, TIMEOUT, interval, sleep, holds).await;
    }

    pub(crate) async fn exit(&self, runtime: &DockerRuntime, id: &ContainerId) -> Exit {
        let exit = runtime.until("p", |pod| pod.by_id(id)?.state.exit().cloned());
        self.env.timeout(TIMEOUT, exit).await.unwrap().unwrap()
    }
}

pub(crate) fn sh(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(str::to_owned).into()
}

pub(crate) fn container(name: &str, script: &str) -> ContainerConfig {
    ContainerConfig::new(name, IMAGE)
        .with_command(sh(script))
        .with_log_path(name)
}

pub(crate) async fn run(
    runtime: &DockerRuntime,
    pod: &SandboxId,
    config: ContainerConfig,
) -> ContainerId {
    let id = runtime.create(pod, &config).await.unwrap();
    runtime.start(&id).await.unwrap();
    id
}

/// Runs a script in a container and returns its output.
pub(crate) async fn exec(runtime: &DockerRuntime, id: &ContainerId, script: &str) -> String {
    let output = runtime.exec_sync(id, &sh(script), TIMEOUT).await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}
