//! Derives an agent's DNS names and published ports from the running work.

use crate::fleet::{network::Endpoint, service::Service};
use luthier_net_node::{Backend, NodePorts};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{IpAddr, SocketAddr},
};

#[derive(Debug, Default)]
pub(super) struct Names {
    work: BTreeMap<String, Endpoint>,
    /// The names of the works in each service that has any.
    members: BTreeMap<String, BTreeSet<String>>,
    /// The names whose addresses may have changed since they were last taken.
    changed: BTreeSet<String>,
    are_ports_taken: bool,
}

impl Names {
    /// Adds, replaces or removes a work.
    pub(super) fn set(&mut self, work: String, endpoint: Option<Endpoint>) {
        if let Some(left) = self.work.remove(&work).and_then(|old| old.service) {
            let members = self.members.entry(left.name.clone()).or_default();
            members.remove(&work);
            if members.is_empty() {
                self.members.remove(&left.name);
            }
            self.touch(&left);
        }

        if let Some(endpoint) = endpoint {
            if let Some(joined) = &endpoint.service {
                let members = self.members.entry(joined.name.clone()).or_default();
                members.insert(work.clone());
                self.touch(joined);
            }
            self.work.insert(work.clone(), endpoint);
        }
        self.changed.insert(work);
    }

    /// Returns the names that have changed since the last call. `None` removes one.
    pub(super) fn take_changes(&mut self) -> impl Iterator<Item = (String, Option<Backend>)> {
        mem::take(&mut self.changed).into_iter().map(|name| {
            let backend = self.addresses(&name).map(Backend::new);
            (name, backend)
        })
    }

    /// Drops the changes that are removals, for a network that has no names yet.
    pub(super) fn forget_removals(&mut self) {
        self.changed
            .retain(|name| self.work.contains_key(name) || self.members.contains_key(name));
    }

    /// Returns all published ports, unless they are as at the last call.
    pub(super) fn take_ports(&mut self) -> Option<NodePorts> {
        if mem::replace(&mut self.are_ports_taken, true) {
            return None;
        }

        let mut all = NodePorts::new();
        for (service, members) in &self.members {
            let mut own = self.ports_of(members);
            for ((_, port), _) in own.extract_if(.., |port, _| all.contains_key(port)) {
                tracing::warn!(service, port, "another service has published the port");
            }
            all.extend(own);
        }
        Some(all)
    }

    fn touch(&mut self, service: &Service) {
        self.changed.insert(service.name.clone());
        self.are_ports_taken &= service.ports.is_empty();
    }

    fn addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        let Some(members) = self.members.get(name) else {
            return Some(self.work.get(name)?.addresses.clone());
        };
        let addresses = members.iter().flat_map(|work| &self.work[work].addresses);
        Some(addresses.copied().collect())
    }

    fn ports_of(&self, members: &BTreeSet<String>) -> NodePorts {
        let mut ports = NodePorts::new();
        for Endpoint { addresses, service } in members.iter().map(|work| &self.work[work]) {
            for port in service.iter().flat_map(|service| &service.ports) {
                let targets = ports.entry((port.protocol, port.published)).or_default();
                targets.extend(addresses.iter().map(|ip| SocketAddr::new(*ip, port.target)));
            }
        }
        ports
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_net::Protocol::Tcp;

    fn ip(host: u8) -> IpAddr {
        [10, 88, 1, host].into()
    }

    fn member(service: &str, host: u8, target: u16) -> Option<Endpoint> {
        Some(Endpoint {
            addresses: vec![ip(host)],
            service: Some(Service::new(service).with_port(Tcp, 8080, target)),
        })
    }

    #[test]
    fn service_hides_the_work_of_its_name_until_its_last_member_leaves() {
        let mut names = Names::default();
        names.set("web".into(), member("other", 1, 80));
        names.set("a".into(), member("web", 2, 80));
        names.set("b".into(), member("web", 3, 80));
        let changes = BTreeMap::from_iter(names.take_changes());
        assert_eq!(changes["web"], Some(Backend::new(vec![ip(2), ip(3)])));

        names.set("a".into(), None);
        names.set("b".into(), None);
        let changes = BTreeMap::from_iter(names.take_changes());
        assert_eq!(changes["web"], Some(Backend::new(vec![ip(1)])));
        assert_eq!(changes["a"], None);
        assert!(!changes.contains_key("other"));
    }

    #[test]
    fn port_leads_to_each_members_own_target_and_never_to_two_services() {
        let mut names = Names::default();
        names.set("old".into(), member("web", 1, 80));
        names.set("young".into(), member("web", 2, 81));
        names.set("rival".into(), member("api", 3, 80));
        assert_eq!(
            names.take_ports().unwrap()[&(Tcp, 8080)],
            [(ip(3), 80).into()]
        );
        assert_eq!(names.take_ports(), None);

        names.set("rival".into(), None);
        let both = [(ip(1), 80).into(), (ip(2), 81).into()];
        assert_eq!(names.take_ports().unwrap()[&(Tcp, 8080)], both);
    }
}
