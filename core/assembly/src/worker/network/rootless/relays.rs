//! Keeps the node's addresses in its namespace, and the relays between the two networks open.

use super::{
    super::{Context, NETWORK_ISOLATED, PORTS_UNAVAILABLE},
    loopback::Loopback,
    ports::{Forwards, State},
    sockets::{IntoNode, OutOfNode},
};
use crate::{machine::latest::Latest, rootless::in_node};
use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use luthier_env::{Check, Env, Impact};
use luthier_kube::{ObjectKey, Objects};
use luthier_net::{PortForwarder, Protocol};
use luthier_net_kube::NodeConditions;
use luthier_net_linux::set_loopback_addresses;
use std::{
    fmt::Display,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Mutex;

/// The interval at which the machine's listeners are read, and ports in use are tried again.
const INTERVAL: Duration = Duration::from_secs(2);
const FIRST_PORT_SYSCTL: &str = "net.ipv4.ip_unprivileged_port_start";
/// The number of ports that a condition names.
const MAX_NAMED_PORTS: usize = 8;

pub(super) struct Relays {
    env: Env,
    node: ObjectKey,
    nodes: Objects<Node>,
    /// The pods of this node.
    pods: Objects<Pod>,
    services: Objects<Service>,
    conditions: NodeConditions,
    addresses: Latest<Vec<IpAddr>>,
    /// The addresses that the namespace has been given.
    mirrored: Vec<IpAddr>,
    /// The machine's listeners, as last listed.
    listeners: Vec<SocketAddr>,
    api: Option<Api>,
    denies_host_programs: bool,
    loopback: Arc<Loopback>,
    /// `None` if no port is published on the machine.
    inward: Option<PortForwarder>,
    outward: Arc<Mutex<PortForwarder>>,
    checks: Checks,
}

/// The health of each step that is repeated until it succeeds.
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

/// The API server's addresses.
#[derive(Clone, Copy)]
struct Api {
    /// The address that pods are given, unless it is the node's and changes with it.
    fixed: Option<IpAddr>,
    /// The address for clients on the machine.
    local: SocketAddr,
}

impl Relays {
    pub(super) fn new(cx: &Context, run_dir: &Path, conditions: NodeConditions) -> Self {
        let api = cx.access.api.map(|local| {
            let advertised = cx.access.advertised_api.unwrap_or(local).ip();
            let fixed = (!cx.addresses.contains(&advertised)).then_some(advertised);
            Api { fixed, local }
        });
        let into_node = Arc::new(IntoNode::new(cx));
        let loopback = Arc::new(Loopback::new(&cx.env, run_dir));
        let out_of_node = Arc::new(OutOfNode {
            machine: cx.machine.clone(),
            loopback: loopback.clone(),
        });
        let is_publishing = !cx.settings.no_published_ports;

        Self {
            env: cx.env.clone(),
            node: ObjectKey::new("", &cx.name),
            nodes: cx.informers.all(),
            pods: cx.informers.fields(&format!("spec.nodeName={}", cx.name)),
            services: cx.informers.all(),
            conditions,
            addresses: cx.latest_addresses.clone(),
            mirrored: Vec::new(),
            listeners: Vec::new(),
            api,
            denies_host_programs: cx.settings.deny_host_programs,
            loopback,
            inward: is_publishing.then(|| PortForwarder::new(&cx.env, into_node)),
            outward: Arc::new(Mutex::new(PortForwarder::new(&cx.env, out_of_node))),
            checks: Checks::new(&cx.env),
        }
    }

    /// Gives the namespace the node's current addresses, and that of the API.
    pub(super) async fn mirror_addresses(&mut self) -> luthier_net::Result<()> {
        let mut wanted = self.addresses.get();
        wanted.extend(self.api.and_then(|api| api.fixed));
        if wanted != self.mirrored {
            let env = self.env.clone();
            let addresses = wanted.clone();
            in_node(async move { set_loopback_addresses(&env, addresses).await }).await?;
            self.mirrored = wanted;
        }
        Ok(())
    }

    /// Follows the cluster and the machine for as long as it is polled.
    pub(super) async fn run(mut self, has_pod_network: bool) {
        let changes = [
            self.nodes.subscribe().map(drop).boxed(),
            self.pods.subscribe().map(drop).boxed(),
            self.services.subscribe().map(drop).boxed(),
        ];
        let mut changes = stream::select_all(changes).chain(stream::pending());

        loop {
            while changes.next().now_or_never().is_some() {}
            let addresses = self.addresses.get();
            let mirrored = self.mirror_addresses().await;
            record(&self.checks.addresses, mirrored);
            self.sync(addresses.clone(), has_pod_network).await;
            self.report_other_nodes();

            luthier_env::select! {
                _ = changes.next() => {}
                _ = self.addresses.other_than(&addresses) => {}
                () = self.env.sleep(INTERVAL) => {}
            }
        }
    }

    async fn sync(&mut self, addresses: Vec<IpAddr>, has_pod_network: bool) {
        let listed = listeners(&self.env, addresses.clone()).await;
        let listed = listed.map(|found| self.listeners = found);
        record(&self.checks.listeners, listed);

        let node = self.nodes.get(&self.node);
        let status = node.as_ref().and_then(|node| node.status.as_ref());
        let endpoints = status.and_then(|status| status.daemon_endpoints.as_ref());
        let state = State {
            kubelet_port: endpoints.and_then(|all| Some(all.kubelet_endpoint.as_ref()?.port)),
            listeners: self.listeners.clone(),
            pods: self.pods.list(),
            services: self.services.list(),
            addresses,
            has_pod_network,
            denies_host_programs: self.denies_host_programs,
        };

        let mut inward = Forwards::new();
        if let Some(forwarder) = &mut self.inward {
            inward = state.inward();
            let failures = forwarder.set(&inward).await;
            self.report_ports(&state, &failures);
        }

        let mut outward = state.outward(&inward);
        if let Some(Api { local, .. }) = self.api {
            let at = |ip: &IpAddr| ((Protocol::Tcp, SocketAddr::new(*ip, local.port())), local);
            outward.extend(self.mirrored.iter().map(at));
        }
        let own = state.kubelet().chain(self.api.map(|api| api.local));
        self.loopback.set_own(own.collect());
        let restricted = self.loopback.restrict(&mut outward).await;
        record(&self.checks.loopback, restricted);

        let forwarder = self.outward.clone();
        let failures = in_node(async move { forwarder.lock().await.set(&outward).await }).await;
        record(&self.checks.outward, first_fault(failures));
    }

    fn report_ports(&self, state: &State, failures: &[(SocketAddr, io::Error)]) {
        let balanced = state.balanced_ports();
        let is_needed = !failures.is_empty() || !balanced.is_empty();
        let first_allowed = is_needed.then(first_unprivileged_port).unwrap_or_default();

        let low = Vec::from_iter(balanced.range(..first_allowed).copied());
        let of_services = low.iter().map(|port| format!("{port} of a load balancer"));
        let of_pods = failures
            .iter()
            .map(|(at, error)| format!("{at} of a pod ({error})"));
        let ports = Vec::from_iter(of_pods.chain(of_services).take(MAX_NAMED_PORTS));

        let numbers = failures
            .iter()
            .map(|(at, _)| at.port())
            .chain(low.iter().copied());
        let lowest = numbers.min().filter(|port| *port < first_allowed);
        let message = (!ports.is_empty()).then(|| {
            let remedy = match lowest {
                Some(port) => format!(
                    "use ports from {first_allowed} on, or run `sudo sysctl -w \
                     {FIRST_PORT_SYSCTL}={port}`"
                ),
                None => "free them, or use other ports".to_owned(),
            };
            format!("only pods reach the ports {}: {remedy}", ports.join(", "))
        });
        self.report(PORTS_UNAVAILABLE, "CannotListen", message);
    }

    fn report_other_nodes(&self) {
        let is_other = |node: &Arc<Node>| node.metadata.name.as_ref() != Some(&self.node.name);
        let message = self.nodes.list().iter().any(is_other).then(|| {
            "this node runs without root, so its pods and those of other nodes cannot reach each \
             other: run it as root, or keep its pods away with `kubectl cordon`"
                .to_owned()
        });
        self.report(NETWORK_ISOLATED, "Rootless", message);
    }

    fn report(&self, kind: &'static str, reason: &'static str, message: Option<String>) {
        if self.conditions.report(kind, reason, message.clone())
            && let Some(message) = message
        {
            warn!("{message}");
        }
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
        debug!("{address} does not lead to the machine: {error}");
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

/// Returns the lowest port on which the user may listen.
fn first_unprivileged_port() -> u16 {
    const DEFAULT: u16 = 1024;
    let text = fs::read_to_string(format!("/proc/sys/{}", FIRST_PORT_SYSCTL.replace('.', "/")));
    text.ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(DEFAULT)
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
                env.sleep(INTERVAL).await;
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
