//! Joins a managed network without root to the machine: its addresses, ports and gateway.

use super::{
    attachments::Record,
    dataplane::{Dataplane, NodePorts, services_of},
    report,
};
use crate::{
    address::Latest,
    namespace::Machine,
    network::add_service,
    options::NetworkOptions,
    rootless::{Egress, Forwards, IntoNode, Relays, host_port_forwards},
};
use luthier_core::Runner;
use luthier_env::{Env, Impact};
use luthier_net::{Result, ServiceState, UserspaceProxy};
use luthier_rootless::Namespaces;
use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The interval at which host ports are opened and closed.
const INTERVAL: Duration = Duration::from_secs(1);

/// Adds the services, if this process has entered a node's namespaces.
pub(super) async fn add(
    env: &Env,
    options: &NetworkOptions,
    addresses: Latest<Vec<IpAddr>>,
    runner: &mut Runner,
) -> Result<()> {
    let Some(namespaces) = Namespaces::current() else {
        return Ok(());
    };
    let into_node = IntoNode::new(addresses.clone(), vec![]);
    let mut relays = Relays::new(env, namespaces.run_dir(), Machine::current(), into_node);
    relays.set_addresses(addresses.get()).await?;
    add_service(
        runner,
        "relays",
        relay(env.clone(), relays, addresses, options.pods_dir.clone()),
    );

    let check = env.check(
        "relays",
        "the pods' way to other machines",
        Impact::Advisory,
    );
    let report = move |fault: Option<String>| match fault {
        Some(fault) => check.failed(fault),
        None => check.passed(),
    };
    let egress = Egress::open(env, namespaces).await;
    report(egress.fault());
    add_service(runner, "gateway", egress.keep(report));
    Ok(())
}

/// Adds the proxy that serves node ports on the machine, if the node has a network of its own.
pub(super) fn add_node_ports(
    env: &Env,
    addresses: Latest<Vec<IpAddr>>,
    ports: Latest<NodePorts>,
    runner: &mut Runner,
) {
    if Namespaces::current().is_some() {
        add_service(runner, "node ports", proxy(env.clone(), addresses, ports));
    }
}

async fn proxy(env: Env, addresses: Latest<Vec<IpAddr>>, ports: Latest<NodePorts>) {
    let check = env.check("relays", "the node ports", Impact::Advisory);
    let into_node = Arc::new(IntoNode::new(addresses.clone(), vec![]));
    let proxy = UserspaceProxy::new(&env, addresses.get()).with_endpoint_sockets(into_node);
    let mut dataplane = Dataplane::new(Arc::new(proxy));
    loop {
        let own = addresses.get();
        let wanted = ports.get();
        let state = ServiceState::new(1, services_of(&wanted));
        let pause = report(&check, dataplane.sync(&own, state).await);
        luthier_env::select! {
            _ = ports.other_than(&wanted) => {}
            _ = addresses.other_than(&own) => {}
            () = env.sleep(pause) => {}
        }
    }
}

async fn relay(env: Env, mut relays: Relays, addresses: Latest<Vec<IpAddr>>, directory: PathBuf) {
    let check = env.check("relays", "the pods' host ports", Impact::Advisory);
    loop {
        // A failure is on the relays' health check, and the next round tries again.
        let _ = relays.set_addresses(addresses.get()).await;

        let directory = directory.clone();
        let own = addresses.get();
        let read = env.blocking(move || host_ports(&directory, &own)).await;
        match read.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            Ok(forwards) => match relays.set_inward(&forwards).await.first() {
                Some((at, error)) => check.failed(format!("cannot listen on {at}: {error}")),
                None => check.passed(),
            },
            Err(error) => check.failed(error),
        }
        env.sleep(INTERVAL).await;
    }
}

/// Returns the relays for the attachments in `directory`, on a node with the addresses `own`.
fn host_ports(directory: &Path, own: &[IpAddr]) -> io::Result<Forwards> {
    let mut forwards = Forwards::new();
    for name in luthier_fstree::names(directory)? {
        let json = match fs::read(directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read?,
        };
        // A file that is being written counts in the next round.
        let Ok(record) = serde_json::from_slice::<Record>(&json) else {
            continue;
        };

        for port in &record.host_ports {
            for pod in &record.addresses {
                forwards.extend(host_port_forwards(port, *pod, own));
            }
        }
    }
    Ok(forwards)
}
