//! The `dockerd` program and a containerd for it, with their files in one directory.

use crate::{
    Daemon, Image, Outcome, find_program,
    machine::{Machine, unmount_below},
    output,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::Read,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

/// The name of the pause image that every [`Dockerd`] has.
pub const PAUSE_IMAGE: &str = "lab.test/pause:1";

const PROGRAMS: [&str; 7] = [
    "dockerd",
    "docker",
    "containerd",
    "containerd-shim-runc-v2",
    "runc",
    "iptables",
    "busybox",
];
/// Docker has mirrors only for Docker Hub. It reaches these through the mirror as an HTTP proxy.
const PROXIED_REGISTRIES: [&str; 6] = [
    "registry.k8s.io",
    "gcr.io",
    "ghcr.io",
    "quay.io",
    "lab.test",
    "r.test",
];

/// A Docker Engine with the runtimes `runc` and `second`, and by default without a bridge. Dropping
/// it kills the daemon, its shims and its containers, and removes their mounts.
///
/// It is in the kubelet's mount namespace, because it must see the volumes that the kubelet mounts.
/// As on any machine, it sets the `FORWARD` policy of its network namespace to `DROP`.
#[derive(Debug)]
pub struct Dockerd {
    directory: PathBuf,
    machine: Machine,
    mirror: SocketAddr,
    live_restore: bool,
    has_bridge: bool,
    daemon: Option<Daemon>,
    containerd: Option<Daemon>,
}

impl Dockerd {
    /// Returns the reason, if any, why dockerd cannot run here.
    pub fn missing() -> Option<String> {
        if !crate::is_root() {
            return Some("dockerd needs root".to_owned());
        }
        let missing = PROGRAMS.iter().find(|name| find_program(name).is_none());
        missing.map(|name| format!("{name} is not installed"))
    }

    /// Starts dockerd with `live-restore` in the network namespace at `namespace`, such as
    /// [`crate::Network::path`]. It pulls from `mirror`, and is killed when the calling thread ends.
    ///
    /// # Errors
    /// Fails if a program is missing, or `directory` is too long for the path of a socket.
    pub fn start(
        directory: &Path,
        namespace: impl AsRef<Path>,
        mirror: SocketAddr,
    ) -> Outcome<Self> {
        Self::launch(
            directory,
            Machine::on(File::open(namespace)?),
            mirror,
            false,
        )
    }

    /// As [`Dockerd::start`], with the bridge `docker0` and its firewall rules, as Docker has by
    /// default.
    ///
    /// # Errors
    /// As [`Dockerd::start`].
    pub fn start_with_bridge(
        directory: &Path,
        namespace: impl AsRef<Path>,
        mirror: SocketAddr,
    ) -> Outcome<Self> {
        Self::launch(directory, Machine::on(File::open(namespace)?), mirror, true)
    }

    pub(crate) fn launch(
        directory: &Path,
        machine: Machine,
        mirror: SocketAddr,
        has_bridge: bool,
    ) -> Outcome<Self> {
        fs::create_dir_all(directory)?;
        let mut dockerd = Self {
            directory: directory.to_owned(),
            machine,
            mirror,
            live_restore: true,
            has_bridge,
            daemon: None,
            containerd: None,
        };
        dockerd.start_containerd()?;
        dockerd.restart()?;
        let script = "trap exit TERM; sleep 2000000000 & wait";
        let pause = Image::busybox()?.with_command(&["sh", "-c", script]);
        dockerd.import(&pause.archive(PAUSE_IMAGE)?)?;
        Ok(dockerd)
    }

    /// Chooses whether containers outlive the daemon, from the next [`restart`](Self::restart) on.
    pub fn set_live_restore(&mut self, enabled: bool) {
        self.live_restore = enabled;
    }

    /// Kills the daemon if it runs, and starts it again.
    ///
    /// # Errors
    /// Fails if the daemon exits while starting.
    pub fn restart(&mut self) -> Outcome {
        self.kill();
        let file = |name: &str| self.directory.join(name);
        let mirror = format!("http://{}", self.mirror);
        let mut config = json!({
            "data-root": file("root"),
            "exec-root": file("run"),
            "pidfile": file("pid"),
            "hosts": [self.endpoint()],
            "containerd": file("containerd/sock"),
            "live-restore": self.live_restore,
            "registry-mirrors": [mirror],
            "insecure-registries": PROXIED_REGISTRIES,
            "runtimes": { "second": { "path": "runc" } },
        });
        if !self.has_bridge {
            config["bridge"] = json!("none");
        }
        if output(self.command("dockerd")?.arg("--version"))?.contains("version 20.") {
            // The default is in /etc.
            config["deprecated-key-path"] = json!(file("key.json"));
        }
        fs::write(file("daemon.json"), config.to_string())?;
        // Another process may have the id of a daemon that was killed.
        let _ = fs::remove_file(file("pid"));
        let mut command = self.command("dockerd")?;
        command.envs(["HTTP_PROXY", "HTTPS_PROXY"].map(|name| (name, &mirror)));
        command.arg("--config-file").arg(file("daemon.json"));
        self.daemon = Some(Daemon::start(command, &file("log"), "API listen on")?);
        Ok(())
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
        let socket = self.directory.join("containerd/sock");
        let argument = format!("\0-address\0{}\0", socket.display());
        let shims = entries(Path::new("/proc")).filter(|path| {
            fs::read_to_string(path.join("cmdline")).is_ok_and(|c| c.contains(&argument))
        });
        let pids = shims.filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        pids.collect()
    }

    /// Returns the daemon's socket as a `unix://` address.
    pub fn endpoint(&self) -> String {
        format!("unix://{}/sock", self.directory.display())
    }

    /// Returns the flags that make a node use this daemon.
    pub fn flags(&self) -> Vec<String> {
        vec![
            "--docker".to_owned(),
            format!("--docker-endpoint={}", self.endpoint()),
            format!("--pause-image={PAUSE_IMAGE}"),
        ]
    }

    /// Loads the images of an archive in the OCI layout.
    ///
    /// # Errors
    /// Fails if the archive has another format, or `docker load` fails.
    pub fn import(&self, archive: &[u8]) -> Outcome {
        let file = self.directory.join("import.tar");
        fs::write(&file, with_docker_manifest(archive)?)?;
        self.docker(&["load", "--input", &file.to_string_lossy()])?;
        Ok(fs::remove_file(file)?)
    }

    /// Runs the `docker` client against this daemon, and returns its output.
    ///
    /// # Errors
    /// Fails if the client does.
    pub fn docker(&self, args: &[&str]) -> Outcome<String> {
        let mut docker = self.command("docker")?;
        docker.arg("--config").arg(self.directory.join("client"));
        output(docker.args(["--host", &self.endpoint()]).args(args))
    }

    /// Without one of its own, dockerd would use the machine's containerd if that runs.
    fn start_containerd(&mut self) -> Outcome {
        let directory = self.directory.join("containerd");
        fs::create_dir_all(&directory)?;
        let config = format!(
            r#"version = 2
            root = "{0}/root"
            state = "{0}/state"
            disabled_plugins = [
                "io.containerd.grpc.v1.cri",
                "io.containerd.internal.v1.opt",
                "io.containerd.snapshotter.v1.aufs",
            ]
            [grpc]
            address = "{0}/sock""#,
            directory.display()
        );
        fs::write(directory.join("config.toml"), config)?;
        let mut command = self.command("containerd")?;
        command.arg("--config").arg(directory.join("config.toml"));
        let log = directory.join("log");
        self.containerd = Some(Daemon::start(command, &log, "successfully booted")?);
        Ok(())
    }

    /// Returns a command that runs `program` in the daemon's namespaces.
    fn command(&self, program: &str) -> Outcome<Command> {
        let programs = PROGRAMS.iter().filter_map(|name| find_program(name));
        let directories = programs.filter_map(|path| Some(path.parent()?.to_owned()));
        let system = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from);
        let mut command = self.machine.command();
        command.env_clear();
        command.env("PATH", env::join_paths(directories.chain(system))?);
        command.arg(program);
        Ok(command)
    }

    fn remove_containers(&self) -> Outcome {
        let mut result = Ok(());
        for root in entries(&self.directory.join("run")).map(|runtime| runtime.join("moby")) {
            for container in entries(&root) {
                let mut runc = self.command("runc")?;
                runc.arg("--root").arg(&root).args(["delete", "--force"]);
                result = result.and(output(runc.args(container.file_name())).map(drop));
            }
        }
        for shim in self.shims() {
            // It may have exited with its container.
            let _ = kill(Pid::from_raw(shim.cast_signed()), Signal::SIGKILL);
        }
        let bundles = "containerd/state/io.containerd.runtime.v2.task/moby";
        for bundle in entries(&self.directory.join(bundles)) {
            // The shim's socket is in /run.
            let address = fs::read_to_string(bundle.join("address")).unwrap_or_default();
            let _ = fs::remove_file(address.trim_start_matches("unix://"));
        }
        unmount_below(&self.directory)?;
        result
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        self.kill();
        self.containerd = None;
        if let Err(why) = self.remove_containers() {
            eprintln!("{why}");
        }
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.map(|entry| entry.path())
}

/// Adds the `manifest.json` without which Docker 20.10 does not load an OCI layout.
fn with_docker_manifest(archive: &[u8]) -> Outcome<Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(archive).entries()? {
        let (mut entry, mut content) = (entry?, vec![]);
        if entry.read_to_end(&mut content)? > 0 {
            files.insert(entry.path()?.to_string_lossy().into_owned(), content);
        }
    }
    let parse = |path: &str| -> Outcome<Value> {
        let missing = || format!("the archive has no {path}: expected an OCI layout");
        Ok(serde_json::from_slice(
            files.get(path).ok_or_else(missing)?,
        )?)
    };
    let blob = |descriptor: &Value| {
        let digest = descriptor["digest"].as_str().unwrap_or_default();
        format!("blobs/{}", digest.replace(':', "/"))
    };
    let (index, mut images) = (parse("index.json")?, vec![]);
    for image in index["manifests"].as_array().into_iter().flatten() {
        let manifest = parse(&blob(image))?;
        let layers = manifest["layers"].as_array().into_iter().flatten();
        images.push(json!({
            "Config": blob(&manifest["config"]),
            "Layers": Vec::from_iter(layers.map(blob)),
            "RepoTags": [image["annotations"]["io.containerd.image.name"]],
        }));
    }
    files.insert("manifest.json".to_owned(), serde_json::to_vec(&images)?);
    let mut converted = tar::Builder::new(vec![]);
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        converted.append_data(&mut header, path, &content[..])?;
    }
    Ok(converted.into_inner()?)
}
