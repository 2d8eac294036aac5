//! Single network namespaces, for tests that lay out their own links. Every function needs root,
//! and panics if it fails.

use crate::{Outcome, machine::path_of, output};
use nix::sched::{CloneFlags, setns, unshare};
use std::{
    fs::{self, File},
    io::Write,
    process::{Command, Stdio},
};

/// An open network namespace. It is destroyed with its last thread and file descriptor.
#[derive(Debug)]
pub struct Namespace(File);

impl Namespace {
    /// Creates a namespace whose loopback is down, and runs the script `setup` in it.
    pub fn create(setup: &str) -> Self {
        on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("network namespaces need root");
            if !setup.is_empty() {
                sh(setup);
            }
            Self::current()
        })
    }

    /// Creates a namespace whose loopback is up, and whose IPv6 addresses are usable at once.
    pub fn create_host() -> Self {
        Self::create("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad; ip link set lo up")
    }

    /// Opens the namespace of the calling thread.
    pub fn current() -> Self {
        Self(File::open("/proc/thread-self/ns/net").expect("/proc should be mounted"))
    }

    /// Returns the path at which other processes can open the namespace.
    pub fn path(&self) -> String {
        path_of(&self.0)
    }

    /// Moves the calling thread into the namespace, with all that it starts afterwards.
    pub fn join(&self) {
        setns(&self.0, CloneFlags::CLONE_NEWNET).expect("network namespaces need root");
    }

    /// Runs `work` on a new thread in the namespace. Sockets that it opens stay there.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_thread(|| {
            self.join();
            work()
        })
    }

    /// As [`enter`](Self::enter), on the calling thread, which then returns to `home`.
    pub fn visit<T>(&self, home: &Self, work: impl FnOnce() -> T) -> T {
        self.join();
        let result = work();
        home.join();
        result
    }
}

/// Runs a script in the namespace of the calling thread, and returns its output.
pub fn sh(script: &str) -> String {
    try_sh(script).unwrap_or_else(|error| panic!("{error}"))
}

/// As [`sh`], without the panic.
///
/// # Errors
/// Fails at the first command of the script that fails.
pub fn try_sh(script: &str) -> Outcome<String> {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
    output(Command::new("sh").args(["-ec", &script]))
}

/// Runs commands of `ip`, one to a line, in the namespace of the calling thread.
pub fn run_ip(commands: &str) {
    let mut batch = Command::new("ip");
    batch.args(["-batch", "-"]).stdin(Stdio::piped());
    let mut child = batch.spawn().expect("ip should be installed");

    let mut input = child.stdin.take().expect("the input is a pipe");
    let written = writeln!(input, "{commands}");
    drop(input);

    let succeeded = child.wait().is_ok_and(|status| status.success());
    assert!(written.is_ok() && succeeded, "{commands}");
}

/// Sets a value below `/proc/sys/net` in the namespace of the calling thread.
pub fn sysctl(name: &str, value: &str) {
    let written = fs::write(format!("/proc/sys/net/{name}"), value);
    written.unwrap_or_else(|error| panic!("{name}: {error}"));
}

fn on_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let joined = std::thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
