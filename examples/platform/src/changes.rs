//! The commands that change something. Each stores a goal, and the controller does the rest, so
//! interrupting a command ends only its wait.

use crate::{
    Result,
    app::App,
    deployment::{Deployment, KEY_PREFIX, Phase},
    replica::Replica,
};
use futures::StreamExt;
use luthier::{
    fleet::{Availability, Cache, Client, Mirror, Record, Work},
    store::{Compare, CompareOp, CompareTarget, KeyRange, RangeRequest, Revision},
};
use std::sync::Arc;

pub(crate) async fn apply(client: &Client<Replica>, app: App) -> Result {
    let deployments = load(client).await?;
    submit(client, &deployments, &app).await?;
    wait_for_rollout(&deployments, &app).await
}

/// Stores `app` by compare-and-swap, since the controller writes the same object.
pub(crate) async fn submit(
    client: &Client<Replica>,
    deployments: &Mirror<Deployment>,
    app: &App,
) -> Result {
    loop {
        let still_free = check_ports(client, deployments, app).await?;
        let written = if let Some(seen) = deployments.get(&app.name) {
            let mut deployment = seen.value().clone();
            deployment.apply(app.clone());
            deployments
                .update_if(&seen, &deployment, still_free)
                .await?
        } else {
            check_absent(client, deployments, &app.name).await?;
            let first = Deployment::new(app.clone());
            deployments.create_if(&app.name, &first, still_free).await?
        };
        if written.is_some() {
            return Ok(());
        }
    }
}

pub(crate) async fn roll_back(client: &Client<Replica>, name: &str) -> Result {
    let deployments = load(client).await?;
    let seen = find(&deployments, name)?;
    let mut deployment = seen.value().clone();
    if !deployment.roll_back("by request") {
        return Err(format!("{name} has no previous version").into());
    }
    let still_free = check_ports(client, &deployments, &deployment.current.app).await?;

    // After a conflict, the previous version may not be the one that the user has in mind.
    let written = deployments
        .update_if(&seen, &deployment, still_free)
        .await?;
    written.ok_or("an app has just changed; check the status and try again")?;
    wait_for_rollout(&deployments, &deployment.current.app).await
}

pub(crate) async fn remove(client: &Client<Replica>, name: &str) -> Result {
    let deployments = load(client).await?;
    loop {
        let seen = find(&deployments, name)?;
        if deployments.delete(&seen).await?.is_some() {
            return wait_until_none(client, |replica| replica.spec.app == name).await;
        }
        deployments.refresh().await;
    }
}

pub(crate) async fn drain(client: &Client<Replica>, agent: &str) -> Result {
    // `Draining` would stop all its replicas at once. The controller replaces them first.
    client
        .set_availability(agent, Availability::Cordoned)
        .await?;
    println!("waiting for the replicas of {agent} to move; `status` shows any that lack room");

    wait_until_none(client, |replica| {
        let mut agents = replica.agent.iter().chain(&replica.unconfirmed);
        agents.any(|name| name == agent)
    })
    .await
}

/// Returns a mirror that has all deployments.
pub(crate) async fn load(client: &Client<Replica>) -> Result<Mirror<Deployment>> {
    // A mirror outwaits any failure, but a command should report a wrong address or token.
    client.leader().await?;
    let deployments = Deployment::mirror(client);
    deployments.ready().await;
    Ok(deployments)
}

fn find(deployments: &Mirror<Deployment>, name: &str) -> Result<Arc<Record<Deployment>>> {
    Ok(deployments
        .get(name)
        .ok_or_else(|| format!("there is no app {name}"))?)
}

/// Fails if the store has an app that the mirror cannot show, so that each creation would conflict.
async fn check_absent(
    client: &Client<Replica>,
    deployments: &Mirror<Deployment>,
    name: &str,
) -> Result {
    let request = RangeRequest::new(KeyRange::one(format!("{KEY_PREFIX}{name}")));
    let stored = client.store().range(request).await?;
    if !stored.kvs.is_empty() {
        deployments.refresh().await;
        if deployments.get(name).is_none() {
            return Err(format!("the stored app {name} cannot be read").into());
        }
    }
    Ok(())
}

/// Fails if another app has a port of `app`. Returns the condition that none was written since.
async fn check_ports(
    client: &Client<Replica>,
    deployments: &Mirror<Deployment>,
    app: &App,
) -> Result<Compare> {
    let request = RangeRequest::new(KeyRange::prefix(KEY_PREFIX)).with_limit(1);
    let checked = client.store().range(request).await?.revision;
    deployments.refresh().await;

    for other in deployments.list().iter().filter(|it| it.name() != app.name) {
        let mut ports = app.container.ports.iter().map(|port| port.published);
        if let Some(port) = ports.find(|port| other.holds_port(*port)) {
            return Err(format!("the app {} has published port {port}", other.name()).into());
        }
    }

    let next = CompareTarget::Modified(Revision(checked.0 + 1));
    Ok(Compare::new(
        KeyRange::prefix(KEY_PREFIX),
        CompareOp::Less,
        next,
    ))
}

async fn wait_for_rollout(deployments: &Mirror<Deployment>, app: &App) -> Result {
    let name = &app.name;
    println!("waiting for the rollout of {name}");
    let is_progressing = |it: Arc<Record<Deployment>>| it.phase == Phase::Progressing;
    deployments
        .until(|_| !deployments.get(name).is_some_and(is_progressing))
        .await;

    let ended = find(deployments, name)?;
    if ended.phase == Phase::Complete && ended.current.app == *app {
        println!("{name} runs version {}", ended.current.version);
        Ok(())
    } else if ended.message.is_empty() {
        Err("a later change has replaced this one".into())
    } else {
        Err(ended.message.clone().into())
    }
}

async fn wait_until_none(
    client: &Client<Replica>,
    matches: impl Fn(&Work<Replica>) -> bool,
) -> Result {
    let replicas = client.watch();
    replicas.ready().await?;
    let mut changes = replicas.subscribe().ready_chunks(1024);
    while replicas.list().iter().any(|replica| matches(replica)) {
        luthier::env::select! {
            error = replicas.ended() => return Err(error.into()),
            _ = changes.next() => {}
        }
    }
    Ok(())
}
