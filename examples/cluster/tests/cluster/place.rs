//! Clusters in folders of their own, and what is typed at them.

use luthier_lab::Daemon;
use std::{
    cell::Cell,
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU8, Ordering},
};
use tempfile::TempDir;

/// As root, gives the test's thread a network namespace of its own, so that no cluster can change
/// the machine's network.
fn isolate_once() {
    thread_local!(static ISOLATED: Cell<bool> = const { Cell::new(false) });
    if nix::unistd::geteuid().is_root() && !ISOLATED.replace(true) {
        luthier_lab::isolate().unwrap();
    }
}

/// A folder, an address of loopback's own, and the programs that use them.
#[derive(Debug)]
pub(crate) struct Place {
    dir: TempDir,
    /// Other places have others, so that all may use the same ports
    pub(crate) address: String,
    own: u8,
    /// Where masters keep their state, if not in their own folder: what serves it, and how they are told.
    datastore: Option<(Daemon, Vec<String>)>,
}

impl Place {
    /// `None` without kubectl and helm, which is told.
    pub(crate) fn new() -> Option<Self> {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let tools = env::var_os("LUTHIER_TOOLS").map(PathBuf::from);
        if !tools.is_some_and(|t| t.join("kubectl").exists() && t.join("helm").exists()) {
            eprintln!("SKIPPED a test of whole clusters: no kubectl and helm in $LUTHIER_TOOLS");
            return None;
        }
        isolate_once();
        let (pid, own) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let address = format!("127.{}.{}.{own}", 1 + pid / 256 % 254, pid % 256);
        let dir = tempfile::Builder::new().prefix("luthier-").tempdir();
        Some(Self {
            dir: dir.unwrap(),
            address,
            own,
            datastore: None,
        })
    }

    /// Has masters keep their state in what `store` serves, which `flags` tell them.
    pub(crate) fn over(mut self, store: Daemon, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|&f| f.to_owned()).collect();
        self.datastore = Some((store, flags));
        self
    }

    /// The `n`th port, of ten, for a program that listens on all addresses.
    pub(crate) fn port(&self, n: u16) -> u16 {
        // Under nextest each test is a process, and no two that run at once share a slot.
        let slot = env::var("NEXTEST_TEST_GLOBAL_SLOT").map(|slot| slot.parse().unwrap());
        10_000
            + (slot.unwrap_or(std::process::id()) % 100) as u16 * 200
            + u16::from(self.own) * 10
            + n
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The folder of the cluster.
    pub(crate) fn data(&self) -> PathBuf {
        self.path().join("data")
    }

    /// `luthier up` until the node is ready.
    pub(crate) fn up(&self, more: &[&str]) -> Daemon {
        self.start("up", more, "The cluster is ready")
    }

    /// A master without a worker, until its API answers.
    pub(crate) fn master(&self, more: &[&str]) -> Daemon {
        self.start(
            "server",
            &[&["--disable-agent"], more].concat(),
            "an administrator's way in",
        )
    }

    fn start(&self, command: &str, more: &[&str], sign: &str) -> Daemon {
        let (data, address) = (self.data(), self.address.as_str());
        let own = ["--data-dir", data.to_str().unwrap(), "--node-ip", address];
        let datastore = self.datastore.iter().flat_map(|(_, flags)| flags);
        let datastore: Vec<&str> = datastore.map(String::as_str).collect();
        let bind = ["--bind-address", address];
        let args = [&[command], &own[..], &bind, &datastore, more].concat();
        self.run(command, &args, sign)
    }

    /// Starts the program, and waits until it has said `sign`.
    pub(crate) fn run(&self, name: &str, args: &[&str], sign: &str) -> Daemon {
        let luthier = Path::new(env!("CARGO_BIN_EXE_luthier"));
        self.run_other(luthier, name, args, sign)
    }

    /// The same with another program.
    pub(crate) fn run_other(
        &self,
        program: &Path,
        name: &str,
        args: &[&str],
        sign: &str,
    ) -> Daemon {
        let log = self.path().join(format!("{name}.log"));
        let mut command = Command::new(program);
        command.args(args).current_dir(self.path());
        command.env("LUTHIER_NETWORK", "none");
        Daemon::start(command, &log, sign).unwrap()
    }

    /// What a shell prints that has kubectl, helm and the way into the cluster. It must end well.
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

    /// The same for what must fail: what it complains of.
    pub(crate) fn fails(&self, script: &str) -> String {
        let output = self.shell(script);
        let out = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success(), "{script}\n{out}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn shell(&self, script: &str) -> Output {
        let tools = PathBuf::from(env::var_os("LUTHIER_TOOLS").unwrap());
        let program = Path::new(env!("CARGO_BIN_EXE_luthier")).parent().unwrap();
        let mut path = vec![self.path().join("bin"), tools, program.to_owned()];
        path.extend(env::split_paths(&env::var_os("PATH").unwrap()));
        Command::new("timeout")
            .args(["180", "bash", "-euo", "pipefail", "-c", script])
            .current_dir(self.path())
            .env("PATH", env::join_paths(path).unwrap())
            .env("HOME", self.path())
            .env("KUBECONFIG", self.data().join("kubeconfig"))
            .env("IP", &self.address)
            .env("LUTHIER_NETWORK", "none")
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    /// `kubectl` means this one of the tools from now on.
    pub(crate) fn use_kubectl(&self, name: &str) {
        let tools = PathBuf::from(env::var_os("LUTHIER_TOOLS").unwrap());
        let bin = self.path().join("bin");
        fs::create_dir_all(&bin).unwrap();
        let _ = fs::remove_file(bin.join("kubectl"));
        symlink(tools.join(name), bin.join("kubectl")).unwrap();
    }

    /// Writes a file for scripts to use.
    pub(crate) fn file(&self, name: &str, text: impl AsRef<[u8]>) {
        let path = self.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.datastore = None; // its folder is free then
        for data in fs::read_dir(self.path()).unwrap().flatten() {
            if data.path().join("id").exists() {
                let down = Command::new(env!("CARGO_BIN_EXE_luthier"))
                    .args(["down", "--data-dir"])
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
