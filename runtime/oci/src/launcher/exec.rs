//! Starts another process in a running container.
//!
//! libcontainer's own exec does not enter the user namespace, so its process would be the node's
//! root. It also leaves a socket behind each time.
//!
//! As with runc, the process enters the current namespaces of the container's program. It enters
//! the program's cgroup too if the container's own takes no processes, as when the container runs
//! systemd on cgroup v2.

use super::{
    Bundle, Context, causes, host_uid,
    program::{Invocation, enter_working_dir},
    stdio,
};
use libcontainer::{
    capabilities::{drop_privileges, reset_effective},
    oci_spec::runtime::{Process, Spec},
    syscall::syscall::create_syscall,
    tty::setup_console,
};
use luthier_runtime::shim::{
    Io, LaunchContext, StartedProcess, chown_pipes, is_pipe, set_oom_score,
};
use nix::{
    fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2},
    libc,
    poll::{PollFd, PollFlags, poll},
    sched::{CloneFlags, setns},
    sys::{
        prctl,
        signal::{Signal, kill},
        stat::{Mode, makedev, umask},
        wait::waitpid,
    },
    unistd::{self, ForkResult, Gid, Pid, Uid},
};
use std::{
    convert::Infallible,
    fs::{self, File},
    io::{self, PipeWriter, Read, Write},
    os::{
        fd::{AsFd, AsRawFd, IntoRawFd, OwnedFd, RawFd},
        unix::{
            fs::{FileTypeExt, MetadataExt, fchown},
            net::UnixStream,
        },
    },
};

/// The namespaces to take from the container's program, which may have left those of the pod.
const OWN_NAMESPACES: [(&str, CloneFlags); 6] = [
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("pid", CloneFlags::CLONE_NEWPID),
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// The longest time from the fork to the exec, during which the shim serves nothing else.
const MAX_START_MILLIS: u16 = 20_000;

enum Streams {
    Pipes([OwnedFd; 3]),
    /// The socket on which the master of a new PTY is sent.
    Terminal(UnixStream),
}

/// Runs `command` with the user, capabilities, filter and environment of the container's program.
pub(super) fn run(
    context: &LaunchContext<'_>,
    main: i32,
    command: &[String],
    io: Io,
    bundle: &Bundle,
) -> Result<StartedProcess, String> {
    let spec = Spec::load(context.dir.join("config.json")).map_err(|e| causes(&e))?;
    let process = spec
        .process()
        .as_ref()
        .ok_or("the OCI spec has no process")?;
    let (streams, console) = match io {
        Io::Pipes(pipes) => {
            chown_pipes(&pipes, host_uid(context, &spec)).context("chown the pipes")?;
            (Streams::Pipes(pipes), None)
        }
        Io::Terminal => {
            let (ours, theirs) = UnixStream::pair().context("socketpair")?;
            (Streams::Terminal(theirs), Some(ours))
        }
    };
    let (mut errors, error_writer) = io::pipe().context("pipe")?;
    let (mut pids, mut pid_writer) = io::pipe().context("pipe")?;
    // Only a child enters a PID namespace. So the first child enters all namespaces, forks and
    // exits; the container never sees a process that has the node's files, and the shim adopts it.
    let errors_of_children = &error_writer;
    let first = fork(errors_of_children, move || {
        enter(context, main)?;
        let second = fork(errors_of_children, || {
            become_program(
                process,
                command,
                streams,
                bundle,
                errors_of_children.as_raw_fd(),
            )
            .map(drop)
        })?;
        let pid = second.as_raw().to_ne_bytes();
        pid_writer.write_all(&pid).context("report the PID")
    })?;
    drop(error_writer);
    waitpid(first, None).context("wait for the process that enters the container")?;
    let mut pid = [0; 4];
    let pid = pids.read_exact(&mut pid).map(|()| i32::from_ne_bytes(pid));
    // A successful exec closes the pipe. The container can stop the process before that.
    let mut report = [PollFd::new(errors.as_fd(), PollFlags::POLLIN)];
    if poll(&mut report, MAX_START_MILLIS).context("poll")? == 0 {
        if let Ok(pid) = pid {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        return Err(format!(
            "the program did not start in {MAX_START_MILLIS} ms"
        ));
    }
    let mut error = [0; 4096];
    let length = errors.read(&mut error).context("read")?;
    if length > 0 {
        return Err(String::from_utf8_lossy(&error[..length]).into_owned());
    }
    let pid = pid.map_err(|_| "the process was killed while it entered the container")?;
    let terminal = console.as_ref().map(stdio::receive_terminal).transpose();
    let terminal = terminal.context("set up the terminal")?;
    Ok(StartedProcess::new(pid, terminal))
}

/// Runs `f` in a child, which writes its error to `errors` and exits. The parent drops `f`.
#[allow(unsafe_code, reason = "fork has no safe wrapper")]
fn fork(mut errors: &PipeWriter, f: impl FnOnce() -> Result<(), String>) -> Result<Pid, String> {
    luthier_env::forking::require_one_thread().context("fork")?;
    // SAFETY: there is one thread, so no lock is held by one that the child does not have.
    match unsafe { unistd::fork() }.context("fork")? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => {
            // A panic must not unwind into the parent's code
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(f));
            let done = done.unwrap_or_else(|_| Err("the shim's child panicked".into()));
            if let Err(why) = &done {
                let _ = errors.write_all(why.as_bytes());
            }
            // SAFETY: _exit has no conditions.
            unsafe { libc::_exit(done.is_err().into()) }
        }
    }
}

/// Enters the cgroups and namespaces of the container whose first process is `main`.
fn enter(context: &LaunchContext<'_>, main: i32) -> Result<(), String> {
    if let Some(group) = context.group {
        group
            .join_beside(main)
            .context("join the container's cgroup")?;
    }
    if let Some(score) = context.oom_score_adj {
        // A refusal was reported when the container started
        set_oom_score(unistd::getpid().as_raw(), score);
    }
    let mut namespaces = Vec::new();
    for (name, kind) in OWN_NAMESPACES {
        let what = format!("open the container's {name} namespace");
        let theirs = File::open(format!("/proc/{main}/ns/{name}")).context(&what)?;
        let ours = fs::metadata(format!("/proc/self/ns/{name}")).context(&what)?;
        if theirs.metadata().context(&what)?.ino() != ours.ino() {
            namespaces.push((name, kind, theirs));
        }
    }
    for (name, kind, namespace) in namespaces {
        setns(namespace, kind).context(format_args!("enter the container's {name} namespace"))?;
    }
    if let Some((user, _)) = context.namespaces.user() {
        setns(user, CloneFlags::CLONE_NEWUSER).context("enter the pod's user namespace")?;
        set_ids(0, 0).context("become the pod's root")?;
    }
    // Keeps the container from reading the shim's descriptors through /proc
    prctl::set_dumpable(false).context("prctl")
}

/// Changes user and group, and keeps the permitted capabilities.
fn set_ids(uid: u32, gid: u32) -> nix::Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    prctl::set_keepcaps(true)?;
    unistd::setresgid(gid, gid, gid)?;
    unistd::setresuid(uid, uid, uid)
}

fn become_program(
    process: &Process,
    command: &[String],
    streams: Streams,
    bundle: &Bundle,
    errors: RawFd,
) -> Result<Infallible, String> {
    let program = command.first().ok_or("no program given")?;
    let (syscall, user) = (create_syscall(), process.user());
    let mut env = process.env().clone().unwrap_or_default();

    unistd::setsid().context("setsid")?;
    match streams {
        Streams::Pipes([stdin, stdout, stderr]) => {
            let stdin = if is_pipe(&stdin) {
                stdin
            } else {
                empty_input().context("open /dev/null")?
            };
            unistd::dup2_stdin(stdin)
                .and_then(|()| unistd::dup2_stdout(stdout))
                .and_then(|()| unistd::dup2_stderr(stderr))
                .context("set the standard streams")?;
        }
        Streams::Terminal(socket) => {
            setup_console(&*syscall, Some(socket.into_raw_fd()), false, None)
                .map_err(|e| causes(&e))?;
            fchown(io::stdin(), Some(user.uid()), None).context("chown the terminal")?;
            if !env.iter().any(|variable| variable.starts_with("TERM=")) {
                env.push("TERM=xterm".into());
            }
        }
    }

    umask(Mode::from_bits_truncate(user.umask().unwrap_or(0o022)));
    // Root may enter what the user may not, and on NFS the reverse
    let entered_as_root = enter_working_dir(&bundle.working_dir);

    let groups = user.additional_gids().iter().flatten();
    let groups: Vec<_> = groups.map(|gid| Gid::from_raw(*gid)).collect();
    // The spec has at least the primary group, unless the node's user namespace denies setgroups
    if !groups.is_empty() {
        unistd::setgroups(&groups).context("set the groups")?;
    }
    set_ids(user.uid(), user.gid()).context("set the user")?;
    reset_effective(&*syscall).context("regain the capabilities")?;
    let capabilities = process.capabilities().as_ref();
    let capabilities = capabilities.ok_or("the OCI spec has no capabilities")?;
    drop_privileges(capabilities, &*syscall).context("set the capabilities")?;
    if process.no_new_privileges() == Some(true) {
        prctl::set_no_new_privs().context("set no_new_privs")?;
    }

    entered_as_root.or_else(|_| enter_working_dir(&bundle.working_dir))?;
    Invocation::new(command, &env)?
        .execute(bundle.seccomp.as_ref(), Some(errors))
        .context(format_args!("exec {program}"))
}

/// Opens the container's own `/dev/null`, whose mode it may change, unlike the node's. If it has
/// put anything else there, which this process would open as root, returns a closed pipe.
fn empty_input() -> io::Result<OwnedFd> {
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags);
    let how = how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    let is_null = |m: fs::Metadata| m.file_type().is_char_device() && m.rdev() == makedev(1, 3);
    match openat2(AT_FDCWD, "/dev/null", how).map(File::from) {
        Ok(file) if file.metadata().is_ok_and(is_null) => Ok(file.into()),
        _ => Ok(io::pipe()?.0.into()),
    }
}
