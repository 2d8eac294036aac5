//! Servers and agents as child processes on loopback, with their state in a temporary directory.

use crate::Result;
use luthier::fleet::{Client, Driver, Env, Machine};
use luthier_example_job_pool::{Job, driver};
use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Stdio,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];
const AGENTS: [&str; 2] = ["agent-1", "agent-2"];

pub(crate) struct LocalPool {
    processes: BTreeMap<&'static str, Child>,
    /// The name of the server at each address.
    servers: BTreeMap<String, &'static str>,
    directory: TempDir,
}

impl LocalPool {
    pub(crate) fn new() -> Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix("job-pool-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        Ok(Self {
            processes: BTreeMap::new(),
            servers: BTreeMap::new(),
            directory,
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) async fn start(&mut self, env: &Env) -> Result<Client<Job>> {
        for name in SERVERS {
            self.start_server(name).await?;
        }
        for name in AGENTS {
            let mut command = self.command("agent", name)?;
            command.args(["--name", name, "--servers", &self.addresses()]);
            command.arg("--token-file").arg(self.token_file("agent"));
            self.processes.insert(name, command.spawn()?);
        }

        let token = fs::read_to_string(self.token_file("client"))?;
        let machine = Machine::real(env, self.directory());
        Ok(Client::new(&machine, &self.addresses(), &token)?)
    }

    /// Sends SIGKILL to the server at `address`.
    pub(crate) async fn kill_server(&mut self, address: &str) -> Result {
        let process = self
            .servers
            .get(address)
            .and_then(|name| self.processes.remove(name));
        Ok(process.ok_or("there is no such server")?.kill().await?)
    }

    /// Ends all processes, and removes the directory.
    pub(crate) async fn remove(mut self, env: &Env) -> Result {
        for process in self.processes.values_mut() {
            process.kill().await?;
        }

        // Jobs outlive their agents, so adopt them as a restarted agent would.
        for name in AGENTS {
            let driver = driver(env, &self.directory().join(name))?;
            for id in driver.list().await?.keys() {
                driver.stop(id).await?;
            }
        }
        Ok(self.directory.close()?)
    }

    async fn start_server(&mut self, name: &'static str) -> Result {
        let mut command = self.command("server", name)?;
        command.args(["--address", "127.0.0.1:0"]);
        if !self.servers.is_empty() {
            command.args(["--join", &self.addresses()]);
            command.arg("--token-file").arg(self.token_file("server"));
        }
        let mut process = command.spawn()?;
        let output = process.stdout.take().ok_or("the server has no output")?;
        self.processes.insert(name, process);

        let Some(address) = BufReader::new(output).lines().next_line().await? else {
            let log = fs::read_to_string(self.log_file(name))?;
            return Err(format!("{name} has exited:\n{log}").into());
        };
        self.servers.insert(address, name);
        Ok(())
    }

    fn command(&self, role: &str, name: &str) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([role, "--data-dir"])
            .arg(self.directory().join(name))
            .stdout(Stdio::piped())
            .stderr(File::create(self.log_file(name))?)
            .kill_on_drop(true);
        Ok(command)
    }

    fn addresses(&self) -> String {
        Vec::from_iter(self.servers.keys().cloned()).join(",")
    }

    fn token_file(&self, role: &str) -> PathBuf {
        self.directory()
            .join(SERVERS[0])
            .join(format!("{role}.token"))
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.directory().join(format!("{name}.log"))
    }
}
