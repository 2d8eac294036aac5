//! Turns named backends into DNS records and services.

use super::{
    dataplane::{Dataplane, NodePorts, services_of},
    report,
};
use crate::{
    address::Latest, network::NodeNetwork, options::NetworkOptions, services::NodeServices,
};
use ipnet::IpNet;
use luthier_env::{Cancel, Impact, error_chain, lock};
use luthier_net::{Error, ErrorKind, Frontend, Protocol, Result, Service, ServiceState};
use luthier_net_dns::{self as dns, Zone};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};
use tokio::sync::Notify;

/// The part of the zone that has the backends.
const NAMESPACE: &str = "default";

/// The pods behind one name.
///
/// The name resolves to their addresses, or to the service addresses if it has any.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Backend {
    addresses: Vec<IpAddr>,
    /// The pods' port behind each service port.
    ports: BTreeMap<Frontend, u16>,
}

impl Backend {
    /// Creates the backend of the pods with `addresses`.
    pub fn new(addresses: Vec<IpAddr>) -> Self {
        Self {
            addresses,
            ports: BTreeMap::new(),
        }
    }

    /// Spreads the connections to `service`, an address of the service ranges, over the port
    /// `target` of the pods in its IP family.
    pub fn with_service_port(
        mut self,
        protocol: Protocol,
        service: SocketAddr,
        target: u16,
    ) -> Self {
        self.ports.insert(
            Frontend::address(service.ip(), protocol, service.port()),
            target,
        );
        self
    }

    fn records(&self) -> dns::Service {
        let services = BTreeSet::from_iter(self.ports.keys().filter_map(|port| port.address));
        let pods = self.addresses.iter().map(|ip| dns::Endpoint::new(*ip, []));
        dns::Service::cluster_ip(services, []).with_endpoints(pods)
    }
}

#[derive(Debug)]
pub(super) struct Backends {
    zone: Zone,
    pub(super) domain: String,
    ranges: Vec<IpNet>,
    dns: Vec<IpAddr>,
    table: Mutex<Table>,
    changed: Notify,
    pub(super) node_ports: Latest<NodePorts>,
}

#[derive(Debug, Default)]
struct Table {
    /// The service ports of each backend.
    names: BTreeMap<String, Vec<Frontend>>,
    services: BTreeMap<Frontend, Service>,
    is_complete: bool,
}

impl Table {
    fn remove(&mut self, name: &str) {
        for frontend in self.names.remove(name).unwrap_or_default() {
            self.services.remove(&frontend);
        }
    }
}

impl Backends {
    pub(super) fn new(zone: Zone, options: &NetworkOptions) -> Self {
        Self {
            zone,
            domain: format!("{NAMESPACE}.svc.{}", options.domain),
            ranges: options.services.clone(),
            dns: options.dns.clone(),
            table: Mutex::default(),
            changed: Notify::new(),
            node_ports: Latest::new(NodePorts::new()),
        }
    }

    pub(super) fn set(&self, name: &str, backend: Option<Backend>) -> Result<()> {
        let mut table = lock(&self.table);
        match backend {
            Some(backend) => self.insert(&mut table, name, &backend)?,
            None => {
                table.remove(&name.to_ascii_lowercase());
                self.zone.remove(NAMESPACE, name);
            }
        }
        self.changed.notify_one();
        Ok(())
    }

    pub(super) fn replace(&self, all: BTreeMap<String, Backend>) -> Result<()> {
        let mut table = lock(&self.table);
        let old = std::mem::take(&mut *table);
        let mut result = Ok(());
        for (name, backend) in &all {
            result = result.and(self.insert(&mut table, name, backend));
        }
        for name in old.names.keys() {
            if !table.names.contains_key(name) {
                self.zone.remove(NAMESPACE, name);
            }
        }

        table.is_complete = true;
        self.zone.set_synced();
        self.changed.notify_one();
        result
    }

    fn insert(&self, table: &mut Table, name: &str, backend: &Backend) -> Result<()> {
        let refused = |kind| Error::new(kind, "set the backend", name);
        if let Some(kind) = self.refusal(table, name, backend) {
            return Err(refused(kind));
        }
        let set = self.zone.set(NAMESPACE, name, backend.records());
        set.map_err(|error| refused(ErrorKind::Unsupported(error_chain(&error))))?;

        table.remove(name);
        for (frontend, target) in &backend.ports {
            let is_ipv4 = frontend.address.is_some_and(|ip| ip.is_ipv4());
            let pods = backend
                .addresses
                .iter()
                .filter(|ip| ip.is_ipv4() == is_ipv4);
            let service = Service::new(name, pods.map(|ip| SocketAddr::new(*ip, *target)));
            table.services.insert(*frontend, service);
        }
        table
            .names
            .insert(name.to_owned(), backend.ports.keys().copied().collect());
        Ok(())
    }

    fn refusal(&self, table: &Table, name: &str, backend: &Backend) -> Option<ErrorKind> {
        if name != name.to_ascii_lowercase() {
            return Some(ErrorKind::Unsupported("a name is in lower case".into()));
        }
        let is_usable = |ip: IpAddr| {
            !self.dns.contains(&ip) && self.ranges.iter().any(|range| range.contains(&ip))
        };
        for (frontend, target) in &backend.ports {
            if !frontend.address.is_some_and(is_usable) || frontend.port == 0 || *target == 0 {
                return Some(ErrorKind::Unsupported(format!(
                    "{frontend} to port {target}: expected ports other than 0, and an address of \
                     {:?} other than that of DNS",
                    self.ranges
                )));
            }
            if let Some(other) = table.services.get(frontend).filter(|s| s.name != name) {
                return Some(ErrorKind::Taken(format!("{frontend} (by {})", other.name)));
            }
        }
        None
    }

    /// Keeps the dataplane in step until `stop`.
    pub(super) async fn serve(
        self: Arc<Self>,
        network: NodeNetwork,
        services: NodeServices,
        stop: Cancel,
    ) {
        let env = &network.inputs.env;
        let check = env.check("services", "the service addresses", Impact::Unhealthy);
        let mut dataplane = Dataplane::new(services.dataplane());
        loop {
            let addresses = network.inputs.addresses.get();
            let ports = self.node_ports.get();
            let outcome = match self.state(&network.pods().ranges().pods) {
                Some(next) => dataplane.sync(&addresses, next).await,
                None => Ok(()),
            };
            let pause = report(&check, outcome);
            luthier_env::select! {
                () = stop.cancelled() => return,
                () = self.changed.notified() => {}
                _ = self.node_ports.other_than(&ports) => {}
                _ = network.inputs.addresses.other_than(&addresses) => {}
                () = env.sleep(pause) => {}
            }
        }
    }

    /// Returns the services of a node with the pod ranges `own`, once all are known.
    fn state(&self, own: &[IpNet]) -> Option<ServiceState> {
        let table = lock(&self.table);
        let mut services = table.is_complete.then(|| table.services.clone())?;
        services.extend(services_of(&self.node_ports.get()));
        for endpoint in services.values_mut().flat_map(|s| &mut s.endpoints) {
            endpoint.local = own
                .iter()
                .any(|range| range.contains(&endpoint.address.ip()));
        }
        Some(ServiceState::new(1, services))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_net_linux::NodeId;

    fn backends() -> Backends {
        let options = NetworkOptions::new(NodeId::new(1), "unused")
            .with_service_ranges(vec!["10.43.0.0/16".parse().unwrap()])
            .with_dns("test", vec![[10, 43, 0, 10].into()]);
        Backends::new(Zone::new("test").unwrap(), &options)
    }

    fn at(service: &str) -> Backend {
        Backend::new(vec![[10, 42, 0, 2].into()]).with_service_port(
            Protocol::Tcp,
            service.parse().unwrap(),
            80,
        )
    }

    #[test]
    fn services_of_the_last_run_stay_until_all_backends_are_known() {
        let backends = backends();
        backends.set("web", Some(at("10.43.0.1:80"))).unwrap();
        assert_eq!(backends.state(&[]), None);

        backends.replace(BTreeMap::new()).unwrap();
        assert!(backends.state(&[]).unwrap().services.is_empty());
    }

    #[test]
    fn bad_backend_is_refused_and_changes_nothing() {
        let backends = backends();
        backends
            .replace([("web".to_owned(), at("10.43.0.1:80"))].into())
            .unwrap();
        let before = backends.state(&[]);

        for (name, service, fault) in [
            ("other", "10.43.0.1:80", "(by web) is taken"),
            ("web", "192.0.2.1:80", "10.43.0.0/16"),
            ("web", "10.43.0.10:53", "that of DNS"),
            ("web", "10.43.0.1:0", "other than 0"),
            ("Web", "10.43.0.2:80", "lower case"),
            ("a.b", "10.43.0.2:80", "a label"),
        ] {
            let error = backends.set(name, Some(at(service))).unwrap_err();
            assert!(error.to_string().contains(fault), "{error}");
            assert_eq!(backends.state(&[]), before);
        }
    }
}
