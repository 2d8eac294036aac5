//! The commands that change a machine. They refuse a name that is not listed, because the client's
//! removals succeed without one, and a typo must not pass for a revocation.

use crate::Result;
use luthier::fleet::{AgentStatus, Client};
use luthier_example_job_pool::Job;

pub(crate) async fn release(client: &Client<Job>, name: &str) -> Result {
    let agent = find_agent(client, name).await?;
    client.release_agent(name).await?;
    if agent.is_live {
        println!("released the agent {name}");
    } else {
        println!("released the agent {name}, but it stays lost until it sends heartbeats");
    }
    Ok(())
}

pub(crate) async fn forget(client: &Client<Job>, name: &str) -> Result {
    find_agent(client, name).await?;
    client.remove_agent(name).await?;
    println!("revoked the agent {name}");
    Ok(())
}

pub(crate) async fn forget_server(client: &Client<Job>, address: &str) -> Result {
    require_server(client, address).await?;
    client.remove_server(address).await?;
    println!("removed the server {address}");
    Ok(())
}

pub(crate) async fn move_server(client: &Client<Job>, from: &str, to: &str) -> Result {
    require_server(client, from).await?;
    client.move_server(from, to).await?;
    println!("moved the server {from} to {to}; `servers` shows that once it has started there");
    Ok(())
}

async fn find_agent(client: &Client<Job>, name: &str) -> Result<AgentStatus> {
    let mut agents = client.agents().await?;
    let names = Vec::from_iter(agents.iter().map(|it| it.name.as_str()));
    let index = position("agent", name, &names)?;
    Ok(agents.swap_remove(index))
}

async fn require_server(client: &Client<Job>, address: &str) -> Result {
    let servers = client.servers().await?;
    let addresses = Vec::from_iter(servers.iter().map(|it| it.address.as_str()));
    position("server", address, &addresses).map(drop)
}

fn position(kind: &str, name: &str, known: &[&str]) -> Result<usize> {
    let index = known.iter().position(|it| *it == name);
    index.ok_or_else(|| format!("there is no {kind} {name:?}; the {kind}s are {known:?}").into())
}
