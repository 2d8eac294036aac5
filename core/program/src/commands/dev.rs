//! The command `dev`: a server and an agent in one process, as in `nomad agent -dev`.

use super::{
    AgentHooks, Host, ServerHooks,
    agent::Labels,
    command::{Command, Parts, block_on},
    failure::{Failure, Result},
    machines::until_drained,
    output::{note, say},
    queues, server,
    signals::Signals,
};
use crate::api::{self, PlainHttp};
use clap::ArgMatches;
use futures::{StreamExt, future::pending};
use luthier_core::Cache;
use luthier_env::{Env, hex};
use luthier_orchestrator::fleet::{
    Agent, Availability, Client, ErrorKind, Machine, Role, Server, Spec,
};
use luthier_store::Store;
use schemars::JsonSchema;
use std::{
    cell::Cell,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{self, Path, PathBuf},
    pin::pin,
};

const AGENT_NAME: &str = "dev";

#[derive(clap::Args)]
#[group(skip)]
struct Options {
    /// The directory in which the work and the tokens last until the next start
    /// [default: a temporary one]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// The port on 127.0.0.1. Raft uses the next. [default: a free one]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    labels: Labels,
}

/// The directory of the server and the agent.
struct Directory {
    path: PathBuf,
    is_temporary: bool,
    /// Whether the agent has joined, and has yet to stop its runs.
    may_have_runs: Cell<bool>,
}

pub(super) fn command<W: Spec + JsonSchema>(
    server: &ServerHooks<W>,
    agent: &AgentHooks<W>,
) -> Command<W> {
    let about = "Runs a server and an agent on loopback, until Ctrl-C";
    Command::new("dev", about, run)
        .with_flags(server.all_flags())
        .with_flags([agent.flags, queues::flag])
}

fn run<W: Spec + JsonSchema>(
    mut parts: Parts<W>,
    options: Options,
    matches: &ArgMatches,
) -> Result {
    let is_temporary = options.data_dir.is_none();
    let path = match &options.data_dir {
        Some(path) => path::absolute(path).map_err(Failure::file("find", path))?,
        None => create_temporary(parts.site.name)?,
    };
    let directory = Directory {
        path,
        is_temporary,
        may_have_runs: Cell::new(false),
    };

    let prepared = parts.agent.prepare(AGENT_NAME, &directory.of_agent());
    let result = prepared
        .and_then(|()| block_on(async |env| serve(env, parts, options, &directory, matches).await));

    let path = &directory.path;
    if directory.may_have_runs.get() {
        let path = path.display();
        note(format_args!(
            "`dev --data-dir {path}` adopts any runs that are left"
        ));
    } else if is_temporary {
        let removed = luthier_fstree::remove(path).map_err(Failure::file("remove", path));
        return result.and(removed.map_err(Into::into));
    }
    result
}

async fn serve<W: Spec + JsonSchema>(
    env: &Env,
    parts: Parts<W>,
    options: Options,
    directory: &Directory,
    matches: &ArgMatches,
) -> Result {
    let mut signals = Signals::new()?.with_hangup()?;
    let host = Host::new(env, AGENT_NAME, &directory.of_agent());
    let address = format!("127.0.0.1:{}", options.port.unwrap_or(0));
    let server_options = server::Options::alone(&directory.path, address);
    let guests = api::guests(parts.site, PlainHttp::FromLoopback)?;

    let starting = async {
        let server = parts.server.start(env, &server_options, guests, matches);
        let server = server.await?;
        let agent = parts.agent.build(host, options.labels, matches).await;
        Result::<_>::Ok((server, agent))
    };
    let Some((server, agent)) = signals.race(starting).await.transpose()? else {
        return Ok(());
    };

    let welcome = welcome(&server, &parts.variable_prefix, &directory.path);
    let result = match agent {
        Ok(agent) => run_agent(env, &server, agent, directory, &welcome, &mut signals).await,
        Err(error) => Err(error),
    };
    server.stop().await;
    result
}

/// Runs the agent until a signal, and then stops its runs.
async fn run_agent<W: Spec>(
    env: &Env,
    server: &Server<dyn Store>,
    agent: Agent<W>,
    directory: &Directory,
    welcome: &[String],
    signals: &mut Signals,
) -> Result {
    let address = server.address();
    let machine = Machine::real(env, &directory.path);
    let client = Client::<W>::new(&machine, &address, &server.token(Role::Client))?;
    let token = server.token(Role::Agent);
    let mut running = pin!(run_until_removed(agent, &address, &token, directory));

    // An earlier start may have left runs, and been cut short while it drained the agent.
    let joined = async {
        until_joined(&client).await?;
        Result::<_>::Ok(
            client
                .set_availability(AGENT_NAME, Availability::Active)
                .await?,
        )
    };
    luthier_env::select! {
        ended = &mut running => return ended.and(Err(Failure::AgentRemoved.into())),
        error = server.stopped() => return Err(error.into()),
        joined = signals.race(joined) => joined.ok_or(Failure::NotStarted)??,
    }
    directory.may_have_runs.set(true);
    let announced = welcome.iter().try_for_each(say);
    if announced.is_ok() {
        luthier_env::select! {
            ended = &mut running => return ended.and(Err(Failure::AgentRemoved.into())),
            failure = signals.race(server.stopped()) => failure.map_or(Ok(()), Err)?,
        }
    }

    note("stopping the runs");
    // Only a drain confirms each stop. The removal also ends a run that was bound meanwhile.
    let leaving = async {
        client
            .set_availability(AGENT_NAME, Availability::Draining)
            .await?;
        until_drained(&client, AGENT_NAME).await?;

        // The removal would end the places, whose disks the next start needs.
        if !directory.is_temporary && has_kept_places(&client).await? {
            directory.may_have_runs.set(false);
            return Result::<_>::Ok(());
        }
        client.remove_agent(AGENT_NAME).await?;
        pending().await
    };
    let stopping = async {
        luthier_env::select! {
            removed = running => removed,
            left = leaving => left,
        }
    };
    signals.finish(stopping).await??;
    announced
}

async fn has_kept_places<W: Spec>(client: &Client<W>) -> Result<bool> {
    let works = client.list().await?;
    let mut own = works
        .iter()
        .filter(|work| work.agent.as_deref() == Some(AGENT_NAME));
    Ok(own.any(|work| work.has_kept_place()))
}

/// Runs the agent until it is removed from the fleet, which makes it stop all its runs.
async fn run_until_removed<W: Spec>(
    agent: Agent<W>,
    server: &str,
    token: &str,
    directory: &Directory,
) -> Result {
    let Err(error) = agent.run(server, token).await;
    if *error.kind() != ErrorKind::Revoked {
        return Err(error.into());
    }
    tracing::info!("the agent was removed, and has stopped its runs");
    directory.may_have_runs.set(false);

    // The next start joins with a new identity.
    let identity = directory.of_agent().join("agent");
    Ok(luthier_fstree::remove(&identity).map_err(Failure::file("remove", &identity))?)
}

async fn until_joined<W: Spec>(client: &Client<W>) -> Result {
    let agents = client.watch_agents();
    agents.ready().await?;
    let mut changes = agents.subscribe();
    while !agents.get(AGENT_NAME).is_some_and(|agent| agent.is_live) {
        changes.next().await;
    }
    Ok(())
}

fn welcome(server: &Server<dyn Store>, variable_prefix: &str, directory: &Path) -> Vec<String> {
    let address = server.address();
    let token = server.token(Role::Client);
    let token_file = directory.join("client.token").display().to_string();
    let token_file = token_file.replace('\'', r"'\''");
    vec![
        format!("API:         http://{address}/v1"),
        format!("OpenAPI:     http://{address}/openapi.json"),
        format!("Status page: http://{address}/#token={token}"),
        format!("Tokens:      {}", directory.display()),
        String::new(),
        "For the commands in another shell:".to_owned(),
        format!("export {variable_prefix}_SERVERS={address}"),
        format!("export {variable_prefix}_TOKEN_FILE='{token_file}'"),
        String::new(),
        "Ready. Ctrl-C stops the fleet and its runs.".to_owned(),
    ]
}

impl Directory {
    fn of_agent(&self) -> PathBuf {
        self.path.join("host")
    }
}

fn create_temporary(program: &str) -> Result<PathBuf> {
    let mut suffix = [0; 4];
    Env::real().secret("dev directory", &mut suffix);
    let directory = std::env::temp_dir().join(format!("{program}-{}", hex(suffix)));
    let created = DirBuilder::new().mode(0o700).create(&directory);
    created.map_err(Failure::file("create", &directory))?;
    Ok(path::absolute(directory)?)
}
