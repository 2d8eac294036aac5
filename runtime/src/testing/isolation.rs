//! The tests that observe a restriction from inside a container.
//!
//! Each passes if the runtime declares the feature and the restriction holds, for the container's
//! own program and under exec; or if it does not declare it and rejects the container; or if it
//! declares it as waived and gives the container a notice.

use super::{CaseResult, EarlyExit, Fixture, Script};
use crate::{
    AppArmor, ContainerConfig, ContainerId, ContainerRuntimeExt, Device, Mount, Result,
    SandboxConfig, SandboxId, Seccomp,
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const MEMORY_LIMIT_BYTES: u64 = 32 << 20;
/// A script that succeeds or is OOM-killed only if memory is limited.
pub(super) const USE_MEMORY: &str = r#"! (x=$(head -c 67108864 /dev/zero | tr '\0' x))"#;
const KILLED_EXIT_CODE: i32 = 137;

/// A restricted pod, and a shell script that succeeds only under the restriction.
pub(super) struct Probe<'a> {
    fixture: &'a dyn Fixture,
    script: &'a str,
    pub(super) sandbox: SandboxConfig,
    pub(super) container: ContainerConfig,
}

impl<'a> Probe<'a> {
    pub(super) fn new(
        fixture: &'a dyn Fixture,
        script: &'a str,
    ) -> std::result::Result<Self, EarlyExit> {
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
        if let Some(disk) = self.fixture.runtime().memory_disk() {
            disk.create_directory(&path);
            return Ok(path);
        }
        create_shared_directory(&path)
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
    pub(super) async fn start_idle(&self) -> Result<(SandboxId, ContainerId)> {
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
        let is_waived = !needed.is_disjoint(&capabilities.waived);
        if capabilities.check(&self.container.image, needed).is_err() {
            return self.is_rejected().await;
        }
        if is_waived {
            let (_, id) = self.start_idle().await?;
            return self.has_notice(&id).await;
        }
        let (_, id) = self.start(&self.container).await?;
        let exit = runtime.until("p", |pod| pod.by_id(&id)?.state.exit().cloned());
        self.check_code("as the container's program", exit.await?.code)?;
        if !capabilities.exec {
            return Ok(());
        }
        let (sandbox, idle) = self.start_idle().await?;
        self.fixture.begun("p", "idle").await;
        self.holds_under_exec(&idle).await?;
        Ok(runtime.remove_sandbox(&sandbox).await?)
    }

    pub(super) async fn has_notice(&self, id: &ContainerId) -> CaseResult {
        let pod = self.fixture.runtime().view("p").await?;
        let has_notice = pod.by_id(id).is_some_and(|c| !c.notices.is_empty());
        ensure!(has_notice, "a container with a waived limit has no notice");
        Ok(())
    }

    pub(super) async fn holds_under_exec(&self, id: &ContainerId) -> CaseResult {
        let command = ["/bin/sh", "-c", self.script].map(str::to_owned);
        let runtime = self.fixture.runtime();
        let output = runtime.exec_sync(id, &command, EXEC_TIMEOUT).await?;
        self.check_code("under exec", output.code)
    }

    fn check_code(&self, mode: &str, code: i32) -> CaseResult {
        let holds = code == 0 || self.script == USE_MEMORY && code == KILLED_EXIT_CODE;
        ensure!(holds, "`{}` ended with {code} {mode}", self.script);
        Ok(())
    }
}

#[cfg(unix)]
fn create_shared_directory(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;

    fs::create_dir_all(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o777))
}

/// Without modes, it is the runtime's file sharing that decides who in a container may write.
#[cfg(not(unix))]
fn create_shared_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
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
    match f.runtime().memory_disk() {
        Some(disk) => disk.write(&path, profile),
        None => fs::write(&path, profile)?,
    }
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

pub(super) async fn device_outside_dev(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "test -c /probe/device && echo >/probe/device")?;
    probe.container.devices.push(Device {
        host_path: "/dev/null".into(),
        container_path: "/probe/device".into(),
        permissions: "rw".into(),
    });
    probe.holds_or_is_rejected().await
}

pub(super) async fn unknown_cdi_device(f: &dyn Fixture) -> CaseResult {
    let mut probe = Probe::new(f, "")?;
    probe.container.cdi_devices = vec!["example.invalid/class=none".into()];
    probe.is_rejected().await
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
    let script = cgroup_has("cpu.max cpu.cfs_quota_us", 54_321);
    let mut probe = Probe::new(f, &script)?;
    probe.container.resources.cpu_quota = Some(54_321);
    probe.holds_or_is_rejected().await
}

pub(super) async fn hugepage_limit(f: &dyn Fixture) -> CaseResult {
    let script = cgroup_has("hugetlb.2MB.max hugetlb.2MB.limit_in_bytes", 6 << 20);
    let mut probe = Probe::new(f, &script)?;
    probe.container.resources.hugepage_limits = [(2 << 20, 6 << 20)].into();
    probe.holds_or_is_rejected().await
}

pub(super) async fn swap_limit(f: &dyn Fixture) -> CaseResult {
    let script = cgroup_has("memory.swap.max", 6 << 20);
    let mut probe = Probe::new(f, &script)?;
    probe.container.resources.memory_limit = Some(MEMORY_LIMIT_BYTES);
    probe.container.resources.swap_limit = Some(6 << 20);
    probe.holds_or_is_rejected().await
}

/// Returns a script that succeeds if one of these files of its cgroup starts with `value`.
fn cgroup_has(files: &str, value: u64) -> String {
    // The container's cgroup is either the root of the mount, or at the path in /proc/self/cgroup
    format!(
        "while IFS=: read -r _ name path; do for at in / $path; do for file in {files}; do \
         grep -qs '^{value}' /sys/fs/cgroup/$name$at/$file \
         /sys/fs/cgroup/unified$at/$file && exit 0; \
         done; done; done </proc/self/cgroup; exit 1"
    )
}
