//! A containerd and a registry in a network namespace of the test's thread.

use luthier_env::Env;
use luthier_lab::{Image, Registry, containerd::Containerd, isolate, require, wait};
use luthier_runtime::{
    ContainerConfig, ContainerId, ContainerRuntime, ContainerRuntimeExt, Exit, SandboxConfig,
    SandboxId,
};
use luthier_runtime_cri::{CriOptions, CriRuntime};
use serde_json::{Value, json};
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};
use tempfile::TempDir;

pub(crate) const IMAGE: &str = "docker.io/library/busybox:test";
pub(crate) const MINUTE: Duration = Duration::from_secs(60);

pub(crate) struct TestNode {
    pub(crate) env: Env,
    pub(crate) daemon: Containerd,
    pub(crate) registry: Registry,
    directory: TempDir,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        assert_eq!(Containerd::missing(), None);
        require::programs(&["docker-registry", "/usr/lib/cni/ptp"]);

        isolate().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let address = ([127, 0, 0, 1], 5000).into();
        let registry = Registry::start(&directory.path().join("registry"), address).unwrap();
        let daemon = Containerd::start(
            &directory.path().join("cri"),
            "/proc/thread-self/ns/net",
            address,
        )
        .unwrap();
        daemon.use_reference_plugins("10.88.0.0/24").unwrap();
        add_portmap(&daemon.cni_dir());
        daemon
            .import(&Image::busybox().unwrap().archive(IMAGE).unwrap())
            .unwrap();
        Self {
            env: Env::real(),
            daemon,
            registry,
            directory,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the options of an owner that no other test has.
    pub(crate) fn options(&self, owner: &str) -> CriOptions {
        let unique = self.directory.path().file_name().unwrap().to_str().unwrap();
        let owner = format!("{}{owner}", unique.trim_start_matches('.'));
        CriOptions::new(self.daemon.endpoint(), owner).with_state_dir(self.path("state"))
    }

    pub(crate) async fn connect(&self, owner: &str) -> CriRuntime {
        CriRuntime::connect(self.env.clone(), self.options(owner))
            .await
            .unwrap()
    }

    pub(crate) async fn purge(&self, owner: &str) {
        CriRuntime::purge(&self.env, &self.options(owner))
            .await
            .unwrap();
    }

    pub(crate) async fn until(&self, what: &str, holds: impl AsyncFnMut() -> bool) {
        let interval = Duration::from_millis(10);
        let sleep = |duration| self.env.sleep(duration);
        wait::until(what, MINUTE, interval, sleep, holds).await;
    }

    pub(crate) async fn exit(&self, runtime: &CriRuntime, id: &ContainerId) -> Exit {
        let exit = runtime.until("p", |pod| pod.by_id(id)?.state.exit().cloned());
        self.env.timeout(MINUTE, exit).await.unwrap().unwrap()
    }
}

fn add_portmap(cni: &Path) {
    symlink("/usr/lib/cni/portmap", cni.join("bin/portmap")).unwrap();
    let file = cni.join("net.d/10-lab.conflist");
    let mut list: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let portmap = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
    list["plugins"].as_array_mut().unwrap().push(portmap);
    fs::write(file, list.to_string()).unwrap();
}

pub(crate) fn sh(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(str::to_owned).into()
}

pub(crate) fn container(name: &str, script: &str) -> ContainerConfig {
    ContainerConfig::new(name, IMAGE).with_command(sh(script))
}

/// Starts a container in the pod `p`.
pub(crate) async fn run(runtime: &CriRuntime, config: ContainerConfig) -> (SandboxId, ContainerId) {
    let sandbox = runtime
        .create_sandbox(&SandboxConfig::new("p", 0u32))
        .await
        .unwrap()
        .id;
    let id = runtime.create(&sandbox, &config).await.unwrap();
    runtime.start(&id).await.unwrap();
    (sandbox, id)
}

pub(crate) async fn exec(runtime: &CriRuntime, id: &ContainerId, script: &str) -> String {
    let output = runtime.exec_sync(id, &sh(script), MINUTE).await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}
