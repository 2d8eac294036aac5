//! The command `dev`: a server and an agent in one process, as in `nomad agent -dev`.

use super::{
    AgentHooks, Host, ServerHooks,
    agent::Labels,
    command::{Command, Parts, block_on},
    failure::{Failure, Result},
    output::{note, say},
    server,
    signals::Signals,
};
use crate::api::{self, PlainHttp};
use clap::ArgMatches;
use futures::StreamExt;
use luthier_core::Cache;
use luthier_env::{Env, hex};
use luthier_orchestrator::fleet::{Agent, Client, ErrorKind, Machine, Role, Server, Spec};
use luthier_store::Store;
use schemars::JsonSchema;
use std::{
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{self, Path, PathBuf},
    pin::pin,
};

const AGENT_NAME: &str = "dev";
/// The agent's directory, within the server's.
const AGENT_FOLDER: &str = "host";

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

pub(super) fn command<W: Spec + JsonSchema>(
    server: &ServerHooks<W>,
    agent: &AgentHooks<W>,
) -> Command<W> {
    let about = "Runs a server and an agent on loopback, until Ctrl-C";
    Command::new("dev", about, run)
        .with_flags(server.all_flags())
        .with_flags([agent.flags])
}

fn run<W: Spec + JsonSchema>(
    mut parts: Parts<W>,
    options: Options,
    matches: &ArgMatches,
) -> Result {
    let is_temporary = options.data_dir.is_none();
    let directory = match &options.data_dir {
        Some(directory) => path::absolute(directory).map_err(Failure::file("find", directory))?,
        None => create_temporary(parts.site.name)?,
    };

    let prepared = (parts.agent).prepare(AGENT_NAME, &directory.join(AGENT_FOLDER));
    let result = prepared
        .and_then(|()| block_on(async |env| serve(env, parts, options, &directory, matches).await));

    if !is_temporary {
        return result;
    }
    // The directory is all that knows of the runs which an interrupted stop has left.
    let failure = result.as_ref().err().and_then(|it| it.downcast_ref());
    if matches!(failure, Some(Failure::Interrupted)) {
        let directory = directory.display();
        note(format_args!(
            "`dev --data-dir {directory}` adopts any runs that are left"
        ));
        return result;
    }
    let removed = luthier_fstree::remove(&directory).map_err(Failure::file("remove", &directory));
    result.and(removed.map_err(Into::into))
}

async fn serve<W: Spec + JsonSchema>(
    env: &Env,
    parts: Parts<W>,
    options: Options,
    directory: &Path,
    matches: &ArgMatches,
) -> Result {
    let mut signals = Signals::new()?.with_hangup()?;
    let host = Host::new(env, AGENT_NAME, &directory.join(AGENT_FOLDER));
    let address = format!("127.0.0.1:{}", options.port.unwrap_or(0));
    let server_options = server::Options::alone(directory, address);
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

    let welcome = welcome(&server, &parts.variable_prefix, directory);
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
    directory: &Path,
    welcome: &[String],
    signals: &mut Signals,
) -> Result {
    let address = server.address();
    let token = server.token(Role::Agent);
    let mut running = pin!(agent.run(&address, &token));
    let machine = Machine::real(env, directory);
    let client = Client::<W>::new(&machine, &address, &server.token(Role::Client))?;

    // A signal waits for this, because only an agent that has joined can be removed.
    luthier_env::select! {
        Err(error) = &mut running => return Err(error.into()),
        error = server.stopped() => return Err(error.into()),
        joined = until_joined(&client) => joined?,
    }
    let announced = welcome.iter().try_for_each(say);
    if announced.is_ok() {
        luthier_env::select! {
            Err(error) = &mut running => return Err(error.into()),
            failure = signals.race(server.stopped()) => failure.map_or(Ok(()), Err)?,
        }
    }

    // An agent that is removed stops all its runs, and then ends.
    note("stopping the runs");
    let removal = async {
        client.remove_agent(AGENT_NAME).await?;
        std::future::pending().await
    };
    let ended = signals.finish(async {
        luthier_env::select! {
            ended = removal => ended,
            ended = &mut running => ended,
        }
    });
    let Err(error) = ended.await?;
    if *error.kind() != ErrorKind::Revoked {
        return Err(error.into());
    }

    // The next start joins with a new identity.
    let identity = directory.join(AGENT_FOLDER).join("agent");
    luthier_fstree::remove(&identity).map_err(Failure::file("remove", &identity))?;
    announced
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

fn create_temporary(program: &str) -> Result<PathBuf> {
    let mut suffix = [0; 4];
    Env::real().secret("dev directory", &mut suffix);
    let directory = std::env::temp_dir().join(format!("{program}-{}", hex(suffix)));
    let created = DirBuilder::new().mode(0o700).create(&directory);
    created.map_err(Failure::file("create", &directory))?;
    Ok(path::absolute(directory)?)
}
