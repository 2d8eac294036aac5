//! The `containerd` program, with all its files in one directory.

use crate::{
    Daemon, Image, Outcome, find_program,
    machine::{Machine, unmount_below},
    output,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use std::{
    env,
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

const PROGRAMS: [&str; 5] = [
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "runc",
    "busybox",
];
const PAUSE_IMAGE: &str = "lab.test/pause:1";
const REFERENCE_PLUGINS: &str = "/usr/lib/cni";

/// A containerd with the handlers `runc` and `second`, and empty CNI directories. Dropping it
/// kills the daemon, its shims and its containers, and removes their mounts.
///
/// It is in the kubelet's mount namespace, because it must see the volumes that the kubelet mounts.
#[derive(Debug)]
pub struct Containerd {
    directory: PathBuf,
    machine: Machine,
    daemon: Option<Daemon>,
}

impl Containerd {
    /// Returns the reason, if any, why containerd cannot run here.
    pub fn missing() -> Option<String> {
        if !crate::is_root() {
            return Some("containerd needs root".to_owned());
        }
        let missing = PROGRAMS.iter().find(|name| find_program(name).is_none());
        missing.map(|name| format!("{name} is not installed"))
    }

    /// Starts containerd in the network namespace at `namespace`, such as [`crate::Network::path`].
    /// It pulls every image from `mirror`, and is killed when the calling thread ends.
    ///
    /// # Errors
    /// Fails if a program is missing, or `directory` is too long for the path of a socket.
    pub fn start(
        directory: &Path,
        namespace: impl AsRef<Path>,
        mirror: SocketAddr,
    ) -> Outcome<Self> {
        Self::launch(directory, Machine::on(File::open(namespace)?), mirror)
    }

    pub(crate) fn launch(directory: &Path, machine: Machine, mirror: SocketAddr) -> Outcome<Self> {
        for name in ["cni/bin", "cni/net.d", "hosts/_default"] {
            fs::create_dir_all(directory.join(name))?;
        }
        let hosts = format!("server = \"http://{mirror}\"\n[host]\n");
        fs::write(directory.join("hosts/_default/hosts.toml"), hosts)?;
        fs::write(directory.join("config.toml"), config(directory))?;
        let mut containerd = Self {
            directory: directory.to_owned(),
            machine,
            daemon: None,
        };
        containerd.restart()?;
        let pause = Image::busybox()?.with_command(&["sleep", "2000000000"]);
        containerd.import(&pause.archive(PAUSE_IMAGE)?)?;
        Ok(containerd)
    }

    /// Kills the daemon if it runs, and starts it again. Containers keep running.
    ///
    /// # Errors
    /// Fails if the daemon exits while starting.
    pub fn restart(&mut self) -> Outcome {
        self.kill();
        let programs = PROGRAMS.iter().filter_map(|name| find_program(name));
        let directories = programs.filter_map(|path| Some(path.parent()?.to_owned()));
        let system = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from);
        let path = env::join_paths(directories.chain(system))?;
        let mut command = self.machine.command();
        command.env_clear().env("PATH", path);
        command.arg(program("containerd")?).arg("--config");
        command.arg(self.directory.join("config.toml"));
        let log = self.directory.join("log");
        // The CRI plugin prints this once it has recovered its state.
        self.daemon = Some(Daemon::start(command, &log, "Start streaming server")?);
        // The socket may open later than that, and ctr waits for it.
        self.ctr(&["version"]).map(drop)
    }

    /// Stops the daemon with SIGTERM, and waits until it has exited.
    pub fn stop(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            daemon.signal("TERM");
            daemon.wait();
        }
    }

    /// Kills the daemon with SIGKILL.
    pub fn kill(&mut self) {
        self.daemon = None;
    }

    /// Sends a signal, named without `SIG`, to the daemon if it runs.
    pub fn signal(&self, name: &str) {
        self.daemon.iter().for_each(|daemon| daemon.signal(name));
    }

    /// Returns the daemon's process id, if it runs.
    pub fn pid(&self) -> Option<u32> {
        self.daemon.as_ref().map(Daemon::id)
    }

    /// Returns the process ids of this daemon's shims.
    pub fn shims(&self) -> Vec<u32> {
        let argument = format!("\0-address\0{}\0", self.socket().display());
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let shims = processes.filter(|entry| {
            fs::read_to_string(entry.path().join("cmdline")).is_ok_and(|c| c.contains(&argument))
        });
        let pids = shims.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.collect()
    }

    /// Returns the path of the daemon's socket.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("sock")
    }

    /// Returns the socket as a `unix://` address.
    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Returns the flags that make a node use this daemon.
    pub fn flags(&self) -> Vec<String> {
        vec![format!("--container-runtime-endpoint={}", self.endpoint())]
    }

    /// Returns the directory whose `bin` and `net.d` hold the CNI plugins and their configuration.
    pub fn cni_dir(&self) -> PathBuf {
        self.directory.join("cni")
    }

    /// Attaches pods with the reference plugins `ptp` and `host-local`, from the IPv4 `subnet`.
    ///
    /// # Errors
    /// Fails if the plugins are not installed.
    pub fn use_reference_plugins(&self, subnet: &str) -> Outcome {
        let cni = self.cni_dir();
        for name in ["loopback", "ptp", "host-local"] {
            let plugin = Path::new(REFERENCE_PLUGINS).join(name);
            fs::metadata(&plugin).map_err(|e| format!("{}: {e}", plugin.display()))?;
            symlink(plugin, cni.join("bin").join(name))?;
        }
        let ipam = json!({
            "type": "host-local",
            "subnet": subnet,
            "routes": [{ "dst": "0.0.0.0/0" }],
            "dataDir": cni.join("leases"),
        });
        let plugins = [json!({ "type": "ptp", "ipam": ipam })];
        let list = json!({ "cniVersion": "1.0.0", "name": "lab", "plugins": plugins });
        Ok(fs::write(
            cni.join("net.d/10-lab.conflist"),
            list.to_string(),
        )?)
    }

    /// Imports the images of an archive.
    ///
    /// # Errors
    /// Fails if `ctr` does.
    pub fn import(&self, archive: &[u8]) -> Outcome {
        let file = self.directory.join("import.tar");
        fs::write(&file, archive)?;
        self.ctr(&["images", "import", &file.to_string_lossy()])?;
        Ok(fs::remove_file(file)?)
    }

    /// Runs `ctr` in the containerd namespace of CRI, and returns its output.
    ///
    /// # Errors
    /// Fails if `ctr` does.
    pub fn ctr(&self, args: &[&str]) -> Outcome<String> {
        let mut ctr = Command::new(program("ctr")?);
        ctr.arg("--address").arg(self.socket());
        output(ctr.args(["--namespace", "k8s.io"]).args(args))
    }

    fn remove_containers(&self) -> Outcome {
        let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
        let (root, mut result) = (self.directory.join("runc/k8s.io"), Ok(()));
        for container in entries(&root) {
            let mut runc = Command::new(program("runc")?);
            runc.arg("--root").arg(&root).args(["delete", "--force"]);
            result = result.and(output(runc.arg(container.file_name())).map(drop));
        }
        for shim in self.shims() {
            // It may have exited with its containers.
            let _ = kill(Pid::from_raw(shim.cast_signed()), Signal::SIGKILL);
        }
        let bundles = "state/io.containerd.runtime.v2.task/k8s.io";
        for bundle in entries(&self.directory.join(bundles)) {
            // The socket is in /run, and the containers of a pod share it.
            let address = fs::read_to_string(bundle.path().join("address")).unwrap_or_default();
            let _ = fs::remove_file(address.trim_start_matches("unix://"));
        }
        unmount_below(&self.directory)?;
        result
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        self.kill();
        if let Err(why) = self.remove_containers() {
            eprintln!("{why}");
        }
    }
}

fn program(name: &str) -> Outcome<PathBuf> {
    find_program(name).ok_or_else(|| format!("{name} is not installed").into())
}

fn config(directory: &Path) -> String {
    let directory = directory.display();
    let cri = r#"plugins."io.containerd.grpc.v1.cri""#;
    let handlers = ["runc", "second"].map(|name| {
        format!(
            r#"[{cri}.containerd.runtimes.{name}]
            runtime_type = "io.containerd.runc.v2"
            options = {{ Root = "{directory}/runc", SystemdCgroup = false }}
            "#
        )
    });
    // Without CAP_SYS_RESOURCE, runc fails on a negative oom_score_adj.
    format!(
        r#"version = 2
        root = "{directory}/root"
        state = "{directory}/state"
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        [grpc]
        address = "{directory}/sock"
        [{cri}]
        sandbox_image = "{PAUSE_IMAGE}"
        restrict_oom_score_adj = true
        disable_apparmor = true
        netns_mounts_under_state_dir = true
        [{cri}.cni]
        bin_dir = "{directory}/cni/bin"
        conf_dir = "{directory}/cni/net.d"
        [{cri}.registry]
        config_path = "{directory}/hosts"
        {}"#,
        handlers.concat()
    )
}
