//! Starts containers with libcontainer. This runs in the shim, because it needs a single-threaded
//! process.

mod device_filter;
mod diagnosis;
mod exec;
mod hooks;
mod mount_table;
mod node_devices;
mod program;
mod rootfs;
mod stdio;
mod unprivileged;
mod volumes;

pub(crate) use device_filter::is_unified;

use crate::{owners::mapped_ids, staged::Staged};
use diagnosis::ErrorLog;
use hooks::StartHooks;
use libcontainer::{
    container::{Container, builder::ContainerBuilder},
    oci_spec::runtime::{Hook, LinuxNamespace, LinuxNamespaceType, Spec},
    syscall::syscall::SyscallType,
};
use luthier_runtime::{
    confine::SeccompFilter,
    shim::{Io, LaunchContext, Launcher, StartedProcess, chown_pipes, set_oom_score},
};
use nix::{
    sched::{CloneFlags, CpuSet, sched_setaffinity, unshare},
    unistd::Pid,
};
use node_devices::DevVolume;
use rootfs::{MountNamespaceGuard, SharedMemory};
use serde::{Deserialize, Serialize};
use std::{
    fmt::Display,
    fs, io,
    os::fd::{AsRawFd, BorrowedFd},
    path::{Path, PathBuf},
};
use stdio::Console;
use volumes::Bidirectional;

/// The launcher's input, in addition to the `config.json` in the container's directory.
///
/// Shims of earlier releases read both, so no field may be removed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bundle {
    /// The root of the content store, which has the `layers` directory.
    pub(crate) content: PathBuf,
    /// The names of the layer directories, topmost first. Empty if the root file system is a copy.
    pub(crate) layers: Vec<String>,
    /// The container's directory in the content store, with `root`, `upper` and `work`.
    pub(crate) own: PathBuf,
    /// The directory that the pod's containers share.
    pub(crate) pod: PathBuf,
    /// The pod's hostname, or empty for the node's.
    pub(crate) hostname: String,
    pub(crate) host_ipc: bool,
    /// The sysctls to set. Empty if they were set with the sandbox.
    pub(crate) sysctls: Vec<(String, String)>,
    /// The working directory, which is created in the container if it is missing.
    pub(crate) working_dir: PathBuf,
    #[serde(default)]
    pub(crate) seccomp: Option<SeccompFilter>,
    #[serde(default)]
    pub(crate) staged: Staged,
    /// The `startContainer` hooks.
    #[serde(default)]
    pub(crate) start_hooks: Vec<Hook>,
    /// The `poststop` hooks.
    #[serde(default)]
    pub(crate) stop_hooks: Vec<Hook>,
}

/// The launcher for OCI containers.
#[derive(Debug, Default)]
pub(crate) struct Oci {
    /// Set by the first start, when the shim enters the pod's namespaces.
    shared_memory: Option<SharedMemory>,
}

impl Launcher for Oci {
    fn kind(&self) -> &'static str {
        "oci"
    }

    fn start(&mut self, context: &LaunchContext<'_>, io: Io) -> Result<StartedProcess, String> {
        let bundle: Bundle = serde_json::from_str(context.spec).context("invalid launch spec")?;
        // libcontainer forks, and the shim changes its own namespaces
        luthier_env::forking::require_one_thread().context("start the container")?;
        let shared_memory = match &mut self.shared_memory {
            Some(created) => created,
            none => {
                enter_pod(context, &bundle).context("enter the pod's namespaces")?;
                if !context.inherits_limits()
                    && let Err(e) = allow_all_cpus()
                {
                    eprintln!("containers keep the agent's CPU affinity: {e}");
                }
                none.insert(SharedMemory::create(&bundle).context("create /dev/shm")?)
            }
        };
        let config = context.dir.join("config.json");
        let mut spec = Spec::load(&config).map_err(|e| causes(&e))?;
        let is_unprivileged = mapped_ids().is_some();
        let filtered_group = if is_unprivileged {
            None
        } else {
            Some(context.group.ok_or("the container has no cgroup")?.name())
        };
        let unified = is_unified();
        if let Some(group) = filtered_group.filter(|_| unified) {
            device_filter::attach(group, &spec).context("attach the device filter")?;
        }
        let bidirectional = Bidirectional::open(&spec)?;
        let _namespace = MountNamespaceGuard::begin().context("create a mount namespace")?;
        shared_memory.mount().context("mount /dev/shm")?;
        if is_unprivileged {
            unprivileged::mount_cgroups(context.group, &mut spec).context("mount the cgroups")?;
        }
        bundle.staged.create().context("create the devices")?;
        let mounts = spec.mounts().clone().unwrap_or_default();
        let private_dir = rootfs::prepare_working_dir_in_volume(&bundle, &mut spec)?;
        let stage = context.dir.join("stage");
        let dev_volume = DevVolume::find(&mut spec);
        let assembled = volumes::assemble(&mut spec, &stage)?;
        let dev_tree = dev_volume.map(|volume| volume.take(&mut spec)).transpose();
        let dev_tree = dev_tree.context("mount the node's /dev")?;
        let root = match context.namespaces.user() {
            Some(user) => rootfs::mount_idmapped(&bundle, &mut spec, user)?,
            None => rootfs::mount_root(&bundle)?,
        };
        let is_changed = assembled || dev_tree.is_some() || private_dir.is_some();
        let joins_any = add_shared_namespaces(context, &mut spec);
        if is_unprivileged {
            unprivileged::share_with_machine(context, &mut spec);
        }
        if joins_any || is_changed || is_unprivileged {
            spec.save(&config).map_err(|e| causes(&e))?;
        }
        // Staged volumes are in the container's directory or in /dev
        let sources = mounts.iter().filter_map(rootfs::bind_source);
        let needed = sources.chain([&*root, &bundle.pod, context.dir]);
        // Hooks are programs of the node, and need its files
        if spec.hooks().is_none() {
            mount_table::reduce_to(needed).context("reduce the mount table")?;
        }
        let uid = host_uid(context, &spec);
        let log = ErrorLog::new().context("memfd_create")?;
        let start_hooks = StartHooks::new(context, bundle.start_hooks);
        let mut program = program::Program::new(bundle.seccomp, private_dir, start_hooks)
            .context("list the shim's sockets")?;
        if !bidirectional.is_empty() {
            program.reenter(bundle.working_dir);
        }
        let created = log.during(|| create(context, io, uid, program));
        let (mut container, console) = created.map_err(|why| {
            let is_mount = why.contains("rootfs");
            match (diagnosis::faulty_mount(&mounts, &root), log.first()) {
                (Some(fault), _) if is_mount => fault,
                (_, Some(detail)) if is_mount || why.contains("hook") => {
                    format!("{why}: {detail}")
                }
                _ => why,
            }
        })?;
        let pid = container.pid().ok_or("the container has no process")?;
        let finish = || {
            if let Some(group) = filtered_group.filter(|_| !unified) {
                device_filter::deny_console(group, &spec).context("set the device filter")?;
            }
            if let Some(group) = context.group.filter(|_| is_unprivileged) {
                let joined = unprivileged::check_joined(group, pid.as_raw());
                joined.context("join the container's cgroup")?;
            }
            if let Some(tree) = &dev_tree {
                tree.mount(pid.as_raw()).context("mount the node's /dev")?;
            }
            let mounted = bidirectional.mount(pid.as_raw());
            mounted.context("mount the volumes with mountPropagation Bidirectional")?;
            configure_and_start(context, &mut container, pid.as_raw(), console, uid)
        };
        // On failure the process is killed, or it would wait for its start forever
        finish().inspect_err(|_| {
            let pid = Pid::from_raw(pid.as_raw());
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        })
    }

    fn exec(
        &mut self,
        context: &LaunchContext<'_>,
        main: i32,
        command: &[String],
        io: Io,
    ) -> Result<StartedProcess, String> {
        let bundle: Bundle = serde_json::from_str(context.spec).context("invalid launch spec")?;
        exec::run(context, main, command, io, &bundle)
    }

    fn clean(&mut self, context: &LaunchContext<'_>) {
        if let Ok(bundle) = serde_json::from_str::<Bundle>(context.spec) {
            hooks::run_after_stop(context, bundle.stop_hooks);
        }
        let _ = luthier_fstree::remove(context.dir.join("state"));
    }
}

/// Moves the shim, and so all containers that it starts, into the pod's namespaces.
fn enter_pod(context: &LaunchContext<'_>, bundle: &Bundle) -> io::Result<()> {
    if context.namespaces.are_created() {
        return context.namespaces.join();
    }
    // An agent of protocol version 1 leaves them to the first container
    let mut new = CloneFlags::empty();
    new.set(CloneFlags::CLONE_NEWIPC, !bundle.host_ipc);
    new.set(CloneFlags::CLONE_NEWUTS, !bundle.hostname.is_empty());
    unshare(new)?;
    if !bundle.hostname.is_empty() {
        nix::unistd::sethostname(&bundle.hostname)?;
    }
    for (name, value) in &bundle.sysctls {
        fs::write(Path::new("/proc/sys").join(name.replace('.', "/")), value)?;
    }
    Ok(())
}

/// Lifts a `taskset` or `CPUAffinity=` of the agent from the shim, and so from its containers. The
/// kernel still confines each process to its cpuset.
fn allow_all_cpus() -> nix::Result<()> {
    let mut all = CpuSet::new();
    (0..CpuSet::count()).try_for_each(|cpu| all.set(cpu))?;
    sched_setaffinity(Pid::from_raw(0), &all)
}

/// Makes `spec` join the user and PID namespaces that the shim holds but is not in. Returns
/// whether there are any.
fn add_shared_namespaces(context: &LaunchContext<'_>, spec: &mut Spec) -> bool {
    let user = context.namespaces.user().map(|(fd, _)| fd);
    let linux = spec.linux_mut().get_or_insert_default();
    let namespaces = linux.namespaces_mut().get_or_insert_default();
    let mut join = |kind, fd: BorrowedFd<'_>| {
        let mut namespace = LinuxNamespace::default();
        // libcontainer's processes inherit the descriptor
        let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
        namespace.set_typ(kind).set_path(Some(path.into()));
        namespaces.retain(|other| other.typ() != kind);
        namespaces.push(namespace);
    };
    if let Some(fd) = user {
        join(LinuxNamespaceType::User, fd);
    }
    if let Some(fd) = context.pid_namespace {
        join(LinuxNamespaceType::Pid, fd);
    }
    user.is_some() || context.pid_namespace.is_some()
}

/// Creates the container's process, which waits to be started.
fn create(
    context: &LaunchContext<'_>,
    io: Io,
    uid: u32,
    program: program::Program,
) -> Result<(Container, Option<Console>), String> {
    let state = context.dir.join("state");
    fs::create_dir_all(&state).context(state.display())?;
    let builder = ContainerBuilder::new(context.id.to_owned(), SyscallType::default())
        .with_root_path(state)
        .map_err(|e| causes(&e))?
        .with_executor(program);
    let (builder, console) = match io {
        Io::Pipes(pipes) => {
            chown_pipes(&pipes, uid).context("chown the pipes")?;
            let [stdin, stdout, stderr] = pipes;
            let builder = builder.with_stdin(stdin).with_stdout(stdout);
            (builder.with_stderr(stderr), None)
        }
        Io::Terminal => {
            let console = Console::new(context.dir).context("set up the terminal")?;
            (
                builder.with_console_socket(Some(&console.path)),
                Some(console),
            )
        }
    };
    let init = builder.as_init(context.dir).with_systemd(false);
    // The terminal is returned only where there is no console socket
    let (container, _) = init.with_detach(true).build().map_err(|e| causes(&e))?;
    Ok((container, console))
}

/// Sets up the terminal, the cgroup and the OOM score, then lets the created process execute its
/// program.
fn configure_and_start(
    context: &LaunchContext<'_>,
    container: &mut Container,
    pid: i32,
    console: Option<Console>,
    uid: u32,
) -> Result<StartedProcess, String> {
    let terminal = console.map(Console::receive).transpose();
    let terminal = terminal.context("set up the terminal")?;
    if let Some(terminal) = &terminal {
        stdio::chown_terminal(terminal, uid).context("chown the terminal")?;
    }
    let mut started = StartedProcess::new(pid, terminal);
    // On a hybrid machine, libcontainer joins only the hierarchies of cgroup v1
    if let Some(group) = context.group.filter(|_| !is_unified()) {
        group.join(pid).context("join the container's cgroup")?;
    }
    if let Some(score) = context.oom_score_adj {
        started.notices.extend(set_oom_score(pid, score));
    }
    container.start().map_err(|e| causes(&e))?;
    Ok(started)
}

/// Returns the ID that the container's user has on the node.
fn host_uid(context: &LaunchContext<'_>, spec: &Spec) -> u32 {
    let uid = spec.process().as_ref().map_or(0, |p| p.user().uid());
    let first = context.namespaces.user().map(|(_, ids)| ids.first_host_id);
    first.unwrap_or(0) + uid
}

/// Prefixes an error with the operation that failed.
trait Context<T> {
    fn context(self, what: impl Display) -> Result<T, String>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> Result<T, String> {
        self.map_err(|e| format!("{what}: {e}"))
    }
}

/// Formats an error with its chain of sources, omitting repeated messages.
fn causes(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut source = e.source();
    while let Some(e) = source {
        let more = e.to_string();
        if !text.contains(&more) {
            text += &format!(": {more}");
        }
        source = e.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    const BUNDLE_V5: &str = r#"{"content":"/data","layers":["1c"],"own":"/data/containers/c",
        "pod":"/run/p","hostname":"web","host_ipc":false,"sysctls":[["kernel/shmmni","9"]],
        "working_dir":"/","seccomp":{"program":[[6,0,0,2147418112]],"flags":0}}"#;

    #[test]
    fn bundle_keeps_every_field_of_protocol_version_5() {
        let bundle: Bundle = serde_json::from_str(BUNDLE_V5).unwrap();
        assert!(bundle.staged.is_empty());
        assert!(bundle.start_hooks.is_empty() && bundle.stop_hooks.is_empty());

        // A shim of that version reads what this agent writes
        let written = serde_json::to_value(&bundle).unwrap();
        let old: Value = serde_json::from_str(BUNDLE_V5).unwrap();
        for (field, value) in old.as_object().unwrap() {
            assert_eq!(written.get(field), Some(value), "{field}");
        }
    }
}
