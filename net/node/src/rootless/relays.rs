//! Keeps the node's addresses in its namespace, and the relays between the two networks open.

use super::{
    Forwards,
    loopback::Loopback,
    sockets::{IntoNode, OutOfNode},
};
use crate::namespace::{Machine, in_node};
use luthier_env::{Check, Env, Impact};
use luthier_net::PortForwarder;
use luthier_net_linux::set_loopback_addresses;
use std::{
    collections::BTreeSet,
    fmt::Display,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};
use tokio::sync::Mutex;

/// The ports that this process relays between the machine's network and the node's.
///
/// Call it on the machine's network. Each call is idempotent, and is meant to be repeated every few
/// seconds. A step that keeps failing fails the health check `relays`.
#[derive(Debug)]
pub struct Relays {
    env: Env,
    /// The addresses that the namespace has been given.
    mirrored: Vec<IpAddr>,
    /// The machine's listeners, as last listed.
    listeners: Vec<SocketAddr>,
    loopback: Arc<Loopback>,
    inward: PortForwarder,
    outward: Arc<Mutex<PortForwarder>>,
    checks: Checks,
}

/// The health of each step that is repeated until it succeeds.
#[derive(Debug)]
struct Checks {
    addresses: Check,
    listeners: Check,
    loopback: Check,
    outward: Check,
}

impl Checks {
    fn new(env: &Env) -> Self {
        let check = |subject: &str| env.check("relays", subject, Impact::Advisory);
        Self {
            addresses: check("giving the node's namespace its addresses"),
            listeners: check("listing the machine's ports"),
            loopback: check("finding the pods' ports on the machine's loopback"),
            outward: check("relaying from pods to the machine"),
        }
    }
}

impl Relays {
    /// Creates the relays of the namespaces with the run directory `run_dir`, and opens none.
    pub fn new(env: &Env, run_dir: &Path, machine: Machine, into_node: IntoNode) -> Self {
        let loopback = Arc::new(Loopback::new(env, run_dir));
        let out_of_node = Arc::new(OutOfNode {
            machine,
            loopback: loopback.clone(),
        });
        Self {
            env: env.clone(),
            mirrored: Vec::new(),
            listeners: Vec::new(),
            loopback,
            inward: PortForwarder::new(env, Arc::new(into_node)),
            outward: Arc::new(Mutex::new(PortForwarder::new(env, out_of_node))),
            checks: Checks::new(env),
        }
    }

    /// Returns the addresses that the node's namespace has been given.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.mirrored
    }

    /// Gives the node's namespace the addresses `wanted`, on its loopback interface.
    pub async fn set_addresses(&mut self, wanted: Vec<IpAddr>) -> luthier_net::Result<()> {
        if wanted != self.mirrored {
            let env = self.env.clone();
            let addresses = wanted.clone();
            let set = in_node(async move { set_loopback_addresses(&env, addresses).await }).await;
            set.inspect_err(|error| self.checks.addresses.failed(error))?;
            self.mirrored = wanted;
        }
        self.checks.addresses.passed();
        Ok(())
    }

    /// Returns the machine's TCP listeners on `addresses` other than loopback, or those of the last
    /// call if they cannot be listed.
    pub async fn listeners(&mut self, addresses: Vec<IpAddr>) -> Vec<SocketAddr> {
        let listed = listeners(&self.env, addresses).await;
        let listed = listed.map(|found| self.listeners = found);
        record(&self.checks.listeners, listed);
        self.listeners.clone()
    }

    /// Replaces the relays from the machine into the node. Returns those that cannot listen.
    pub async fn set_inward(&mut self, forwards: &Forwards) -> Vec<(SocketAddr, io::Error)> {
        self.inward.set(forwards).await
    }

    /// Replaces the relays from the node to the machine. One leads to the machine's loopback only
    /// if a pod listens there, or if its target is among the TCP addresses `own`.
    pub async fn set_outward(&mut self, mut forwards: Forwards, own: BTreeSet<SocketAddr>) {
        self.loopback.set_own(own);
        let restricted = self.loopback.restrict(&mut forwards).await;
        record(&self.checks.loopback, restricted);

        let forwarder = self.outward.clone();
        let failures = in_node(async move { forwarder.lock().await.set(&forwards).await }).await;
        record(&self.checks.outward, first_fault(failures));
    }
}

fn record(check: &Check, outcome: Result<(), impl Display>) {
    match outcome {
        Ok(()) => check.passed(),
        Err(error) => check.failed(error),
    }
}

/// Returns the first of the `failures` to listen in the node's network that is a fault. A port in
/// use is none: a container with hostNetwork has it, and so gets the connections.
fn first_fault(failures: Vec<(SocketAddr, io::Error)>) -> io::Result<()> {
    for (address, error) in failures {
        if error.kind() != io::ErrorKind::AddrInUse {
            let message = format!("cannot listen on {address}: {error}");
            return Err(io::Error::new(error.kind(), message));
        }
        tracing::debug!("{address} does not lead to the machine: {error}");
    }
    Ok(())
}

/// Lists the machine's listeners on `addresses`. Those on loopback are never relayed for being
/// there.
async fn listeners(env: &Env, mut addresses: Vec<IpAddr>) -> io::Result<Vec<SocketAddr>> {
    addresses.retain(|address| !address.is_loopback());
    if addresses.is_empty() {
        return Ok(Vec::new());
    }

    let list = move || -> io::Result<Vec<SocketAddr>> {
        let mut all = Vec::new();
        for address in addresses {
            let ports = luthier_rootless::listening_ports(address)?;
            all.extend(ports.into_iter().map(|port| SocketAddr::new(address, port)));
        }
        Ok(all)
    };
    env.blocking(list).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lasting_failure_to_listen_fails_the_check_unless_the_port_is_in_use() {
        let env = Env::simulated(1);
        let checks = Checks::new(&env);
        let failure_after = async |kind: io::ErrorKind| {
            for _ in 0..4 {
                let failures = vec![(SocketAddr::from(([192, 0, 2, 1], 80)), kind.into())];
                record(&checks.outward, first_fault(failures));
                env.sleep(std::time::Duration::from_secs(2)).await;
            }
            env.health().failure("relays")
        };

        let failure = failure_after(io::ErrorKind::AddrNotAvailable)
            .await
            .unwrap();
        assert!(failure.contains("192.0.2.1:80"), "{failure}");
        assert_eq!(failure_after(io::ErrorKind::AddrInUse).await, None);
    }
}
