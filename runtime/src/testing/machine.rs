//! The strict tests that need a kernel, a registry or help from the fixture.

use super::{
    CaseResult, EarlyExit, Fixture, Script,
    isolation::{MEMORY_LIMIT_BYTES, USE_MEMORY},
    running, sandbox_config,
    strict::{run_to_exit, start},
};
use crate::{
    ContainerRuntimeExt, Dns, ErrorKind, Facility, Feature, ImageFailure, PortMapping, PullRequest,
};
use std::{net::TcpStream, time::Duration};

/// The port on which [`Fixture::server`] listens.
const SERVER_PORT: u16 = 8080;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Both agents name their DNS server in the sandbox.
pub(super) async fn dns(f: &dyn Fixture) -> CaseResult {
    if !has_own_root(f) {
        return Err(EarlyExit::NotClaimed);
    }
    let dns = Dns {
        servers: vec!["192.0.2.53".into()],
        searches: vec!["a.test".into(), "b.test".into()],
        options: vec!["ndots:5".into()],
    };
    let has_line = |line: &str| format!("grep -q '^{line}' /etc/resolv.conf");
    let script = Vec::from_iter(dns.render().lines().map(has_line)).join(" && ");
    let container = f.shell("main", &script).ok_or(EarlyExit::NotClaimed)?;

    let exit = run_to_exit(f, &sandbox_config(f, "p", 0).with_dns(dns), &container).await?;
    ensure!(exit.code == 0, "`{script}` ended with {}", exit.code);
    Ok(())
}

/// Both agents leave host ports to a runtime that sets up the network.
pub(super) async fn ports(f: &dyn Fixture) -> CaseResult {
    let (server, address) = f.server("main").ok_or(EarlyExit::NotClaimed)?;
    let mapping = PortMapping::new("TCP", address.port(), SERVER_PORT);
    let config = sandbox_config(f, "p", 0).with_port_mappings([mapping]);
    let sandbox = f.runtime().create_sandbox(&config).await?.id;
    start(f, &sandbox, &server).await?;
    f.begun("p", "main").await;

    let connect = move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
    let connected = f.env().blocking(connect).await;
    ensure!(matches!(connected, Ok(Ok(()))), "{address}: {connected:?}");
    Ok(f.runtime().remove_sandbox(&sandbox).await?)
}

/// The kubelet shows the reason in the pod's status.
pub(super) async fn oom(f: &dyn Fixture) -> CaseResult {
    // A daemon learns of the kill and of the exit separately, so the shell outlives its child.
    let script = format!("{USE_MEMORY}; sleep 1; exit 137");
    let mut container = f.shell("main", &script).ok_or(EarlyExit::NotClaimed)?;
    container.resources.memory_limit = Some(MEMORY_LIMIT_BYTES);
    let runtime = f.runtime();
    let declared = runtime.capabilities();
    if !declared.uses(Facility::Processes)
        || !declared.supports(&container.image, Feature::MemoryLimit)
    {
        return Err(EarlyExit::NotClaimed);
    }

    let exit = run_to_exit(f, &sandbox_config(f, "p", 0), &container).await?;
    ensure!(exit.oom && exit.reason == "OOMKilled", "{exit:?}");
    Ok(())
}

/// After a reboot the kubelet replaces the sandbox and counts the container as failed. A fleet
/// recognizes by the reason that the run has vanished, and has not failed.
pub(super) async fn loss(f: &dyn Fixture) -> CaseResult {
    let (sandbox, id) = running(f, "p", Script::Serve).await?;
    let Some(runtime) = f.reboot().await else {
        f.runtime().remove_sandbox(&sandbox).await?;
        return Err(EarlyExit::NotClaimed);
    };

    let noticed = runtime.until("p", |pod| match pod.by_id(&id) {
        _ if pod.sandboxes.iter().any(|s| s.ready) => None,
        Some(container) => container.state.exit().cloned().map(Some),
        None => Some(None),
    });
    if let Some(exit) = noticed.await? {
        let is_unknown = exit.reason == "ContainerStatusUnknown";
        ensure!(is_unknown && exit.code != 0, "{exit:?}");
    }
    Ok(runtime.remove_sandbox(&sandbox).await?)
}

/// Both agents try the next credentials after a denial. The kubelet keeps a present image from pods
/// that could not have pulled it.
pub(super) async fn credentials(f: &dyn Fixture) -> CaseResult {
    use ImageFailure::{NotFound, Unauthorized};
    let runtime = f.runtime();
    let images = runtime.images().ok_or(EarlyExit::NotClaimed)?;
    let request = f.private_image().ok_or(EarlyExit::NotClaimed)?;
    let anonymous = PullRequest::new(&request.image);

    let result = images.pull(&anonymous).await.map_err(|error| error.kind);
    let is_denied = matches!(result, Err(ErrorKind::Image(Unauthorized | NotFound, _)));
    ensure!(is_denied, "a pull without credentials returned {result:?}");
    let id = images.pull(&request).await?;
    let image = images.status(&request.image).await?.filter(|i| i.id == id);
    ensure!(image.is_some(), "the image {id} is absent after its pull");

    if image.is_some_and(|image| image.needs_credentials) {
        let anonymous = anonymous.with_local_only(true);
        let result = images.pull(&anonymous).await;
        ensure!(result.is_err(), "the present image needs no credentials");
        images.pull(&request.clone().with_local_only(true)).await?;

        images.pull(&request.with_node_auth(true)).await?;
        let result = images.pull(&anonymous).await;
        ensure!(result.is_ok(), "the node's image is withheld: {result:?}");
    }
    Ok(())
}

/// Returns whether containers are real processes with their own `/etc` and `/proc`.
pub(super) fn has_own_root(f: &dyn Fixture) -> bool {
    let runtime = f.runtime();
    let image = f.container("main", Script::Serve).image;
    runtime.capabilities().own_root
        && runtime.capabilities().uses(Facility::Processes)
        && !image.starts_with(crate::ImageReference::HOST_PROGRAM_PREFIX)
}
