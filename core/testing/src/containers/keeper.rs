//! The process that owns a node's namespaces and files, and removes them when the test is gone.
//!
//! ```text
//! <cache>/images/        the cache of images
//! <cache>/nodes/<id>/    a node's data, log and sockets. Its keeper holds the directory's flock
//! <cache>/run/<id>/      the mount point of its run directory, whose name is that of its cgroups
//! ```
//!
//! Its standard input is a socket to the test. It writes a line when it is ready, one for each
//! byte that asks for a boot, and one at the end. A line is a [`Response`] in JSON. If a
//! keeper is killed too, its node dies, and the next keeper to end removes the files.

use super::{
    agent, at,
    cache::{is_at, open, own_names},
    options::remedy,
    protocol::{AGENT_SOCKET, LOG_FILE, NodeDir, RemoteError, Response},
};
use luthier_env::{Env, error_chain, lock};
use luthier_rootless::Namespaces;
use luthier_runtime::{ProcessOptions, ProcessRuntime};
use nix::{
    sched::{CloneFlags, unshare},
    sys::{
        prctl,
        signal::{Signal, kill},
        wait::waitpid,
    },
    unistd::{ForkResult, Pid, dup2_stderr, dup2_stdin, setsid},
};
use std::{
    env::ArgsOs,
    ffi::OsString,
    fs::{self, File},
    io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read, Write},
    net::Shutdown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::DirBuilderExt,
            net::{UnixListener, UnixStream},
            process::CommandExt,
        },
    },
    path::PathBuf,
    process::{Child, Command, Stdio, exit},
    sync::Mutex,
};

/// The keeper's `argv[0]`. Its arguments are the cache directory and the node's ID.
pub(super) const NAME: &str = "luthier-test-node";
/// The longest path of a cache directory for which the runtime accepts `run/<id>`.
const MAX_CACHE_PATH_BYTES: usize = 70;
pub(super) const ID_BYTES: usize = 6;

/// The directories of one node.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) cache: PathBuf,
    pub(super) id: OsString,
}

impl Layout {
    pub(super) fn images(&self) -> PathBuf {
        self.cache.join("images")
    }

    pub(super) fn node(&self) -> PathBuf {
        self.nodes().join(&self.id)
    }

    pub(super) fn run(&self) -> PathBuf {
        self.cache.join("run").join(&self.id)
    }

    fn nodes(&self) -> PathBuf {
        self.cache.join("nodes")
    }
}

/// The test's handle to a keeper. All methods block.
#[derive(Debug)]
pub(super) struct Keeper(Mutex<Option<(Child, UnixStream)>>);

impl Keeper {
    /// Starts a keeper, and returns once it has its namespaces and directories.
    pub(super) fn start(layout: &Layout) -> io::Result<Self> {
        if layout.cache.as_os_str().len() > MAX_CACHE_PATH_BYTES {
            let why = format!("longer than {MAX_CACHE_PATH_BYTES} bytes; {}", remedy());
            return Err(at(&layout.cache, &io::Error::other(why)));
        }

        let (socket, other_end) = UnixStream::pair()?;
        let process = Command::new("/proc/self/exe")
            .arg0(NAME)
            .arg(&layout.cache)
            .arg(&layout.id)
            .stdin(OwnedFd::from(other_end))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let ready = read_outcome(&socket);
        let keeper = Self(Mutex::new(Some((process, socket))));
        ready.map(|()| keeper)
    }

    /// Kills the node if it runs, and starts an agent that listens on [`AGENT_SOCKET`].
    ///
    /// `is_wanted` is asked when no other boot is in progress, so that one which the test has given
    /// up cannot kill its successor.
    pub(super) fn boot(&self, is_wanted: impl FnOnce() -> bool) -> io::Result<()> {
        let mut keeper = lock(&self.0);
        let Some((_, socket)) = keeper.as_mut().filter(|_| is_wanted()) else {
            return Err(io::Error::other("the node was killed"));
        };
        socket.write_all(&[0])?;
        read_outcome(socket)
    }

    /// Returns once nothing of the node remains.
    pub(super) fn stop(&self) {
        // Locked throughout, so that a second caller waits too.
        let mut keeper = lock(&self.0);
        let Some((mut process, socket)) = keeper.take() else {
            return;
        };
        let removed = socket.shutdown(Shutdown::Write);
        let removed = removed.and_then(|()| read_outcome(&socket));
        if let Err(error) = removed.and(process.wait().map(drop)) {
            tracing::warn!(target: "luthier::testing", "cannot remove the node: {error}");
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.stop();
    }
}

fn read_outcome(keeper: &UnixStream) -> io::Result<()> {
    // Unbuffered, because the last line follows a failed start at once.
    let mut line = String::new();
    if BufReader::with_capacity(1, keeper).read_line(&mut line)? == 0 {
        return Err(io::Error::other(format!("the process {NAME} has ended")));
    }
    serde_json::from_str::<Response>(&line)?.map_err(io::Error::other)
}

fn write_outcome(mut test: &UnixStream, outcome: io::Result<()>) {
    let line = serde_json::json!(outcome.map_err(RemoteError::new));
    // If the test is gone, the next read shows it.
    drop(writeln!(test, "{line}"));
}

/// Runs the keeper. The process must have one thread.
pub(super) fn run(mut args: ArgsOs) -> ! {
    let (Some(cache), Some(id), Ok(test)) = (args.next(), args.next(), detach()) else {
        exit(1);
    };
    let layout = Layout {
        cache: cache.into(),
        id,
    };

    let removed = match create_directories(&layout) {
        Ok(dir) => {
            match enter(&layout) {
                Ok(()) => serve(&test, &layout, &dir),
                Err(error) => write_outcome(&test, Err(error)),
            }
            remove_all(&layout)
        }
        Err(error) => {
            let why = format!("{}; {}", at(&layout.cache, &error), remedy());
            write_outcome(&test, Err(io::Error::other(why)));
            Ok(())
        }
    };
    write_outcome(&test, removed);
    exit(0)
}

/// Leaves the test's process group, which Ctrl-C and test runners kill, and returns its socket.
fn detach() -> io::Result<UnixStream> {
    setsid()?;
    prctl::set_name(c"luthier-keeper")?;
    let test = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    dup2_stdin(File::open("/dev/null")?)?;
    Ok(test)
}

fn create_directories(layout: &Layout) -> io::Result<NodeDir> {
    let mut private = fs::DirBuilder::new();
    private.recursive(true).mode(0o700);
    private.create(layout.images())?;

    // Until it is locked, another keeper may take it for a leftover.
    let path = layout.node();
    let file = loop {
        private.create(&path)?;
        if let Some(file) = open(&path)? {
            file.lock()?;
            if is_at(&file, &path)? {
                break file;
            }
        }
    };
    private.create(layout.run())?;
    Ok(NodeDir { path, file })
}

fn enter(layout: &Layout) -> io::Result<()> {
    let mut options = File::options();
    let log = options.create(true).append(true);
    dup2_stderr(log.open(layout.node().join(LOG_FILE))?)?;

    let created = Namespaces::create(&layout.run());
    created.map_err(|error| io::Error::other(error_chain(&error)))?;
    Ok(())
}

/// Boots the node at each request, and kills it once the test has closed the socket.
fn serve(mut test: &UnixStream, layout: &Layout, dir: &NodeDir) {
    write_outcome(test, Ok(()));
    let mut running = None;
    while test.read_exact(&mut [0]).is_ok() {
        drop(running.take());
        let booted = Boot::start(layout, dir).map(|boot| running = Some(boot));
        write_outcome(test, booted);
    }
}

/// One run of the node. Dropping it waits until all its processes are gone.
struct Boot {
    /// The agent's parent. A process can create only one PID namespace, so the keeper cannot be it.
    parent: Pid,
    /// The pipe whose closing makes the parent kill the agent, even if the keeper is killed.
    power: Option<PipeWriter>,
}

impl Boot {
    fn start(layout: &Layout, dir: &NodeDir) -> io::Result<Self> {
        let listener = dir.listen(AGENT_SOCKET)?;
        let (switch, power) = io::pipe()?;
        let Some(parent) = fork()? else {
            drop(power);
            exit_with(run_agent_until(switch, listener, layout));
        };
        Ok(Self {
            parent,
            power: Some(power),
        })
    }
}

impl Drop for Boot {
    fn drop(&mut self) {
        drop(self.power.take());
        // It fails only if the process has been reaped already.
        let _ = waitpid(self.parent, None);
    }
}

fn run_agent_until(
    mut switch: PipeReader,
    listener: UnixListener,
    layout: &Layout,
) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWPID)
        .map_err(|errno| io::Error::other(format!("cannot create a PID namespace: {errno}")))?;
    let Some(agent) = fork()? else {
        exit_with(agent::run(listener, layout));
    };
    drop(listener);

    switch.read_to_end(&mut Vec::new())?;
    kill(agent, Signal::SIGKILL)?;
    // The first process of a PID namespace ends last (pid_namespaces(7)).
    waitpid(agent, None)?;
    Ok(())
}

/// Forks, and returns the child's PID in the parent.
fn fork() -> io::Result<Option<Pid>> {
    luthier_env::forking::require_one_thread()?;
    // SAFETY: there is one thread, so no lock is held by one that the child does not have.
    #[expect(unsafe_code, reason = "the agent needs the keeper's `Namespaces`")]
    let forked = unsafe { nix::unistd::fork() };
    Ok(match forked? {
        ForkResult::Parent { child } => Some(child),
        ForkResult::Child => None,
    })
}

fn exit_with(outcome: io::Result<()>) -> ! {
    if let Err(error) = &outcome {
        eprintln!("{error}");
    }
    exit(outcome.is_err().into())
}

/// Removes the keeper's own node, and those whose keepers were killed.
fn remove_all(own: &Layout) -> io::Result<()> {
    remove_run_dir(own)?;
    luthier_fstree::remove(own.node())?;

    for id in own_names(&own.nodes(), ID_BYTES)? {
        let other = Layout {
            cache: own.cache.clone(),
            id,
        };
        let Some(dir) = open(&other.node())? else {
            continue;
        };
        if dir.try_lock().is_ok() && is_at(&dir, &other.node())? {
            remove_run_dir(&other)?;
            luthier_fstree::remove(other.node())?;
        }
    }
    Ok(())
}

/// Removes the run directory of a node whose processes are gone, and its cgroups.
fn remove_run_dir(layout: &Layout) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let options = ProcessOptions::new(layout.run());
    let purged = runtime.block_on(async { ProcessRuntime::purge(&Env::real(), &options).await });
    purged.map_err(|error| io::Error::other(error_chain(&error)))?;
    luthier_fstree::remove(layout.run())
}
