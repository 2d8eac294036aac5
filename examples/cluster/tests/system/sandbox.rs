//! A temporary directory and loopback address in which a test runs daemons and shell scripts.

use luthier_lab::{Daemon, NO_STANDARD_PATHS, require, tools_dir};
use std::{
    cell::Cell,
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU8, Ordering},
};
use tempfile::TempDir;

/// The variables that keep a node from changing the machine.
const HARMLESS_NODE: [(&str, &str); 3] = [
    ("LUTHIER_NETWORK", "none"),
    ("LUTHIER_ROOTLESS", "false"),
    NO_STANDARD_PATHS,
];

/// The variable that keeps kubectl from spending a fifth of its short life collecting garbage.
pub(crate) const RARE_GO_GC: (&str, &str) = ("GOGC", "800");

/// Gives the test's thread a network namespace of its own, so that no cluster can change the
/// machine's network.
fn isolate_once() {
    thread_local!(static ISOLATED: Cell<bool> = const { Cell::new(false) });
    if !ISOLATED.replace(true) {
        luthier_lab::isolate().unwrap();
    }
}

/// Returns the path of another package's program, given relative to the directory of `luthier`.
#[track_caller]
pub(crate) fn built_program(name: &str) -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_luthier")).with_file_name(name);
    assert!(
        program.exists(),
        "this test needs {name}: run `cargo build --workspace --bins --examples`"
    );
    program
}

/// Returns a size from `/proc/PID/status`, such as `VmHWM`.
pub(crate) fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let (_, rest) = status.split_once(&format!("{field}:")).expect(field);
    let kib: u64 = rest.split_whitespace().next().unwrap().parse().unwrap();
    kib * 1024
}

/// A temporary directory and a unique loopback address. Dropping it runs `luthier down` for every
/// data directory inside.
#[derive(Debug)]
pub(crate) struct Sandbox {
    dir: TempDir,
    /// A loopback address unique to this sandbox, so that all sandboxes can use the same ports.
    pub(crate) address: String,
    index: u8,
    /// An external datastore, and the flags that make servers use it.
    datastore: Option<(Daemon, Vec<String>)>,
}

impl Sandbox {
    /// Moves the calling thread into its own network namespace. Requires root, kubectl and helm.
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        require::root();
        require::programs(&["bash", "helm", "ip", "kubectl"]);
        require::free_disk(&env::temp_dir());
        isolate_once();
        let (pid, index) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let address = format!("127.{}.{}.{index}", 1 + pid / 256 % 254, pid % 256);
        let dir = tempfile::Builder::new().prefix("luthier-").tempdir();
        Self {
            dir: dir.unwrap(),
            address,
            index,
            datastore: None,
        }
    }

    /// Makes servers use the external datastore `store`, by passing them `flags`.
    pub(crate) fn with_datastore(mut self, store: Daemon, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|&f| f.to_owned()).collect();
        self.datastore = Some((store, flags));
        self
    }

    /// Returns the `n`th of ten ports reserved for programs that listen on all addresses.
    pub(crate) fn port(&self, n: u16) -> u16 {
        // Under nextest each test is a process, and no two that run at once share a slot.
        let slot = env::var("NEXTEST_TEST_GLOBAL_SLOT").map(|slot| slot.parse().unwrap());
        10_000
            + (slot.unwrap_or(std::process::id()) % 100) as u16 * 200
            + u16::from(self.index) * 10
            + n
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the cluster's data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.path().join("data")
    }

    /// Starts `luthier up` and waits until the node is ready.
    pub(crate) fn up(&self, flags: &[&str]) -> Daemon {
        self.start("up", flags, "The cluster is ready")
    }

    /// Starts a server without an agent and waits until its API is up.
    pub(crate) fn server(&self, flags: &[&str]) -> Daemon {
        self.start(
            "server",
            &[&["--disable-agent"], flags].concat(),
            "the administrator's kubeconfig",
        )
    }

    fn start(&self, command: &str, flags: &[&str], ready_text: &str) -> Daemon {
        let (data, address) = (self.data(), self.address.as_str());
        let common = ["--data-dir", data.to_str().unwrap(), "--node-ip", address];
        let datastore = self.datastore.iter().flat_map(|(_, flags)| flags);
        let datastore: Vec<&str> = datastore.map(String::as_str).collect();
        let bind = ["--bind-address", address];
        let args = [&[command], &common[..], &bind, &datastore, flags].concat();
        self.run(command, &args, ready_text)
    }

    /// Starts `luthier` and waits until its output contains `ready_text`.
    pub(crate) fn run(&self, name: &str, args: &[&str], ready_text: &str) -> Daemon {
        let luthier = Path::new(env!("CARGO_BIN_EXE_luthier"));
        self.run_other(luthier, name, args, ready_text)
    }

    /// Starts `program` and waits until its output contains `ready_text`.
    pub(crate) fn run_other(
        &self,
        program: &Path,
        name: &str,
        args: &[&str],
        ready_text: &str,
    ) -> Daemon {
        let log = self.path().join(format!("{name}.log"));
        let mut command = Command::new(program);
        command.args(args).current_dir(self.path());
        command.envs(HARMLESS_NODE);
        Daemon::start(command, &log, ready_text).unwrap()
    }

    /// Runs a bash script with kubectl, helm and the admin kubeconfig, and returns its standard
    /// output. Panics if it fails.
    pub(crate) fn sh(&self, script: &str) -> String {
        let output = self.shell(script);
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        let err = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            let state =
                self.shell("kubectl get nodes,pods -o wide; kubectl get events | tail -n 40");
            let state = String::from_utf8_lossy(&state.stdout).into_owned();
            panic!("{script}\n{}\n{out}\n{err}\n{state}", output.status);
        }
        out
    }

    /// Runs a script that must fail, and returns its standard error.
    pub(crate) fn fails(&self, script: &str) -> String {
        let output = self.shell(script);
        let out = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success(), "{script}\n{out}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn shell(&self, script: &str) -> Output {
        let program = Path::new(env!("CARGO_BIN_EXE_luthier")).parent().unwrap();
        let mut path = vec![self.path().join("bin"), tools_dir(), program.to_owned()];
        path.extend(env::split_paths(&env::var_os("PATH").unwrap()));
        Command::new("timeout")
            .args(["180", "bash", "-euo", "pipefail", "-c", script])
            .current_dir(self.path())
            .env("PATH", env::join_paths(path).unwrap())
            .env("HOME", self.path())
            .env("KUBECONFIG", self.data().join("kubeconfig"))
            .envs([RARE_GO_GC])
            .env("IP", &self.address)
            .envs(HARMLESS_NODE)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    /// Makes `kubectl` in later scripts run the tool `name`.
    pub(crate) fn use_kubectl(&self, name: &str) {
        let bin = self.path().join("bin");
        fs::create_dir_all(&bin).unwrap();
        let _ = fs::remove_file(bin.join("kubectl"));
        symlink(require::program(name), bin.join("kubectl")).unwrap();
    }

    /// Writes a file for scripts to use.
    pub(crate) fn file(&self, name: &str, text: impl AsRef<[u8]>) {
        let path = self.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.datastore = None; // unlocks its data directory
        for data in fs::read_dir(self.path()).unwrap().flatten() {
            if data.path().join("id").exists() {
                let down = Command::new(env!("CARGO_BIN_EXE_luthier"))
                    .args(["down", "--max-grace-period=0", "--data-dir"])
                    .arg(data.path())
                    .output()
                    .unwrap();
                if !down.status.success() {
                    eprintln!("{}", String::from_utf8_lossy(&down.stderr));
                }
            }
        }
    }
}
