//! The servers and the agents.

use super::parts::{Text, link, note, pages, state};
use crate::api_error::ApiError;
use luthier_orchestrator::fleet::{
    AgentStatus, Availability, Client, MachineHealth, Spec,
    kit::{Feed, Reader, Usage},
};
use maud::{Markup, html};

/// The agents above the table of work.
const OVERVIEW_AGENTS: usize = 8;
/// It is the most whose usage one request returns.
const PAGE_AGENTS: usize = 100;
const MILLIS_PER_CORE: f64 = 1000.0;
const BYTES_PER_GIB: f64 = (1 << 30) as f64;

/// Renders the servers and the first agents.
pub(super) async fn overview<W: Spec>(client: &Client<W>) -> Result<Markup, ApiError> {
    let servers = client.servers().await?;
    let scheduler = client.leader().await?;
    let (agents, next) = read(client, "", OVERVIEW_AGENTS).await?;

    Ok(html! {
        h2 { "Servers" }
        ul.servers {
            @for server in &servers {
                li.card {
                    span { (Text(&server.address)) }
                    @match server.health {
                        Some(health) => { (health_state(health)) (reason(health)) },
                        None => { (state("unknown")) },
                    }
                    @if scheduler.as_ref() == Some(&server.address) { small { "schedules" } }
                    @if server.leads { small { "leads Raft" } }
                }
            }
        }
        h2 { "Agents" }
        (table(&agents))
        @if next.is_some() {
            nav.pages { a href=(link([("agents", "")])) { "All agents" } }
        }
    })
}

/// Renders the page of the agents whose names follow `after`.
pub(super) async fn agents<W: Spec>(client: &Client<W>, after: &str) -> Result<Markup, ApiError> {
    let (agents, next) = read(client, after, PAGE_AGENTS).await?;
    let first = (!after.is_empty()).then(|| link([("agents", "")]));
    let next = next.map(|name| link([("agents", &*name)]));
    Ok(html! { h1 { "Agents" } (table(&agents)) (pages(first, next)) })
}

/// Returns at most `limit` agents, and the name after which more follow.
async fn read<W: Spec>(
    client: &Client<W>,
    after: &str,
    limit: usize,
) -> Result<(Vec<(AgentStatus, Usage)>, Option<String>), ApiError> {
    let reader = Reader(client);
    let feed = match after {
        "" => Feed::Start,
        name => Feed::After(reader.cursor().await?, name.to_owned()),
    };
    let mut page = reader.agents(feed).await?.ok_or_else(ApiError::gone)?;
    if page.changes.len() > limit {
        page.changes.truncate(limit);
        page.next = page.changes.last().map(|it| it.name.clone());
    }

    let agents = Vec::from_iter(page.changes.into_iter().filter_map(|it| it.value?.ok()));
    let names = agents.iter().map(|it| it.name.clone()).collect();
    let usage = reader.usage(names).await?;
    Ok((agents.into_iter().zip(usage).collect(), page.next))
}

fn table(agents: &[(AgentStatus, Usage)]) -> Markup {
    if agents.is_empty() {
        return note("No agents.");
    }
    html! {
        div.card.table { table {
            thead { tr {
                @for heading in ["Name", "State", "Works", "CPU", "Memory", "Reason"] {
                    th { (heading) }
                }
            } }
            tbody { @for (agent, usage) in agents { (row(agent, usage)) } }
        } }
    }
}

fn row(agent: &AgentStatus, usage: &Usage) -> Markup {
    let capacity = agent.capacity();
    html! {
        tr data-name=(agent.name) {
            td { (Text(&agent.name)) }
            td {
                (health_state(agent.health()))
                @match agent.availability {
                    Availability::Active => {},
                    Availability::Draining => { (state("draining")) },
                    _ => { (state("cordoned")) },
                }
            }
            td.works { (usage.works) }
            td { (gauge(usage.cpu, capacity.cpu, MILLIS_PER_CORE, "cores")) }
            td { (gauge(usage.memory, capacity.memory, BYTES_PER_GIB, "GiB")) }
            td { (reason(agent.health())) }
        }
    }
}

fn health_state(health: MachineHealth) -> Markup {
    state(&health.state.to_string())
}

fn reason(health: MachineHealth) -> Markup {
    html! { @if let Some(reason) = health.reason { span { (reason) } } }
}

fn gauge(used: i64, capacity: i64, per_unit: f64, unit: &str) -> Markup {
    let in_units = |amount: i64| (amount as f64 / per_unit * 100.0).round() / 100.0;
    html! {
        // An agent that is lost offers nothing.
        @if capacity > 0 {
            progress value=(used) max=(capacity) {}
            small { (in_units(used)) " of " (in_units(capacity)) " " (unit) }
        }
    }
}
