//! The only place that starts Nomad.
//!
//! By default Nomad contacts cloud metadata addresses, Consul, Docker and an update server, and as
//! root it creates cgroups and mounts. So its settings turn those off, and it runs as `nobody` in
//! network, mount and PID namespaces that have only loopback.

use luthier_lab::{Outcome, find_program, output};
use nix::net::if_::if_nameindex;
use std::{
    fs,
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

pub(super) const HTTP_PORT: usize = 4646;
const NOBODY: u32 = 65534;

pub(super) const SERVER: &str = "server {
  enabled = true
  bootstrap_expect = 1
}";

pub(super) const CLIENT: &str = r#"client {
  enabled = true
  servers = ["127.0.0.1:4647"]
  network_interface = "lo"
  cpu_total_compute = 100000
  memory_total_mb = 100000
  gc_max_allocs = 100000
  options = {
    "fingerprint.allowlist" = "arch,cpu,host,memory,network,nomad,storage"
    "driver.allowlist" = "mock_driver"
  }
}"#;

/// The proof that this process is the first of such namespaces. All that it starts ends with it.
pub(super) struct Isolation {
    directory: PathBuf,
    program: PathBuf,
}

impl Isolation {
    /// Returns a command that runs this program in new namespaces.
    pub(super) fn command() -> Outcome<Command> {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ]);
        command.arg(std::env::current_exe()?);
        Ok(command)
    }

    /// Fails outside such namespaces. Inside, it prepares loopback and `directory`.
    pub(super) fn verify(directory: &Path) -> Outcome<Self> {
        // This holds only with a `/proc` that was mounted for the new PID namespace.
        let is_first = fs::read_link("/proc/self")? == Path::new("1");
        let has_only_loopback = if_nameindex()?.iter().all(|link| link.name() == c"lo");
        if !is_first || !has_only_loopback {
            return Err(
                "Nomad starts only in namespaces of its own with no link but loopback".into(),
            );
        }
        let ip = find_program("ip").ok_or("cannot find ip; install iproute2")?;
        output(Command::new(ip).args(["link", "set", "lo", "up"]))?;

        // The original may be in a home directory that `nobody` cannot enter.
        let original =
            find_program("nomad").ok_or("cannot find nomad; use `cargo xtask bench fleet`")?;
        let program = directory.join("nomad");
        fs::copy(original, &program)?;
        give_away(&program)?;
        give_away(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            program,
        })
    }

    /// Starts the Nomad agent `index` with the settings of `role`, and returns its process ID.
    pub(super) fn start(&self, index: usize, role: &str) -> Outcome<u32> {
        let data = self.directory.join(index.to_string());
        fs::create_dir(&data)?;
        give_away(&data)?;
        let file = data.with_extension("hcl");
        fs::write(&file, settings(index, &data, role))?;
        give_away(&file)?;

        let mut command = Command::new(&self.program);
        command.args(["agent", "-config"]).arg(file);
        command.uid(NOBODY).gid(NOBODY).current_dir(data);
        Ok(command.stdout(Stdio::null()).spawn()?.id())
    }
}

fn give_away(path: &Path) -> Outcome {
    Ok(chown(path, Some(NOBODY), Some(NOBODY))?)
}

fn settings(index: usize, data: &Path, role: &str) -> String {
    let [http, rpc, serf] = [0, 1, 2].map(|offset| HTTP_PORT + 10 * index + offset);
    format!(
        r#"name = "n{index}"
data_dir = {data:?}
bind_addr = "127.0.0.1"
log_level = "error"
disable_update_check = true
ports {{
  http = {http}
  rpc = {rpc}
  serf = {serf}
}}
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
{role}
"#
    )
}
