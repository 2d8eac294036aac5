//! The launcher for host programs.

use super::{
    HostMount, Io, LaunchContext, Launcher, StartedProcess, chown_pipes, mounts, privileges,
    reset_signals, set_oom_score,
};
use crate::{
    confine::{CapabilitySet, SeccompFilter},
    marker::MARKER_VARIABLE,
    os,
};
use luthier_env::Rights;
use nix::{
    sched::{CloneFlags, setns},
    sys::resource::{Resource, setrlimit},
};
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    os::{fd::OwnedFd, unix::fs::fchown},
    path::PathBuf,
    process::{Command, Stdio},
};

/// The launcher for host programs.
#[derive(Debug)]
pub(super) struct Host;

/// The input of the [`Host`] launcher.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostSpec {
    /// The executable and its arguments.
    pub(crate) command: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) cwd: PathBuf,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) groups: Vec<u32>,
    pub(crate) no_new_privileges: bool,
    /// The volumes. Empty if a mount namespace cannot be created.
    #[serde(default)]
    pub(crate) mounts: Vec<HostMount>,
    /// The capabilities, or `None` for the agent's.
    #[serde(default)]
    pub(crate) capabilities: Option<CapabilitySet>,
    #[serde(default)]
    pub(crate) seccomp: Option<SeccompFilter>,
    /// The user and group that the machine has for the root of the agent's user namespace, if the
    /// program is to run under those. A shim of an earlier release is outside, and has them already.
    #[serde(default)]
    pub(crate) machine_ids: Option<(u32, u32)>,
}

/// The mount namespace of a new process.
enum MountNamespace {
    /// The host's namespace.
    Host,
    /// A copy of the host's namespace, with the volumes mounted.
    New,
    /// The namespace of a running process.
    Existing(File),
}

impl Launcher for Host {
    fn kind(&self) -> &'static str {
        "host"
    }

    fn start(&mut self, context: &LaunchContext<'_>, io: Io) -> Result<StartedProcess, String> {
        let spec = read(context)?;
        let namespace = if spec.mounts.is_empty() {
            MountNamespace::Host
        } else {
            MountNamespace::New
        };
        run(context, &spec, &spec.command, namespace, io)
    }

    fn exec(
        &mut self,
        context: &LaunchContext<'_>,
        main: i32,
        command: &[String],
        io: Io,
    ) -> Result<StartedProcess, String> {
        let spec = read(context)?;
        let namespace = if spec.mounts.is_empty() {
            MountNamespace::Host
        } else {
            let own = File::open(format!("/proc/{main}/ns/mnt"));
            MountNamespace::Existing(
                own.map_err(|e| format!("open the container's mount namespace: {e}"))?,
            )
        };
        run(context, &spec, command, namespace, io)
    }
}

fn read(context: &LaunchContext<'_>) -> Result<HostSpec, String> {
    serde_json::from_str(context.spec).map_err(|e| format!("invalid launch spec: {e}"))
}

fn run(
    context: &LaunchContext<'_>,
    spec: &HostSpec,
    command: &[String],
    namespace: MountNamespace,
    io: Io,
) -> Result<StartedProcess, String> {
    let (program, args) = command.split_first().ok_or("no program given")?;
    let mut new = Command::new(program);
    new.args(args)
        .env_clear()
        .envs(spec.env.iter().map(|(k, v)| (k, v)))
        .env(MARKER_VARIABLE, context.dir);
    let mut terminal = None;
    let on_terminal = matches!(io, Io::Terminal);
    if on_terminal && !spec.env.iter().any(|(name, _)| name == "TERM") {
        new.env("TERM", "xterm");
    }
    let streams = match io {
        Io::Pipes(pipes) => pipes,
        Io::Terminal => {
            let (outer, inner) = open_terminal().map_err(|e| format!("open a terminal: {e}"))?;
            terminal = Some(outer);
            inner
        }
    };
    let rights = Rights::probe();
    let switches_user = rights.is_root() && spec.machine_ids.is_none();
    if let Some(uid) = spec.uid.filter(|_| switches_user) {
        let given = if on_terminal {
            fchown(&streams[0], Some(uid), None)
        } else {
            chown_pipes(&streams, uid)
        };
        given.map_err(|e| format!("chown the standard streams to user {uid}: {e}"))?;
    }
    let [stdin, stdout, stderr] = streams;
    new.stdin(Stdio::from(stdin)).stdout(stdout).stderr(stderr);
    let (group, oom, child_spec) = (context.group.cloned(), context.oom_score_adj, spec.clone());
    let (error_file, scratch) = (context.dir.join("why"), context.dir.join("scratch"));
    let _ = fs::remove_file(&error_file);
    let child_error_file = error_file.clone();
    // Without a cgroup, an rlimit applies the limit to each process
    let memory = context.memory_limit.filter(|_| group.is_none());
    let ours = CapabilitySet(rights.capabilities());
    os::before_exec(&mut new, move || {
        reset_signals()?;
        nix::unistd::setsid()?;
        if on_terminal {
            os::set_controlling_terminal()?;
        }
        if let Some(group) = &group {
            group.join(0)?;
        }
        if let Some(bytes) = memory {
            setrlimit(Resource::RLIMIT_DATA, bytes, bytes)?;
        }
        if let Some(score) = oom {
            // The parent repeats this call and reports a refusal
            let _ = set_oom_score(nix::unistd::getpid().as_raw(), score);
        }
        let namespace = match &namespace {
            MountNamespace::Host => Ok(()),
            MountNamespace::New => mounts::enter(&child_spec.mounts, &scratch),
            MountNamespace::Existing(own) => {
                setns(own, CloneFlags::CLONE_NEWNS).map_err(Into::into)
            }
        };
        let cwd = namespace.and_then(|()| {
            std::env::set_current_dir(&child_spec.cwd).map_err(|e| {
                let text = format!("working directory {}: {e}", child_spec.cwd.display());
                std::io::Error::new(e.kind(), text)
            })
        });
        // Only an errno reaches the parent, so the message is passed through a file
        cwd.inspect_err(|e| drop(fs::write(&child_error_file, e.to_string())))?;
        privileges::confine(&child_spec, ours)
    })
    .map_err(|e| e.to_string())?;
    let child = new.spawn().map_err(|e| {
        let message = fs::read_to_string(&error_file);
        message.unwrap_or_else(|_| format!("{program}: {e}"))
    })?;
    let mut started = StartedProcess::new(child.id() as i32, terminal);
    if let Some(score) = oom {
        started.notices.extend(set_oom_score(started.pid, score));
    }
    Ok(started)
}

/// Opens a PTY. Returns the master, and three descriptors of the slave.
fn open_terminal() -> std::io::Result<(OwnedFd, [OwnedFd; 3])> {
    let pair = nix::pty::openpty(None, None)?;
    // Unlike openpty's descriptors, clones are close-on-exec. A leaked end would keep the PTY open.
    let inner = || pair.slave.try_clone();
    Ok((pair.master.try_clone()?, [inner()?, inner()?, inner()?]))
}
