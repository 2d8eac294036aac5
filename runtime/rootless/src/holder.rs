//! The process `luthier-holder`, which creates the namespaces and keeps them while no agent runs.
//!
//! # Expected flow
//! 1. The holder creates the namespaces, and reports.
//! 2. Its parent writes the ID maps, and sends a byte.
//! 3. The holder sets the propagation of its mounts, which shows that it has privileges, and
//!    reports.
//! 4. Its parent sends another byte to keep it, or closes the connection to end it.
//!
//! A report is a line, which is empty unless the step has failed.

use crate::{
    Error, IdMap,
    error::during,
    forbidden,
    ids::{self, Subordinates},
};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::prctl,
    unistd::{getpid, gettid, pause, setsid},
};
use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::Shutdown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// The `argv[0]` of a holder. Its `argv[1]` is the run directory.
pub(crate) const NAME: &str = "luthier-holder";
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the main thread has called [`run_if_asked`], so that this executable can be a holder.
static HAS_ENTRY_POINT: AtomicBool = AtomicBool::new(false);

/// Holds a node's namespaces and never returns, if this process was started for that. Otherwise
/// returns immediately.
///
/// Call it at the start of `main`, before any thread is spawned. `luthier::run_if_asked` does.
pub fn run_if_asked() {
    if std::env::args_os().next().is_none_or(|name| name != NAME) {
        if gettid() == getpid() {
            HAS_ENTRY_POINT.store(true, Ordering::Relaxed);
        }
        return;
    }
    if hold().is_err() {
        std::process::exit(1);
    }
    let _exemption = exempt_from_aging();
    loop {
        pause();
    }
}

/// Locks the parent of the run directory, which may not exist yet, so that systemd-tmpfiles leaves
/// it in `/tmp`: see tmpfiles.d(5). A node also runs on a file system without locks.
fn exempt_from_aging() -> Option<fs::File> {
    let run_dir = std::env::args_os().nth(1)?;
    let parent = fs::File::open(Path::new(&run_dir).parent()?).ok()?;
    parent.lock_shared().ok().map(|()| parent)
}

/// Returns once the parent has asked this process to stay.
fn hold() -> io::Result<()> {
    // A shell's pipe would stay open for good.
    luthier_env::forking::release_inherited_files()?;
    setsid()?;
    prctl::set_name(c"luthier-holder")?;
    let mut parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);

    let all = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET;
    report(&mut parent, "unshare", unshare(all))?;

    // The machine's later mounts still arrive, and a container's can reach the node.
    let none = None::<&str>;
    let set = |kind: MsFlags| mount(none, "/", none, kind | MsFlags::MS_REC, none);
    let shared = set(MsFlags::MS_SLAVE).and_then(|()| set(MsFlags::MS_SHARED));
    report(&mut parent, "mount", shared)
}

/// Reports the result of a step, and waits for the parent's byte.
fn report(parent: &mut UnixStream, call: &str, result: nix::Result<()>) -> io::Result<()> {
    let fault = result
        .err()
        .map(|errno| format!("{call}: {}", errno.desc()));
    parent.write_all(format!("{}\n", fault.unwrap_or_default()).as_bytes())?;
    result?;
    parent.read_exact(&mut [0])
}

/// A holder whose namespaces are ready to be entered. Dropping it ends the process.
#[derive(Debug)]
pub(crate) struct Holder {
    process: Child,
    connection: UnixStream,
    is_kept: bool,
}

impl Holder {
    /// Starts a holder with the user's subordinate IDs, or else with one ID. Blocks.
    pub(crate) fn start(run_dir: &Path) -> Result<(Self, IdMap), Error> {
        let mut holder = Self::spawn(run_dir)?;
        let lack = Subordinates::find().and_then(|ids| ids.map(holder.pid()));
        if lack.is_err() {
            if holder.has_maps() {
                holder = Self::spawn(run_dir)?;
            }
            let mapped = ids::map_own(holder.pid());
            mapped.map_err(|error| forbidden::explain(&format!("uid_map: {error}")))?;
        }

        holder.proceed()?;
        holder.await_report()?;
        Ok((holder, IdMap::of_caller(lack.err())))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Lets the process outlive this one.
    pub(crate) fn keep(mut self) -> Result<(), Error> {
        self.proceed()?;
        self.is_kept = true;
        Ok(())
    }

    fn spawn(run_dir: &Path) -> Result<Self, Error> {
        if !HAS_ENTRY_POINT.load(Ordering::Relaxed) {
            return Err(Error::failed(
                "this program runs again to hold the namespaces, so `main` must begin with \
                 `luthier::run_if_asked()`",
            ));
        }

        let started = UnixStream::pair().and_then(|(connection, other_end)| {
            connection.set_read_timeout(Some(STEP_TIMEOUT))?;
            let process = Command::new("/proc/self/exe")
                .arg0(NAME)
                .arg(run_dir)
                .current_dir("/")
                .stdin(OwnedFd::from(other_end))
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?;
            Ok(Self {
                process,
                connection,
                is_kept: false,
            })
        });
        let holder = started.map_err(during(format!("start {NAME}")))?;
        holder.await_report()?;
        Ok(holder)
    }

    /// Returns whether a map has been written, which can be done only once.
    fn has_maps(&self) -> bool {
        !fs::read(format!("/proc/{}/uid_map", self.pid())).is_ok_and(|map| map.is_empty())
    }

    fn proceed(&mut self) -> Result<(), Error> {
        let sent = self.connection.write_all(&[0]);
        sent.map_err(during(format!("write to {NAME}")))
    }

    fn await_report(&self) -> Result<(), Error> {
        let mut line = String::new();
        let read = BufReader::new(&self.connection).read_line(&mut line);
        read.map_err(during(format!("read from {NAME}")))?;
        match line.strip_suffix('\n') {
            Some("") => Ok(()),
            Some(refusal) => Err(forbidden::explain(refusal)),
            // A seccomp filter can kill instead of refusing.
            None => Err(forbidden::explain("the process that creates them has died")),
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = self.connection.shutdown(Shutdown::Both);
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}
