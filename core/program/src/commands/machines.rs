//! The commands for agents and servers. They refuse a name that is not listed, because the client's
//! removals succeed without one, and a typo must not pass for a revocation.

use super::{
    command::Command,
    failure::{Failure, Result},
    output::{Format, Table, print_json, progress, say},
};
use crate::{
    site::Site,
    views::{AgentView, ServerView},
};
use futures::StreamExt;
use luthier_core::Cache;
use luthier_orchestrator::fleet::{AgentStatus, Availability, Client, Spec, State, Work};

/// The changes after which a drain counts its runs again at the latest.
const CHANGES_PER_COUNT: usize = 1024;
/// The longest IPv4 address with its port.
const ADDRESS_CHARS: usize = 21;

#[derive(clap::Args)]
#[group(skip)]
struct Agents {
    /// Also prints each agent's availability, capacity and labels
    #[arg(long, conflicts_with = "json")]
    wide: bool,
    #[command(flatten)]
    format: Format,
}

#[derive(clap::Args)]
#[group(skip)]
struct OneAgent {
    /// The agent's name
    name: String,
}

#[derive(clap::Args)]
#[group(skip)]
struct Drain {
    /// The agent's name
    name: String,
    /// Returns without waiting for the runs to stop
    #[arg(long)]
    detach: bool,
}

#[derive(clap::Args)]
#[group(skip)]
struct OneServer {
    /// Its --address
    address: String,
}

#[derive(clap::Args)]
#[group(skip)]
struct Move {
    /// Its old --address
    from: String,
    /// Its new --address
    to: String,
}

pub(super) fn commands<W: Spec>() -> [Command<W>; 8] {
    [
        Command::on_site("agents", "Lists the agents with their health", agents),
        Command::on_site("servers", "Lists the servers with their health", servers),
        Command::remote(
            "drain",
            "Stops an agent's runs, moves the work without a kept place, and waits for that",
            drain,
        ),
        Command::remote("resume", "Lets a drained agent take work again", resume),
        Command::remote(
            "release",
            "Gives a suspect or quarantined agent work again, without waiting for its next trial",
            release,
        ),
        Command::remote(
            "forget",
            "Revokes an agent whose machine is gone for good. Work with a kept place there gets an empty one.",
            forget,
        ),
        Command::remote(
            "forget-server",
            "Removes a server that is listed as lost, with its vote",
            forget_server,
        ),
        Command::remote(
            "move-server",
            "Lets a server that is listed as lost return at another address",
            move_server,
        ),
    ]
}

async fn agents<W: Spec>(site: &Site<W>, client: &Client<W>, options: Agents) -> Result {
    let agents = client.agents().await?;
    if options.format.json {
        return print_json(&Vec::from_iter(agents.into_iter().map(AgentView::from)));
    }

    let headings = [
        "AGENT",
        "HEALTH",
        "AVAILABILITY",
        "CORES",
        "MEMORY",
        "LABELS",
    ];
    let columns = if options.wide { headings.len() } else { 2 };
    let mut table = Table::new(&headings[..columns]).with_min_width(site.min_column_chars);
    for agent in agents {
        let capacity = agent.capacity();
        let labels = agent.labels.iter();
        let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
        let cells = [
            agent.name.clone(),
            agent.health().to_string(),
            format!("{:?}", agent.availability).to_lowercase(),
            (capacity.cpu as f64 / 1_000.0).to_string(),
            format!("{}MiB", capacity.memory >> 20),
            labels.join(","),
        ];
        table.push(&cells[..columns]);
    }
    Ok(table.print()?)
}

async fn servers<W: Spec>(site: &Site<W>, client: &Client<W>, format: Format) -> Result {
    let servers = client.servers().await?;
    let scheduler = client.leader().await?;
    if format.json {
        let view = |server| ServerView::new(server, scheduler.as_deref());
        return print_json(&Vec::from_iter(servers.into_iter().map(view)));
    }

    let mut table = Table::new([
        &format!("{:ADDRESS_CHARS$}", "SERVER"),
        "RAFT",
        "SCHEDULES",
        "HEALTH",
    ])
    .with_min_width(site.min_column_chars);
    for server in servers {
        let raft = match (server.leads, server.votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "-",
        };
        let schedules = (scheduler.as_ref() == Some(&server.address)).to_string();
        // A server of an earlier release reports no health.
        let health = server.health.map_or("unknown".into(), |it| it.to_string());
        table.push([server.address.as_str(), raft, &schedules, &health]);
    }
    Ok(table.print()?)
}

async fn drain<W: Spec>(client: &Client<W>, Drain { name, detach }: Drain) -> Result {
    find_agent(client, &name).await?;
    client
        .set_availability(&name, Availability::Draining)
        .await?;
    if detach {
        return say(format_args!("draining the agent {name}"));
    }
    until_drained(client, &name).await?;
    say(format_args!("drained the agent {name}"))
}

/// Waits until the agent `name` has confirmed the stop of all its runs.
pub(super) async fn until_drained<W: Spec>(client: &Client<W>, name: &str) -> Result {
    let bar = progress("draining", 1);
    let works = client.watch();
    works.ready().await?;
    let mut changes = works.subscribe().ready_chunks(CHANGES_PER_COUNT);
    loop {
        let all = works.list();
        let left = all.iter().filter(|work| may_run_on(work, name)).count();
        if left == 0 {
            return Ok(());
        }
        bar.set_message(format!("{left} left"));
        luthier_env::select! {
            error = works.ended() => return Err(error.into()),
            _ = changes.next() => {}
        }
    }
}

fn may_run_on<W: Spec>(work: &Work<W>, agent: &str) -> bool {
    let is_bound = work.agent.as_deref() == Some(agent);
    let may_have_run = || match work.state {
        // Work with a kept place stays bound, and waits for the end of the drain.
        State::Pending => !work.has_kept_place(),
        State::Exited(_) => false,
        _ => true,
    };
    (is_bound && may_have_run()) || work.unconfirmed.iter().any(|name| name == agent)
}

async fn resume<W: Spec>(client: &Client<W>, OneAgent { name }: OneAgent) -> Result {
    find_agent(client, &name).await?;
    Ok(client.set_availability(&name, Availability::Active).await?)
}

async fn release<W: Spec>(client: &Client<W>, OneAgent { name }: OneAgent) -> Result {
    let agent = find_agent(client, &name).await?;
    client.release_agent(&name).await?;
    let caveat = if agent.is_live {
        ""
    } else {
        ", but it stays lost until it sends heartbeats"
    };
    say(format_args!("released the agent {name}{caveat}"))
}

async fn forget<W: Spec>(client: &Client<W>, OneAgent { name }: OneAgent) -> Result {
    find_agent(client, &name).await?;
    client.remove_agent(&name).await?;
    say(format_args!("revoked the agent {name}"))
}

async fn forget_server<W: Spec>(client: &Client<W>, OneServer { address }: OneServer) -> Result {
    require_server(client, &address).await?;
    client.remove_server(&address).await?;
    say(format_args!("removed the server {address}"))
}

async fn move_server<W: Spec>(client: &Client<W>, Move { from, to }: Move) -> Result {
    require_server(client, &from).await?;
    client.move_server(&from, &to).await?;
    say(format_args!(
        "moved the server {from} to {to}; `servers` shows that once it has started there"
    ))
}

async fn find_agent<W: Spec>(client: &Client<W>, name: &str) -> Result<AgentStatus> {
    let mut agents = client.agents().await?;
    let names = agents.iter().map(|it| it.name.clone()).collect();
    let index = position("agent", name, names)?;
    Ok(agents.swap_remove(index))
}

async fn require_server<W: Spec>(client: &Client<W>, address: &str) -> Result {
    let addresses = client.servers().await?.into_iter().map(|it| it.address);
    position("server", address, addresses.collect()).map(drop)
}

fn position(what: &'static str, name: &str, known: Vec<String>) -> Result<usize> {
    let index = known.iter().position(|it| it == name);
    let name = name.to_owned();
    Ok(index.ok_or(Failure::Unlisted { what, name, known })?)
}
