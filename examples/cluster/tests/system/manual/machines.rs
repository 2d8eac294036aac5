//! Machines like those that the manual assumes, each with its own network namespace, host name and
//! working directory, so that commands run with their default flags.

use crate::sandbox::{RARE_GO_GC, Sandbox};
use luthier_lab::{Daemon, Network, manual::Block, require};
use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Shell function: `issue NAME CA` writes `NAME.pem` and `NAME.key`, which are valid for clients
/// and servers at every address. It creates `CA.pem` if that is missing.
pub(super) const ISSUE: &str = r#"
    issue() {
        local new='openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
        [ -e $2.pem ] || $new -subj /CN=$2 -keyout $2.key -out $2.pem
        $new -subj /CN=$1 -keyout $1.key -out $1.pem -CA $2.pem -CAkey $2.key \
            -addext basicConstraints=CA:FALSE \
            -addext subjectAltName=IP:10.0.0.1,IP:10.0.0.2,IP:10.0.0.3,IP:10.0.0.5
    }
"#;

/// The host names and addresses. The last is the switch, which is the others' default gateway and
/// has no route out.
const HOSTS: [(&str, &str); 4] = [
    ("a", "10.0.0.1"),
    ("b", "10.0.0.2"),
    ("c", "10.0.0.3"),
    ("gateway", "10.0.0.5"),
];

/// The machines `a`, `b`, `c` and `gateway`. The test's thread is on `gateway`.
pub(super) struct Machines {
    network: Network,
    sandbox: Sandbox,
}

/// One of [`Machines`]. Its scripts have `$NAME`, `$ADDRESS`, and the kubeconfig in `luthier-data`.
pub(super) struct Machine<'a> {
    machines: &'a Machines,
    index: usize,
}

impl Machines {
    /// Requires root and `programs`.
    pub(super) fn new(programs: &[&str]) -> Self {
        require::program("nft");
        require::programs(programs);
        let etcdctl = require::program("etcdctl-3.5");

        let sandbox = Sandbox::new();
        let bin = sandbox.path().join("bin");
        fs::create_dir(&bin).unwrap();
        symlink(etcdctl, bin.join("etcdctl")).unwrap();
        let network = Network::enter(HOSTS.len() - 1).unwrap();
        let machines = Self { network, sandbox };
        let all = machines.all();
        for machine in &all {
            fs::create_dir(machine.directory()).unwrap();
            machine.sh("ip address flush dev eth0; ip address add $ADDRESS/24 dev eth0");
        }
        for machine in &all[..HOSTS.len() - 1] {
            machine.sh("ip route add default via 10.0.0.5");
        }
        machines
    }

    pub(super) fn all(&self) -> [Machine<'_>; 4] {
        std::array::from_fn(|index| Machine {
            machines: self,
            index,
        })
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let down = "for id in */id; do [ ! -e $id ] || luthier down --data-dir ${id%/id}; done";
        for machine in self.all() {
            let result = luthier_lab::output(&mut machine.command(down));
            if let Err(why) = result {
                eprintln!("{why}");
            }
        }
    }
}

impl Machine<'_> {
    pub(super) fn directory(&self) -> PathBuf {
        self.machines.sandbox.path().join(HOSTS[self.index].0)
    }

    pub(super) fn file(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.directory().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Runs a script and returns its standard output. Panics if it fails or takes three minutes.
    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        let mut command = self.command(r#"exec timeout 180 bash -euo pipefail -c "$0""#);
        luthier_lab::output(command.arg(script).stdin(Stdio::null())).unwrap()
    }

    /// Runs a block's commands and returns their standard output.
    #[track_caller]
    pub(super) fn run(&self, block: &Block) -> String {
        self.sh(&block.text)
    }

    #[track_caller]
    pub(super) fn apply(&self, manifest: &str) {
        self.file("manifest.yaml", manifest);
        self.sh("kubectl apply -f manifest.yaml");
    }

    /// Starts a command that does not end, and waits until its output contains `ready_text`.
    pub(super) fn spawn(&self, command: &str, ready_text: &str) -> Daemon {
        let file = tempfile::Builder::new().tempfile_in(self.directory());
        let (_, log) = file.unwrap().keep().unwrap();
        Daemon::start(self.command(&format!("exec {command}")), &log, ready_text).unwrap()
    }

    /// Runs a block whose last command does not end, and waits until that prints `ready_text`.
    pub(super) fn start(&self, block: &Block, ready_text: &str) -> Daemon {
        let mut lines = block.lines();
        let last = lines.pop().unwrap();
        self.sh(&lines.join("\n"));
        self.spawn(&last, ready_text)
    }

    fn command(&self, script: &str) -> Command {
        let (name, address) = HOSTS[self.index];
        let luthier = Path::new(env!("CARGO_BIN_EXE_luthier"));
        let mut path = vec![
            self.machines.sandbox.path().join("bin"),
            luthier_lab::tools_dir(),
            luthier.parent().unwrap().to_owned(),
        ];
        path.extend(env::split_paths(&env::var_os("PATH").unwrap()));
        path.push("/usr/sbin".into());
        let mut command = self.machines.network.command(self.index);
        command
            .args(["unshare", "--uts", "bash", "-euc"])
            .arg(format!("hostname $NAME; {script}"))
            .current_dir(self.directory())
            .env_clear()
            .envs([("NAME", name), ("ADDRESS", address), RARE_GO_GC])
            .env("PATH", env::join_paths(path).unwrap())
            .env("HOME", self.directory())
            // Many pods of the manual ignore SIGTERM.
            .env("LUTHIER_MAX_GRACE_PERIOD", "0")
            .env("KUBECONFIG", "luthier-data/kubeconfig");
        command
    }
}
