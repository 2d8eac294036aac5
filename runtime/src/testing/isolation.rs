//! The tests that observe a restriction from inside a container.
//!
//! Each passes if the runtime declares the feature and the restriction holds, for the container's
//! own program and under exec; or if it does not declare it and rejects the container.

use super::{CaseResult, EarlyExit, Fixture, Script};
use crate::{
    AppArmor, ContainerConfig, ContainerId, ContainerRuntimeExt, Feature, Mount, Result,
    SandboxConfig, SandboxId, Seccomp,
};
use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, time::Duration};

const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
const MEMORY_LIMIT_BYTES: u64 = 32 << 20;
/// A script that succeeds or is OOM-killed only if memory is limited.
const USE_MEMORY: &str = r#"! (x=$(head -c 67108864 /dev/zero | tr '\0' x))"#;
const KILLED_EXIT_CODE: i32 = 137;

/// A restricted pod, and a shell script that succeeds only under the restriction.
struct Probe<'a> {
    fixture: &'a dyn Fixture,
    script: &'a str,
    sandbox: SandboxConfig,
    container: ContainerConfig,
}

impl<'a> Probe<'a> {
    fn new(fixture: &'a dyn Fixture, script: &'a str) -> std::result::Result<Self, EarlyExit> {
        let container = fixture.shell("main", script).ok_or(EarlyExit::NotClaimed)?;
        let runtime = fixture.runtime();
        let declared = runtime.capabilities().declared_features(&container.image);
        declared.ok_or(EarlyExit::NotClaimed)?;
        let logs = fixture.logs().ok_or(EarlyExit::NotClaimed)?;
        Ok(Self {
            fixture,
            script,
            sandbox: SandboxConfig::new("p", 0u32).with_log_directory(logs.join("p")),
            container,
        })
    }

    /// Creates a directory of the host that every user may write to.
    fn directory(&self) -> std::result::Result<PathBuf, EarlyExit> {
        let path = self.sandbox.log_directory.with_file_name("probe");
        fs::create_dir_all(&path)
            .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o777)))
            .map_err(|e| EarlyExit::Failed(format!("{}: {e}", path.display())))?;
        Ok(path)
    }

    async fn start(&self, config: &ContainerConfig) -> Result<(SandboxId, ContainerId)> {
        let runtime = self.fixture.runtime();
        let sandbox = runtime.create_sandbox(&self.sandbox).await?.id;
        let id = runtime.create(&sandbox, config).await?;
        runtime.start(&id).await?;
        Ok((sandbox, id))
    }

    /// Starts a container with the same restrictions that only waits.
    async fn start_idle(&self) -> Result<(SandboxId, ContainerId)> {
        let plain = self.fixture.container("idle", Script::Serve);
        let mut idle = self.container.clone();
        (idle.name, idle.log_path) = (plain.name, plain.log_path);
        (idle.command, idle.args) = (plain.command, plain.args);
        self.start(&idle).await
    }

    async fn is_rejected(&self) -> CaseResult {
        match self.start_idle().await {
            Ok(_) => Err(EarlyExit::Failed("the container was started".into())),
            Err(_) => Ok(()),
        }
    }

    async fn holds_or_is_rejected(&self) -> CaseResult {
        let runtime = self.fixture.runtime();
        let capabilities = runtime.capabilities();
        let needed = &self.container.features() | &self.sandbox.features();
        let may_be_killed = needed.contains(&Feature::MemoryLimit);
        if capabilities.check(&self.container.image, needed).is_err() {
            return self.is_rejected().await;
        }
        let check_code =
            |mode: &str, code| match code == 0 || may_be_killed && code == KILLED_EXIT_CODE {
                true => Ok(()),
                false => Err(EarlyExit::Failed(format!(
                    "`{}` ended with {code} {mode}",
                    self.script
                ))),
            };
        let (_, id) = self.start(&self.container).await?;
        let exit = runtime.until("p", |pod| pod.by_id(&id)?.state.exit().cloned());
        check_code("as the container's program", exit.await?.code)?;
        if !capabilities.exec {
            return Ok(());
        }
        let (sandbox, idle) = self.start_idle().await?;
        self.fixture.begun("p", "idle").await;
        let command = ["/bin/sh", "-c", self.script].map(str::to_owned);
        let output = runtime.exec_sync(&idle, &command, EXEC_TIMEOUT).await?;
        check_code("under exec", output.code)?;
        Ok(runtime.remove_sandbox(&sandbox).await?)
    }
}

pub(super) async fn no_new_privileges(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "grep -q '^NoNewPrivs:.1' /proc/self/status")?;
    probe.container.no_new_privileges = true;
    probe.holds_or_is_rejected().await
}

pub(super) async fn dropped_capabilities(f: &dyn Fixture) -> CaseResult {
    // None is held, and none can be regained
    let script = "! grep -Eq '^Cap(Inh|Prm|Eff|Amb):.*[1-9a-f]' /proc/self/status && \
        grep -Eq '^(CapBnd:.0+|NoNewPrivs:.1)$' /proc/self/status";
    let mut probe = Probe::new(f, script)?;
    probe.container.drop_capabilities = vec!["ALL".into()];
    probe.holds_or_is_rejected().await
}

pub(super) async fn default_seccomp(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "grep -q '^Seccomp:.2' /proc/self/status")?;
    probe.container.seccomp = Seccomp::RuntimeDefault;
    probe.holds_or_is_rejected().await
}

pub(super) async fn seccomp_from_file(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "! kill -0 $$")?;
    let path = probe.directory()?.join("profile.json");
    let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["kill"],
        "action": "SCMP_ACT_ERRNO", "args": [{"index": 1, "value": 0, "op": "SCMP_CMP_EQ"}]}]}"#;
    fs::write(&path, profile).map_err(|e| EarlyExit::Failed(e.to_string()))?;
    probe.container.seccomp = Seccomp::Localhost(path);
    probe.holds_or_is_rejected().await
}

pub(super) async fn missing_seccomp_profile(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "")?;
    probe.container.seccomp = Seccomp::Localhost("/no/such/profile.json".into());
    probe.is_rejected().await
}

pub(super) async fn missing_app_armor_profile(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "")?;
    probe.container.app_armor = AppArmor::Localhost("no-such-profile".into());
    probe.is_rejected().await
}

pub(super) async fn read_only_root(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "grep -q '^[^ ]* / [^ ]* ro[, ]' /proc/self/mounts")?;
    probe.container.read_only_root = true;
    probe.holds_or_is_rejected().await
}

pub(super) async fn read_only_mount(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "test -d /probe && ! (: >/probe/file)")?;
    let mount = Mount::new(probe.directory()?, "/probe");
    probe.container.mounts.push(mount.with_read_only(true));
    probe.holds_or_is_rejected().await
}

pub(super) async fn recursive_read_only_mount(f: &dyn Fixture) -> CaseResult {
    let script = "grep -q ' /probe/pts ' /proc/self/mounts && \
        ! grep -q ' /probe/[^ ]* [^ ]* rw[, ]' /proc/self/mounts";
    let mut probe = Probe::new(f, script)?;
    // Every host has a writable mount below it
    let mount = Mount::new("/dev", "/probe").with_read_only(true);
    let mount = mount.with_recursive_read_only(true);
    probe.container.mounts.push(mount);
    probe.holds_or_is_rejected().await
}

pub(super) async fn memory_limit(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, USE_MEMORY)?;
    probe.container.resources.memory_limit = Some(MEMORY_LIMIT_BYTES);
    probe.holds_or_is_rejected().await
}

pub(super) async fn pod_memory_limit(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, USE_MEMORY)?;
    probe.sandbox.resources.memory_limit = Some(MEMORY_LIMIT_BYTES);
    probe.holds_or_is_rejected().await
}

pub(super) async fn pids_limit(f: &dyn Fixture) -> CaseResult {
    let script = "! (n=0; while [ $n -lt 30 ]; do sleep 100 & n=$((n + 1)); done) >/dev/null 2>&1";
    let mut probe = Probe::new(f, script)?;
    probe.container.resources.pids_limit = Some(20);
    probe.holds_or_is_rejected().await
}

pub(super) async fn cpu_limit(f: &dyn Fixture) -> CaseResult {
    // The container's cgroup is either the root of the mount, or at the path in /proc/self/cgroup
    let script = "while IFS=: read -r _ name path; do for at in / $path; do \
        for file in cpu.max cpu.cfs_quota_us; do \
        grep -qs '^54321' /sys/fs/cgroup/$name$at/$file && exit 0; \
        done; done; done </proc/self/cgroup; exit 1";
    let mut probe = Probe::new(f, script)?;
    probe.container.resources.cpu_quota = Some(54_321);
    probe.holds_or_is_rejected().await
}
