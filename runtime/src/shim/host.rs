use super::{
    HostMount, Io, LaunchContext, Launcher, StartedProcess, chown_pipes, mounts, privileges,
    reset_signals, set_oom_score,
};
use crate::{
    confine::{CapabilitySet, SeccompFilter},
    marked::MARK,
    os,
};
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

/// Starts programs of the host.
#[derive(Debug)]
pub(super) struct Host;

/// What [`Host`] needs to know.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HostSpec {
    /// Program and arguments.
    pub(crate) command: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) cwd: PathBuf,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) groups: Vec<u32>,
    pub(crate) no_new_privileges: bool,
    /// Only where a mount namespace may be made.
    #[serde(default)]
    pub(crate) mounts: Vec<HostMount>,
    /// The agent's own when `None`.
    #[serde(default)]
    pub(crate) capabilities: Option<CapabilitySet>,
    #[serde(default)]
    pub(crate) seccomp: Option<SeccompFilter>,
}

/// Which files a program sees.
enum Files {
    /// The host's.
    Host,
    /// The host's with mounts of its own.
    New,
    /// Those of a process that runs.
    Of(File),
}

impl Launcher for Host {
    fn kind(&self) -> &'static str {
        "host"
    }

    fn start(&mut self, place: &LaunchContext<'_>, io: Io) -> Result<StartedProcess, String> {
        let spec = read(place)?;
        let files = match spec.mounts.is_empty() {
            true => Files::Host,
            false => Files::New,
        };
        run(place, &spec, &spec.command, files, io)
    }

    fn exec(
        &mut self,
        place: &LaunchContext<'_>,
        main: i32,
        command: &[String],
        io: Io,
    ) -> Result<StartedProcess, String> {
        let spec = read(place)?;
        let files = match spec.mounts.is_empty() {
            true => Files::Host,
            false => {
                let own = File::open(format!("/proc/{main}/ns/mnt"));
                Files::Of(own.map_err(|e| format!("its mounts: {e}"))?)
            }
        };
        run(place, &spec, command, files, io)
    }
}

fn read(place: &LaunchContext<'_>) -> Result<HostSpec, String> {
    serde_json::from_str(place.spec).map_err(|e| format!("bad spec: {e}"))
}

fn run(
    place: &LaunchContext<'_>,
    spec: &HostSpec,
    command: &[String],
    files: Files,
    io: Io,
) -> Result<StartedProcess, String> {
    let (program, args) = command.split_first().ok_or("no program given")?;
    let mut new = Command::new(program);
    new.args(args)
        .env_clear()
        .envs(spec.env.iter().map(|(k, v)| (k, v)))
        .env(MARK, place.dir);
    let mut terminal = None;
    let on_terminal = matches!(io, Io::Terminal);
    if on_terminal && !spec.env.iter().any(|(name, _)| name == "TERM") {
        new.env("TERM", "xterm");
    }
    let streams = match io {
        Io::Pipes(pipes) => pipes,
        Io::Terminal => {
            let (outer, inner) = open_terminal().map_err(|e| format!("no terminal: {e}"))?;
            terminal = Some(outer);
            inner
        }
    };
    if let Some(uid) = spec.uid.filter(|_| nix::unistd::geteuid().is_root()) {
        let given = match on_terminal {
            true => fchown(&streams[0], Some(uid), None),
            false => chown_pipes(&streams, uid),
        };
        given.map_err(|e| format!("give the standard streams to user {uid}: {e}"))?;
    }
    let [stdin, stdout, stderr] = streams;
    new.stdin(Stdio::from(stdin)).stdout(stdout).stderr(stderr);
    let (group, oom, spec_) = (place.group.cloned(), place.oom_score_adj, spec.clone());
    let (why, scratch) = (place.dir.join("why"), place.dir.join("scratch"));
    let _ = fs::remove_file(&why);
    let reason = why.clone();
    // Without a group, each process keeps to the limit by itself
    let memory = place.memory_limit.filter(|_| group.is_none());
    let ours = CapabilitySet::effective();
    os::before_exec(&mut new, move || {
        reset_signals()?;
        nix::unistd::setsid()?;
        if on_terminal {
            os::take_terminal()?;
        }
        if let Some(group) = &group {
            group.join(0)?;
        }
        if let Some(bytes) = memory {
            setrlimit(Resource::RLIMIT_DATA, bytes, bytes)?;
        }
        if let Some(score) = oom {
            // What is refused is told from outside
            let _ = set_oom_score(nix::unistd::getpid().as_raw(), score);
        }
        let files = match &files {
            Files::Host => Ok(()),
            Files::New => mounts::enter(&spec_.mounts, &scratch),
            Files::Of(own) => setns(own, CloneFlags::CLONE_NEWNS).map_err(Into::into),
        };
        let cwd = files.and_then(|()| {
            std::env::set_current_dir(&spec_.cwd).map_err(|e| {
                let text = format!("working directory {}: {e}", spec_.cwd.display());
                std::io::Error::new(e.kind(), text)
            })
        });
        // Only a number gets out of here by itself
        cwd.inspect_err(|e| drop(fs::write(&reason, e.to_string())))?;
        privileges::confine(&spec_, ours)
    });
    let child = new.spawn().map_err(|e| {
        let reason = fs::read_to_string(&why);
        reason.unwrap_or_else(|_| format!("{program}: {e}"))
    })?;
    let mut started = StartedProcess::new(child.id() as i32, terminal);
    if let Some(score) = oom {
        started.notices.extend(set_oom_score(started.pid, score));
    }
    Ok(started)
}

/// The outer end, and the inner one three times.
fn open_terminal() -> std::io::Result<(OwnedFd, [OwnedFd; 3])> {
    let pair = nix::pty::openpty(None, None)?;
    // Clones are closed at exec, unlike what openpty gives: a forgotten end would keep the terminal alive
    let inner = || pair.slave.try_clone();
    Ok((pair.master.try_clone()?, [inner()?, inner()?, inner()?]))
}
