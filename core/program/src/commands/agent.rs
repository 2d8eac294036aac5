//! The command `agent`.

use super::{
    command::{Access, Command, Flags, Parts, block_on},
    failure::{Failure, Result},
    output::note,
    signals::Signals,
};
use clap::ArgMatches;
use futures::future::LocalBoxFuture;
use luthier_env::Env;
use luthier_orchestrator::fleet::{Agent, ErrorKind, Machine, Spec, kit::check_name};
use luthier_sched::Resources;
use std::{
    fs,
    net::IpAddr,
    path::{self, Path, PathBuf},
    process,
};

/// The place of one agent, from which a [`Program`](crate::Program) makes its driver.
#[derive(Clone, Debug)]
pub struct Host {
    machine: Machine,
    name: String,
    directory: PathBuf,
}

/// The user's part of an agent.
pub(crate) struct AgentHooks<W> {
    pub(crate) flags: Flags,
    pub(crate) prepare: Option<Box<dyn FnOnce(&str, &Path) -> Result>>,
    pub(crate) build:
        Box<dyn FnOnce(Host, ArgMatches) -> LocalBoxFuture<'static, Result<Agent<W>>>>,
    pub(crate) settings: Vec<Box<dyn FnOnce(Agent<W>) -> Agent<W>>>,
}

#[derive(clap::Args)]
#[group(skip)]
struct Options {
    /// The agent's name
    #[arg(long)]
    name: String,
    /// The directory of its state, and of its runs' files
    #[arg(long)]
    data_dir: PathBuf,
    /// The IP address at which clients reach its runs
    #[arg(long)]
    address: Option<IpAddr>,
    #[command(flatten)]
    labels: Labels,
}

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Labels {
    /// A label of the agent, which work can select
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Capacity {
    /// The CPU that work can reserve, in thousandths of a core [default: all cores]
    #[arg(long)]
    cpu_millis: Option<u32>,
    /// The memory that work can reserve [default: all]
    #[arg(long)]
    memory_mib: Option<u32>,
    /// A counted resource that work can reserve, such as example.com/gpu=2
    #[arg(long, value_name = "NAME=COUNT", value_parser = parse_resource)]
    resource: Vec<(String, u32)>,
}

pub(super) fn command<W: Spec>(hooks: &AgentHooks<W>) -> Command<W> {
    Command::new("agent", "Runs an agent. Its runs outlive it.", run)
        .with_flags([hooks.flags])
        .with_token("A copy of a server's agent.token")
}

fn run<W: Spec>(parts: Parts<W>, options: Options, matches: &ArgMatches) -> Result {
    let Access { servers, token } = Access::read(matches)?;
    let directory = &options.data_dir;
    let directory = path::absolute(directory).map_err(Failure::file("find", directory))?;
    let mut hooks = parts.agent;
    hooks.prepare(&options.name, &directory)?;

    block_on(async |env| {
        let serve = async {
            let host = Host::new(env, &options.name, &directory);
            let mut agent = hooks.build(host, options.labels, matches).await?;
            if let Some(address) = options.address {
                agent = agent.with_address(address);
            }
            let Err(error) = agent.run(&servers, &token).await;
            if *error.kind() == ErrorKind::Revoked {
                let folder = directory.join("agent");
                note(format_args!(
                    "the agent's own folder is {}; the data beside it may be the only copy",
                    folder.display()
                ));
            }
            Err(error.into())
        };
        // Dropping the agent leaves its runs alive.
        Signals::new()?.race(serve).await.unwrap_or(Ok(()))
    })
}

impl Host {
    pub(super) fn new(env: &Env, name: &str, directory: &Path) -> Self {
        Self {
            machine: Machine::real(env, directory),
            name: name.to_owned(),
            directory: directory.to_owned(),
        }
    }

    /// Returns the agent's machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the machine's clock, tasks and health checks.
    pub fn env(&self) -> &Env {
        self.machine.env()
    }

    /// Returns the agent's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the absolute path of the agent's directory, which may not exist yet. Give the driver
    /// a folder in it, other than the fleet's `agent`, `probes`, `server`, `store` and `backups`.
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

impl<W: Spec> AgentHooks<W> {
    /// Runs the hook that precedes the async runtime.
    pub(super) fn prepare(&mut self, name: &str, directory: &Path) -> Result {
        // The hooks may use the name in paths.
        check_name(name)?;
        self.prepare
            .take()
            .map_or(Ok(()), |run| run(name, directory))
    }

    pub(super) async fn build(
        self,
        host: Host,
        labels: Labels,
        matches: &ArgMatches,
    ) -> Result<Agent<W>> {
        let mut agent = (self.build)(host, matches.clone()).await?;
        for configure in self.settings {
            agent = configure(agent);
        }
        for (key, value) in labels.label {
            agent = agent.with_label(key, value);
        }
        Ok(agent)
    }
}

impl Capacity {
    pub(crate) fn resources(self, env: &Env) -> Result<Resources> {
        let cpu_millis = match self.cpu_millis {
            Some(millis) => millis.into(),
            None => i64::try_from(env.os().map_or(1, |os| os.cores()))? * 1_000,
        };
        let memory_bytes = match self.memory_mib {
            Some(mib) => i64::from(mib) << 20,
            None => machine_memory_bytes().ok_or(Failure::UnknownMemory)?,
        };

        let mut resources = Resources::new(cpu_millis, memory_bytes);
        for (name, count) in self.resource {
            resources = resources.with(name, count.into());
        }
        Ok(resources)
    }
}

fn machine_memory_bytes() -> Option<i64> {
    if cfg!(target_os = "macos") {
        let mut sysctl = process::Command::new("/usr/sbin/sysctl");
        let printed = sysctl.args(["-n", "hw.memsize"]).output().ok()?.stdout;
        return String::from_utf8(printed).ok()?.trim().parse().ok();
    }
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text.lines().find_map(|it| it.strip_prefix("MemTotal:"))?;
    let kib: i64 = total.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_resource(text: &str) -> Result<(String, u32), &'static str> {
    let expected = "expected NAME=COUNT, with a whole number";
    let (name, count) = text.split_once('=').ok_or(expected)?;
    if ["cpu", "memory"].contains(&name) {
        return Err("use --cpu-millis or --memory-mib for that");
    }
    Ok((name.to_owned(), count.parse().or(Err(expected))?))
}
