//! A fleet of child processes, and the client's side of the load.

use crate::{
    children::{JOIN_VARIABLE, Queues, READY, TOKEN_VARIABLE},
    job::Job,
    usage::Usage,
};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use luthier_core::{Cache, Delta};
use luthier_env::Env;
use luthier_lab::{Daemon, Outcome};
use luthier_orchestrator::fleet::{Client, ErrorKind, Machine, State, Work};
use std::{fs, net::TcpListener, ops::Range, path::Path, process::Command, time::Duration};
use tempfile::TempDir;

/// Each agent has a thread for its driver, and Linux wakes one slowly among thousands of a process.
const AGENTS_PER_PROCESS: usize = 500;
const CLIENTS: usize = 16;
const CREATES_IN_FLIGHT: usize = 64;
const BATCH_WORKS: usize = 128;
const BATCHES_IN_FLIGHT: usize = 4;
/// The time without any change after which a benchmark fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The ports below the ephemeral ones, so that no agent takes the server's during a restart.
const PORTS: Range<u16> = 20_000..32_000;

/// The environment variable with another build of this program, for the servers and the agents.
const PROGRAM_VARIABLE: &str = "FLEET_PROGRAM";

/// Servers and their agents. Dropping it kills them, and removes their files.
pub(crate) struct Fleet {
    env: Env,
    address: String,
    agent_token: String,
    /// The build of an earlier release may not print it.
    server_token: Option<String>,
    queues: Option<Queues>,
    clients: Vec<Client<Job>>,
    agents: Vec<Daemon>,
    /// The first server, which leads, and whose usage is measured.
    server: Daemon,
    further_servers: Vec<Daemon>,
    directory: TempDir,
    /// It is in memory, because real agents do not share the server's disk.
    agent_directory: TempDir,
}

impl Fleet {
    /// Returns once `agents` agents are live, each with room for `slots` jobs.
    pub(crate) async fn start(env: &Env, agents: usize, slots: usize) -> Outcome<Self> {
        Self::start_with(env, agents, slots, None).await
    }

    /// Passes `queues` to the [server](crate::children::server).
    pub(crate) async fn start_with(
        env: &Env,
        agents: usize,
        slots: usize,
        queues: Option<Queues>,
    ) -> Outcome<Self> {
        let mut fleet = Self::start_server(env, queues)?;
        for first in (0..agents).step_by(AGENTS_PER_PROCESS) {
            let end = agents.min(first + AGENTS_PER_PROCESS);
            let directory = fleet.agent_directory.path().to_owned();
            fleet.start_agents("child-agents", &directory, &[first, end, slots])?;
        }
        fleet.until_live(env, agents).await?;
        Ok(fleet)
    }

    /// Returns once a further server votes.
    pub(crate) fn add_server(&mut self) -> Outcome {
        let token = self.server_token.as_ref();
        let token = token.ok_or("the first server has printed no token for servers")?;
        let number = self.further_servers.len();
        let directory = self.directory.path().join(format!("server-{number}"));
        fs::create_dir(&directory)?;

        let mut command = child("child-server", &directory, &free_address()?)?;
        command.env(JOIN_VARIABLE, format!("{} {token}", self.address));
        let server = Daemon::start(command, &directory.join("log"), READY)?;
        self.further_servers.push(server);
        Ok(())
    }

    /// Returns once one agent is live, which runs up to `slots` jobs as processes. Its files are on
    /// the server's disk, since it syncs the outcome of each.
    pub(crate) async fn start_with_processes(env: &Env, slots: usize) -> Outcome<Self> {
        let mut fleet = Self::start_server(env, None)?;
        let directory = fleet.directory.path().join("agent");
        fleet.start_agents("child-processes", &directory, &[slots])?;
        fleet.until_live(env, 1).await?;
        Ok(fleet)
    }

    fn start_server(env: &Env, queues: Option<Queues>) -> Outcome<Self> {
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let address = free_address()?;
        let server = start_server(directory.path(), &address, queues)?;

        let log = server.log();
        let line = log.lines().find_map(|line| line.strip_prefix(READY));
        let tokens = Vec::from_iter(line.unwrap_or_default().split_whitespace());
        let [client_token, agent_token, ..] = tokens[..] else {
            return Err("the server has printed no tokens".into());
        };
        let machine = Machine::real(env, directory.path());
        let clients = (0..CLIENTS).map(|_| Client::new(&machine, &address, client_token));

        Ok(Self {
            env: env.clone(),
            clients: clients.collect::<Result<_, _>>()?,
            address,
            agent_token: agent_token.to_owned(),
            server_token: tokens.get(2).map(|token| (*token).to_owned()),
            queues,
            agents: vec![],
            server,
            further_servers: vec![],
            directory,
            agent_directory: tempfile::tempdir_in("/dev/shm")?,
        })
    }

    pub(crate) fn client(&self) -> &Client<Job> {
        self.client_for(0)
    }

    /// Spreads work over the clients, each of which bounds its requests in flight.
    pub(crate) fn client_for(&self, number: usize) -> &Client<Job> {
        &self.clients[number % CLIENTS]
    }

    /// Returns the usage of the server.
    pub(crate) fn usage(&self) -> Outcome<Usage> {
        Usage::of(self.server.id())
    }

    /// Returns the number of the server's open files, nearly all of which are connections.
    pub(crate) fn open_files(&self) -> Outcome<usize> {
        Ok(fs::read_dir(format!("/proc/{}/fd", self.server.id()))?.count())
    }

    /// Measures the share of a core that the server takes over `time`.
    pub(crate) async fn load(&self, time: Duration) -> Outcome<f64> {
        let before = self.usage()?.cpu;
        self.env.sleep(time).await;
        Ok((self.usage()?.cpu - before).div_duration_f64(time))
    }

    pub(crate) fn server_output(&self) -> String {
        self.server.log()
    }

    /// Returns the CPU time of all agents.
    pub(crate) fn agents_cpu(&self) -> Outcome<Duration> {
        let each = self.agents.iter().map(|agents| Usage::of(agents.id()));
        each.map(|usage| Ok(usage?.cpu)).sum()
    }

    /// Returns the size of the store's files.
    pub(crate) fn disk_bytes(&self) -> Outcome<u64> {
        let files = fs::read_dir(self.directory.path().join("store"))?;
        // The server may remove a file at any time.
        let sizes = files.flatten().flat_map(|file| file.metadata());
        Ok(sizes.map(|file| file.len()).sum())
    }

    /// Creates a work for each of `numbers`, as fast as the server accepts them.
    pub(crate) async fn create(&self, numbers: Range<usize>, job: &Job) -> Outcome {
        let creates = stream::iter(numbers).map(|number| async move {
            self.create_one(self.client_for(number), &work_name(number), job)
                .await
        });
        creates
            .buffer_unordered(CREATES_IN_FLIGHT)
            .try_collect()
            .await
    }

    /// Acts like [`create`](Self::create), with many works in each request.
    pub(crate) async fn create_in_batches(&self, numbers: Range<usize>, job: &Job) -> Outcome {
        let works = numbers.map(|number| (work_name(number), job.clone()));
        self.create_all(&Vec::from_iter(works)).await
    }

    /// Creates `works` in batches, and roughly in their order.
    pub(crate) async fn create_all(&self, works: &[(String, Job)]) -> Outcome {
        let batches = stream::iter(works.chunks(BATCH_WORKS).enumerate());
        let creates = batches.map(|(number, batch)| async move {
            let client = self.client_for(number);
            for ((name, job), result) in batch.iter().zip(client.create_all(batch).await) {
                if result.is_err() {
                    self.create_one(client, name, job).await?;
                }
            }
            Ok(())
        });
        creates.buffered(BATCHES_IN_FLIGHT).try_collect().await
    }

    /// Repeats the call as a real client would, since a busy server may miss one's timeout.
    pub(crate) async fn create_one(&self, client: &Client<Job>, name: &str, job: &Job) -> Outcome {
        let deadline = self.env.now() + STALL_TIMEOUT;
        while let Err(error) = client.create(name, job).await {
            if *error.kind() != ErrorKind::Unavailable || self.env.now() > deadline {
                return Err(error.into());
            }
            self.env.sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Kills the first server, which must lead.
    pub(crate) async fn kill_leader(&mut self) -> Outcome {
        if self.client().leader().await?.as_ref() != Some(&self.address) {
            return Err("the first server has lost its term under the load".into());
        }
        self.server.signal("KILL");
        self.server.wait();
        Ok(())
    }

    /// Starts the first server again on its directory.
    pub(crate) fn restart_server(&mut self) -> Outcome {
        self.server = start_server(self.directory.path(), &self.address, self.queues)?;
        Ok(())
    }

    pub(crate) async fn until_live(&self, env: &Env, agents: usize) -> Outcome {
        let mut live = Tally::new(&self.client().watch_agents(), |agent| agent.is_live);
        live.reach(env, agents).await.map_err(|error| {
            let logs = String::from_iter(self.agents.iter().map(Daemon::log));
            format!("not all agents are live: {error}; their output: {logs}").into()
        })
    }

    fn start_agents(&mut self, role: &str, directory: &Path, numbers: &[usize]) -> Outcome {
        let mut command = child(role, directory, &self.address)?;
        command.args(numbers.iter().map(usize::to_string));
        command.env(TOKEN_VARIABLE, &self.agent_token);

        let log = (self.agent_directory.path()).join(format!("{}.log", self.agents.len()));
        self.agents.push(Daemon::start(command, &log, READY)?);
        Ok(())
    }
}

/// The number of items of a watch for which a condition holds.
pub(crate) struct Tally<T> {
    changes: BoxStream<'static, Delta<T>>,
    condition: fn(&T) -> bool,
    count: usize,
}

impl<T: Send + Sync + 'static> Tally<T> {
    pub(crate) fn new(watch: &impl Cache<String, T>, condition: fn(&T) -> bool) -> Self {
        Self {
            changes: watch.subscribe(),
            condition,
            count: 0,
        }
    }

    /// Waits until the condition holds for `goal` items.
    pub(crate) async fn reach(&mut self, env: &Env, goal: usize) -> Outcome {
        while self.count < goal {
            let change = next_change(env, &mut self.changes).await;
            let (old, new) =
                match change.map_err(|e| format!("{e}, at {} of {goal}", self.count))? {
                    Delta::Upsert { old, new, .. } => (old, Some(new)),
                    Delta::Delete(old) => (Some(old), None),
                    _ => continue,
                };
            self.count += usize::from(new.as_deref().is_some_and(self.condition));
            self.count -= usize::from(old.as_deref().is_some_and(self.condition));
        }
        Ok(())
    }
}

pub(crate) async fn next_change<T>(env: &Env, changes: &mut BoxStream<'static, T>) -> Outcome<T> {
    match env.timeout(STALL_TIMEOUT, changes.next()).await {
        Ok(Some(change)) => Ok(change),
        _ => Err(format!("nothing has changed for {STALL_TIMEOUT:?}").into()),
    }
}

pub(crate) fn is_running(work: &Work<Job>) -> bool {
    matches!(work.state, State::Running(_))
}

pub(crate) fn work_name(number: usize) -> String {
    format!("work-{number}")
}

fn start_server(directory: &Path, address: &str, queues: Option<Queues>) -> Outcome<Daemon> {
    let mut command = child("child-server", directory, address)?;
    command.args(queues.map(|it| serde_json::json!(it).to_string()));
    Daemon::start(command, &directory.join("log"), READY)
}

fn child(role: &str, directory: &Path, address: &str) -> Outcome<Command> {
    let program = match std::env::var_os(PROGRAM_VARIABLE) {
        Some(other) => other.into(),
        None => std::env::current_exe()?,
    };
    let mut command = Command::new(program);
    command.arg(role).arg(directory).arg(address);
    Ok(command)
}

/// Returns an address whose port is free, as is the next one, which Raft takes.
pub(crate) fn free_address() -> Outcome<String> {
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Concurrent benchmarks start at different ports.
    let mut ports = PORTS.step_by(2).skip(std::process::id() as usize % 4096);
    let port = ports.find(|port| is_free(*port) && is_free(port + 1));
    Ok(format!("127.0.0.1:{}", port.ok_or("no port is free")?))
}
