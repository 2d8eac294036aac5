//! Decides which ports are relayed between the machine's network and the node's.

use super::super::linux::traffic::{host_endpoints::target_ports, port};
use crate::worker::network::blocked_ports::Failure;
use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, Service};
use luthier_net::{HostPort, Protocol};
use luthier_net_kube::PROXY_HEALTH_PORT;
use luthier_net_node::rootless::{Forwards, host_port_forwards};
use luthier_runtime::ImageReference;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The number of a machine's listeners that pods reach without declaring them.
const MAX_DISCOVERED_PORTS: usize = 256;

/// The state from which the relays follow.
#[derive(Debug)]
pub(super) struct State {
    /// The node's addresses.
    pub(super) addresses: Vec<IpAddr>,
    /// The pods of this node.
    pub(super) pods: Vec<Arc<Pod>>,
    pub(super) services: Vec<Arc<Service>>,
    /// Whether containers of images are in the node's network at all.
    pub(super) has_pod_network: bool,
    pub(super) denies_host_programs: bool,
    /// The address of host ports that name no specific one, if it is not all.
    pub(super) bind_address: Option<IpAddr>,
    pub(super) kubelet_port: Option<i32>,
    /// The TCP ports of the machine's programs, on addresses of the node other than loopback.
    pub(super) listeners: Vec<SocketAddr>,
}

impl State {
    /// Returns the host ports, which lead from the machine into the node.
    pub(super) fn inward(&self) -> Forwards {
        let pods = self.live_pods();
        pods.flat_map(|pod| self.inward_to(pod)).collect()
    }

    /// Groups the host ports that have failed to open by their pods.
    pub(super) fn owners(
        &self,
        failures: &[(SocketAddr, std::io::Error)],
    ) -> Vec<(Arc<Pod>, Vec<Failure>)> {
        let mut owners = Vec::new();
        for pod in self.pods.iter().filter(|pod| is_live(pod)) {
            let is_own = |at: &SocketAddr| self.inward_to(pod).keys().any(|(_, own)| own == at);
            let own = failures.iter().filter(|(at, _)| is_own(at));
            let own = Vec::from_iter(own.map(|(at, error)| (*at, error.kind())));
            if !own.is_empty() {
                owners.push((pod.clone(), own));
            }
        }
        owners
    }

    fn inward_to(&self, pod: &Pod) -> Forwards {
        let mut forwards = Forwards::new();
        if self.is_on_machine(pod) {
            return forwards;
        }

        let addresses = pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten());
        for pod_ip in addresses.filter_map(|one| one.ip.parse::<IpAddr>().ok()) {
            for declared in declared_ports(pod) {
                forwards.extend(self.host_port(declared, pod_ip));
            }
        }
        forwards
    }

    /// Returns the ports that lead from the node's addresses in its namespace to the same ones on
    /// the machine. None of `inward` is among them, which would be a loop.
    pub(super) fn outward(&self, inward: &Forwards) -> Forwards {
        let mut wanted = BTreeSet::from_iter(port(None, self.kubelet_port));
        // A pod that the node refuses must not open a port while it waits for that.
        let is_refused = |pod: &Pod| self.denies_host_programs && has_host_program(pod);
        let admitted = self.live_pods().filter(|pod| !is_refused(pod));
        for pod in admitted.filter(|pod| self.is_on_machine(pod)) {
            let declared = declared_ports(pod).map(|p| (p.protocol.as_deref(), p.container_port));
            let targets = self.services.iter().flat_map(|one| target_ports(one, pod));
            for (protocol, number) in declared.chain(targets) {
                wanted.extend(port(protocol, Some(number)));
            }
        }
        let at = |ip: &IpAddr| {
            let ip = *ip;
            wanted
                .iter()
                .map(move |(protocol, number)| (*protocol, SocketAddr::new(ip, *number)))
        };
        let named = self.addresses.iter().flat_map(at);

        // This process listens on those for Services, which the node serves inside by itself.
        let served = self.service_ports();
        let listeners = self
            .listeners
            .iter()
            .filter(|one| !served.contains(&one.port()));
        let discovered = listeners
            .take(MAX_DISCOVERED_PORTS)
            .map(|one| (Protocol::Tcp, *one));

        let taken = BTreeSet::from_iter(inward.keys().map(|(protocol, at)| (*protocol, at.port())));
        named
            .chain(discovered)
            .filter(|(protocol, at)| !taken.contains(&(*protocol, at.port())))
            .map(|(protocol, at)| ((protocol, at), at))
            .collect()
    }

    /// Returns the addresses of the kubelet's server.
    pub(super) fn kubelet(&self) -> impl Iterator<Item = SocketAddr> {
        let at = |ip: &IpAddr| Some(SocketAddr::new(*ip, port(None, self.kubelet_port)?.1));
        self.addresses.iter().filter_map(at)
    }

    /// Returns the ports of load balancers.
    fn balanced_ports(&self) -> BTreeSet<u16> {
        let specs = self.services.iter().filter_map(|one| one.spec.as_ref());
        let balanced = specs.filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
        let ports = balanced.flat_map(|spec| spec.ports.iter().flatten());
        ports.filter_map(|one| one.port.try_into().ok()).collect()
    }

    fn service_ports(&self) -> BTreeSet<u16> {
        let mut all = self.balanced_ports();
        all.insert(PROXY_HEALTH_PORT);
        for spec in self.services.iter().filter_map(|one| one.spec.as_ref()) {
            let node_ports = spec.ports.iter().flatten().filter_map(|one| one.node_port);
            let numbers = node_ports.chain(spec.health_check_node_port);
            all.extend(numbers.filter_map(|number| u16::try_from(number).ok()));
        }
        all
    }

    fn host_port(&self, declared: &ContainerPort, pod_ip: IpAddr) -> Forwards {
        let protocol = declared.protocol.as_deref();
        let ports =
            port(protocol, declared.host_port).zip(port(protocol, Some(declared.container_port)));
        let Some(((protocol, outer), (_, inner))) = ports else {
            return Forwards::new();
        };

        let mut host_port = HostPort::new(protocol, outer, inner);
        let given: Option<IpAddr> = declared.host_ip.as_ref().and_then(|ip| ip.parse().ok());
        host_port.address = given
            .filter(|ip| !ip.is_unspecified())
            .or(self.bind_address);
        host_port_forwards(&host_port, pod_ip, &self.addresses)
    }

    fn live_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods
            .iter()
            .map(|pod| &**pod)
            .filter(|pod| is_live(pod))
    }

    fn is_on_machine(&self, pod: &Pod) -> bool {
        !self.has_pod_network || has_host_program(pod)
    }
}

fn is_live(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed"))
}

fn has_host_program(pod: &Pod) -> bool {
    containers(pod)
        .filter_map(|one| one.image.as_deref())
        .any(ImageReference::is_host_program)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let specs = pod.spec.iter();
    specs.flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    })
}

fn declared_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    containers(pod).flat_map(|container| container.ports.iter().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    const NODE: &str = "192.0.2.1";

    fn pod(image: &str, address: &str, phase: &str, ports: Value) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"namespace": "a", "labels": {"app": image}},
            "spec": {"containers": [{"name": "main", "image": image, "ports": ports}]},
            "status": {"phase": phase, "podIPs": [{"ip": address}]},
        });
        Arc::new(from_value(pod).unwrap())
    }

    fn service(namespace: &str, app: &str, port: Value) -> Arc<Service> {
        let spec = json!({"selector": {"app": app}, "ports": [port]});
        Arc::new(from_value(json!({"metadata": {"namespace": namespace}, "spec": spec})).unwrap())
    }

    fn state(pods: Vec<Arc<Pod>>, services: Vec<Arc<Service>>) -> State {
        State {
            addresses: vec![NODE.parse().unwrap()],
            pods,
            services,
            has_pod_network: true,
            denies_host_programs: false,
            bind_address: None,
            kubelet_port: None,
            listeners: Vec::new(),
        }
    }

    fn describe(forwards: &Forwards) -> Vec<String> {
        let line = |((protocol, from), to): (&(Protocol, SocketAddr), _)| {
            format!("{protocol:?} {from} {to}")
        };
        forwards.iter().map(line).collect()
    }

    #[test]
    fn only_host_ports_of_live_containers_lead_into_the_node() {
        let ports =
            |number: u16| json!([{"containerPort": 80, "hostPort": number}, {"containerPort": 81}]);
        let local = json!([{"containerPort": 53, "hostPort": 5353, "protocol": "UDP", "hostIP": "127.0.0.1"}]);
        let pods = vec![
            pod("web", "10.42.0.2", "Running", ports(8080)),
            pod("dns", "10.42.0.3", "Running", local),
            pod("ended", "10.42.0.4", "Failed", ports(8081)),
            pod("host:/bin/web", NODE, "Running", ports(8082)),
        ];

        let expected = [
            "Tcp 0.0.0.0:8080 10.42.0.2:80",
            "Udp 127.0.0.1:5353 10.42.0.3:53",
        ];
        assert_eq!(describe(&state(pods, Vec::new()).inward()), expected);
    }

    #[test]
    fn only_a_service_that_selects_a_host_program_opens_a_port_of_the_machine() {
        let pods = vec![
            pod(
                "host:/bin/web",
                NODE,
                "Running",
                json!([{"containerPort": 8000}]),
            ),
            pod("shared", NODE, "Running", json!([])),
        ];
        let target = |number: u16| json!({"port": 80, "targetPort": number});
        let services = vec![
            service("a", "host:/bin/web", target(8001)),
            service("b", "host:/bin/web", target(22)),
            service("a", "shared", target(5432)),
        ];

        let outward = state(pods, services).outward(&Forwards::new());

        let expected = [8000, 8001].map(|number| format!("Tcp {NODE}:{number} {NODE}:{number}"));
        assert_eq!(describe(&outward), expected);
    }

    #[test]
    fn host_program_that_the_node_refuses_opens_no_port_of_the_machine() {
        let ports = json!([{"containerPort": 5432}]);
        let mut state = state(vec![pod("host:/bin/x", NODE, "Pending", ports)], Vec::new());
        assert_eq!(state.outward(&Forwards::new()).len(), 1);

        state.denies_host_programs = true;

        assert_eq!(state.outward(&Forwards::new()), Forwards::new());
    }

    #[test]
    fn listeners_of_the_relays_themselves_do_not_lead_back_out() {
        let shared = pod(
            "shared",
            NODE,
            "Running",
            json!([{"containerPort": 9100, "hostPort": 9100}]),
        );
        let published = service("a", "web", json!({"port": 80, "nodePort": 30080}));
        let mut state = state(vec![shared], vec![published]);
        let at = |number| SocketAddr::new(NODE.parse().unwrap(), number);
        state.listeners = [5000, 9100, PROXY_HEALTH_PORT, 30080].map(at).into();

        let outward = state.outward(&state.inward());

        assert_eq!(describe(&outward), [format!("Tcp {NODE}:5000 {NODE}:5000")]);
    }
}
