//! The machine of one sequence, with a network and mounts of its own, and the programs on it.

use super::plan::{Account, Dir};
use crate::{
    sandbox::{RARE_GO_GC, Sandbox},
    wait::eventually,
};
use luthier_lab::{Cluster, Image, Network, Topology, User, output, require};
use nix::{
    sched::{CloneFlags, setns, unshare},
    sys::{
        signal::{Signal, kill},
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use std::{
    cell::Cell,
    env,
    fs::{self, File},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
};

/// The path at which the lab shows the binary to both accounts.
const LUTHIER: &str = "/var/lib/bin/luthier";
const SERVER_FLAGS: [&str; 8] = [
    "--node-name=node-0",
    "--https-listen-port=0",
    "--kubelet-port=0",
    "--standard-paths=false",
    "--runtime=oci",
    "--disable-default-registry-endpoint",
    "--private-registry=/var/lib/lab/registries.yaml",
    "--resolv-conf=/var/lib/lab/resolv.conf",
];

pub(super) struct Host<'a> {
    pub(super) account: Account,
    lab: &'a Cluster,
    /// The directory of all files. No other host has this path, since all share `/proc`.
    base: PathBuf,
    serial: Cell<u32>,
}

impl Host<'_> {
    /// Runs `work` on a thread that sees the files of a new host. Returns false if it panics.
    pub(super) fn run(account: Account, work: impl FnOnce(&Host) + Send) -> bool {
        require::programs(&["busybox", "docker-registry", "newuidmap", "nft", "openssl"]);
        let binary = env::var_os("LUTHIER_TEST_BINARY");
        let binary = binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_luthier").into());

        let sandbox = Sandbox::new();
        let network = Network::enter_with(1, Topology::Link).unwrap();
        let mut lab = Cluster::on(network, Path::new(&binary), sandbox.path()).unwrap();
        lab.run_without_root().unwrap();
        let image = Image::busybox()
            .unwrap()
            .archive("docker.io/library/busybox:1");
        lab.registry.push(&image.unwrap()).unwrap();

        let base = Path::new(User::HOME).with_file_name(sandbox.path().file_name().unwrap());
        let inside = || {
            let mounts = File::open(lab.network.mounts_path(0).unwrap()).unwrap();
            unshare(CloneFlags::CLONE_FS).unwrap();
            setns(mounts, CloneFlags::CLONE_NEWNS).unwrap();

            let host = Host {
                account,
                lab: &lab,
                base,
                serial: Cell::new(0),
            };
            host.create_dirs(&host.base);
            work(&host);
        };
        thread::scope(|scope| scope.spawn(inside).join().is_ok())
    }

    pub(super) fn dir(&self, dir: Dir) -> PathBuf {
        self.base.join(format!("dir-{dir}"))
    }

    pub(super) fn new_name(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.serial.replace(self.serial.get() + 1))
    }

    /// Returns an unused path outside both data directories.
    pub(super) fn new_path(&self, prefix: &str) -> PathBuf {
        self.base.join(self.new_name(prefix))
    }

    /// Creates the missing directories of a path for the account.
    pub(super) fn create_dirs(&self, path: &Path) {
        if !path.exists() {
            self.create_dirs(path.parent().unwrap());
            fs::create_dir(path).unwrap();
            self.give_to_account(path, 0o755);
        }
    }

    pub(super) fn give_to_account(&self, path: &Path, mode: u32) {
        let id = (self.account == Account::User).then_some(User::ID);
        chown(path, id, id).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    /// Runs a script as root, with `paths` as its arguments.
    #[track_caller]
    pub(super) fn sudo(&self, script: &str, paths: &[&Path]) {
        output(
            Command::new("sh")
                .args(["-euc", script, "sh"])
                .args(paths)
                .current_dir(&self.base),
        )
        .unwrap();
    }

    /// Runs `luthier` on a directory. The error is what it has printed to standard error.
    pub(super) fn luthier(&self, dir: Dir, args: &[&str]) -> Result<(), String> {
        let mut command = self.command();
        command.args(["timeout", "120", LUTHIER]).args(args);
        let ended = command
            .arg("--data-dir")
            .arg(self.dir(dir))
            .output()
            .unwrap();
        if ended.status.success() {
            return Ok(());
        }
        Err(format!(
            "{}: {}",
            ended.status,
            String::from_utf8_lossy(&ended.stderr)
        ))
    }

    /// Starts a server and waits for its node. The error is the output of one that has exited.
    pub(super) fn start(&self, dir: Dir) -> Result<Server, String> {
        let mut command = self.command();
        command.args([LUTHIER, "server"]).args(SERVER_FLAGS);
        command.arg(format!("--bind-address={}", Network::address(0)));
        command.arg(format!("--node-ip={}", Network::address(0)));
        command.arg("--data-dir").arg(self.dir(dir));
        command.arg(match self.account {
            // A cluster and its copy would need the same routes.
            Account::Root => "--network=none",
            Account::User => "--rootless=true",
        });

        let log = self.new_path(&format!("log-of-dir-{dir}"));
        let file = File::create(&log).unwrap();
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file);
        let mut server = Server {
            child: command.spawn().unwrap(),
            log,
        };

        eventually("the server is ready or has exited", || {
            let is_decided = server.has_exited() || server.log().contains("node-0 is ready");
            is_decided.then_some(()).ok_or("it is starting")
        });
        if server.has_exited() {
            Err(server.log())
        } else {
            Ok(server)
        }
    }

    pub(super) fn kubectl(&self, dir: Dir, args: &[&str]) {
        output(&mut self.kubectl_command(dir, args)).unwrap();
    }

    pub(super) fn print_events(&self, dir: Dir) {
        let args = ["get", "pods,events", "--request-timeout=10s"];
        let listed = output(&mut self.kubectl_command(dir, &args));
        eprintln!("dir-{dir}:\n{}", listed.unwrap_or_else(|e| e.to_string()));
    }

    fn kubectl_command(&self, dir: Dir, args: &[&str]) -> Command {
        let mut command = Command::new(require::program("kubectl"));
        command
            .args(args)
            .env_clear()
            .envs([RARE_GO_GC])
            .env("HOME", &self.base)
            .env("KUBECONFIG", self.dir(dir).join("kubeconfig"));
        command
    }

    pub(super) fn create_objects(&self, dir: Dir, manifest: &str) {
        let file = self.new_path("manifest");
        fs::write(&file, manifest).unwrap();
        self.kubectl(
            dir,
            &["create", "--validate=false", "-f", file.to_str().unwrap()],
        );
    }

    fn command(&self) -> Command {
        match self.account {
            Account::Root => self.lab.network.command(0),
            Account::User => self.lab.user_command(),
        }
    }
}

/// A server process. Dropping it sends SIGKILL, and a panic prints its log.
///
/// The start of a `Daemon` has no time limit, so one seed could block all that follow it.
#[derive(Debug)]
pub(super) struct Server {
    child: Child,
    log: PathBuf,
}

impl Server {
    pub(super) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Suspends the process during `work`, which then sees its files as a disk's snapshot has them.
    pub(super) fn while_suspended(&self, work: impl FnOnce()) {
        let pid = Pid::from_raw(self.child.id().cast_signed());
        kill(pid, Signal::SIGSTOP).unwrap();
        waitid(
            Id::Pid(pid),
            WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT,
        )
        .unwrap();
        work();
        kill(pid, Signal::SIGCONT).unwrap();
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_else(|e| e.to_string())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("{}:\n{}", self.log.display(), self.log());
        }
    }
}
