//! Sources: `pkg/proxy/servicechangetracker.go` and `pkg/proxy/endpointschangetracker.go`.

use crate::{
    endpoints::{LocalNode, frontends, health_check},
    health::HealthCheck,
    mesh::Detours,
    occupied::{self, Occupant, Occupied},
    reserved::{Reserved, lists_servers},
    routed::Unrouted,
    service_fields::slice_key,
};
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
};
use luthier_core::Delta;
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{
    Frontend, FrontendKind, Protocol, Service as Target, ServiceDelta, ServiceState,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const DNS_PORT: u16 = 53;
const DNS_NAMESPACE: &str = "kube-system";

/// The Services and EndpointSlices of the cluster, and the dataplane state derived from them. It
/// does no I/O.
#[derive(Debug, Default)]
pub(crate) struct ChangeTracker {
    pub(crate) local_node: LocalNode,
    /// The addresses at which the node itself serves the cluster DNS.
    pub(crate) cluster_dns: Vec<IpAddr>,
    /// The addresses that are not served as ClusterIPs. If set, the Nodes must sync too.
    pub(crate) occupied: Option<Occupied>,
    nodes_synced: bool,
    /// Further addresses that are not served as ClusterIPs. If set, the ServiceCIDRs must sync too.
    pub(crate) unrouted: Option<Unrouted>,
    /// The cluster's own addresses and ports. If set, the Nodes must sync too.
    pub(crate) reserved: Option<Reserved>,
    /// The Services with more than ClusterIPs, which a change of `reserved` can affect.
    exposed: BTreeSet<ObjectKey>,
    /// The first part of each Service that is not served, with the reason.
    refusals: BTreeMap<ObjectKey, String>,
    /// The refusals that are new since the caller last took them.
    pub(crate) unreported: Vec<(Arc<Service>, String)>,
    pub(crate) detours: Detours,
    services: BTreeMap<ObjectKey, Arc<Service>>,
    /// Keyed by Service, then by slice name.
    slices: BTreeMap<ObjectKey, BTreeMap<String, Arc<EndpointSlice>>>,
    services_synced: bool,
    slices_synced: bool,
    /// The Services whose frontends must be recomputed.
    changed: BTreeSet<ObjectKey>,
    /// The Services that claim each frontend. The first by frontend kind, then by name, wins.
    claims: BTreeMap<Frontend, BTreeMap<ObjectKey, Target>>,
    claimed: BTreeMap<ObjectKey, BTreeSet<Frontend>>,
    desired: ServiceState,
    pub(crate) health_checks: BTreeMap<ObjectKey, HealthCheck>,
}

impl ChangeTracker {
    pub(crate) fn new(local_node: LocalNode) -> Self {
        Self {
            local_node,
            ..Self::default()
        }
    }

    /// Returns whether a Service is served at this TCP port of one of the node's own addresses.
    pub(crate) fn serves_on_node(&self, port: u16) -> bool {
        self.local_node.addresses.iter().any(|address| {
            let frontend = Frontend::address(*address, luthier_net::Protocol::Tcp, port);
            self.claims.contains_key(&frontend)
        })
    }

    pub(crate) fn service(&mut self, delta: Delta<Service>) {
        match delta {
            Delta::Upsert { new, .. } => {
                let key = key_of(&*new);
                if let Some(reserved) = &mut self.reserved {
                    reserved.observe_service(&new);
                }
                self.services.insert(key.clone(), new);
                self.changed.insert(key);
            }
            Delta::Delete(old) => {
                let key = key_of(&*old);
                self.services.remove(&key);
                self.refusals.remove(&key);
                self.changed.insert(key);
            }
            Delta::Synced => self.services_synced = true,
            _ => {}
        }
    }

    pub(crate) fn slice(&mut self, delta: Delta<EndpointSlice>) {
        let (old, new) = match delta {
            Delta::Upsert { old, new } => (old, Some(new)),
            Delta::Delete(old) => (Some(old), None),
            Delta::Synced => return self.slices_synced = true,
            _ => return,
        };
        if let Some(reserved) = &mut self.reserved {
            reserved.observe_slice(old.as_deref(), new.as_deref());
        }
        if let Some(servers) = new.as_deref().and_then(occupied::of_api_servers) {
            self.occupy(Occupant::ApiServers, servers);
        }
        if let Some((service, name)) = old.as_deref().and_then(slice_key) {
            if let Some(slices) = self.slices.get_mut(&service) {
                slices.remove(&name);
                if slices.is_empty() {
                    self.slices.remove(&service);
                }
            }
            self.changed.insert(service);
        }
        if let Some((new, (service, name))) = new.and_then(|n| slice_key(&n).map(|s| (n, s))) {
            let slices = self.slices.entry(service.clone()).or_default();
            slices.insert(name, new);
            self.changed.insert(service);
        }
    }

    /// Follows the zone of this node, and returns whether it changed.
    pub(crate) fn node(&mut self, delta: Delta<Node>) -> bool {
        let Delta::Upsert { new, .. } = delta else {
            return false;
        };
        let labels = new.metadata.labels.as_ref();
        let zone = labels.and_then(|labels| labels.get(ZONE_LABEL));
        if new.metadata.name != self.local_node.node || zone == self.local_node.zone.as_ref() {
            return false;
        }
        self.local_node.zone = zone.cloned();
        self.recompute_all();
        true
    }

    /// Follows the addresses and pod ranges of all Nodes. Returns whether a sync is due.
    pub(crate) fn occupant(&mut self, delta: Delta<Node>) -> bool {
        match delta {
            Delta::Upsert { new, .. } => {
                let ranges = occupied::of_node(&new);
                self.occupy(Occupant::Node(key_of(&*new).name), ranges)
            }
            Delta::Delete(old) => self.occupy(Occupant::Node(key_of(&*old).name), vec![]),
            Delta::Synced => !std::mem::replace(&mut self.nodes_synced, true),
            _ => false,
        }
    }

    /// Follows the reserved addresses and ports of all Nodes. Returns whether a sync is due.
    pub(crate) fn reserve_node(&mut self, delta: Delta<Node>) -> bool {
        let Some(reserved) = &mut self.reserved else {
            return false;
        };
        match delta {
            Delta::Upsert { new, .. } => reserved.set_node(key_of(&*new).name, Some(&*new)),
            Delta::Delete(old) => reserved.set_node(key_of(&*old).name, None),
            Delta::Synced => return !std::mem::replace(&mut reserved.has_all_nodes, true),
            _ => {}
        }
        reserved.has_changed
    }

    pub(crate) fn service_cidr(&mut self, delta: Delta<ServiceCIDR>) {
        if self.unrouted.as_mut().is_some_and(|u| u.update(delta)) {
            self.recompute_all();
        }
    }

    /// Replaces the detours, and returns whether they differed.
    pub(crate) fn set_detours(&mut self, detours: Detours) -> bool {
        if detours == self.detours {
            return false;
        }
        self.detours = detours;
        self.recompute_all();
        true
    }

    pub(crate) fn recompute_all(&mut self) {
        self.changed.extend(self.services.keys().cloned());
    }

    /// Replaces the ranges of an occupant. Returns whether any Service is to be recomputed.
    fn occupy(&mut self, occupant: Occupant, ranges: Vec<IpNet>) -> bool {
        let Some(occupied) = &mut self.occupied else {
            return false;
        };
        for range in occupied.set(occupant, ranges) {
            let first = Frontend::address(range.network(), Protocol::Tcp, 0);
            let is_inside = |f: &Frontend| f.address.is_some_and(|a| range.contains(&a));
            let inside = self.claims.range(first..).take_while(|(f, _)| is_inside(f));
            let services = inside.flat_map(|(_, claims)| claims.keys());
            self.changed.extend(services.cloned());
        }
        !self.changed.is_empty()
    }

    /// Replaces the addresses at which an endpoint without a node name is local.
    pub(crate) fn set_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses != self.local_node.addresses {
            self.local_node.addresses = addresses;
            self.recompute_all();
        }
    }

    /// Applies the pending changes to the desired state, and returns their delta. Returns `None` if
    /// nothing changed or the caches have not synced.
    pub(crate) fn take_delta(&mut self) -> Option<ServiceDelta> {
        let awaits_nodes = self.occupied.is_some() && !self.nodes_synced;
        let awaits_ranges = self.unrouted.as_ref().is_some_and(|u| !u.is_synced);
        if !(self.services_synced && self.slices_synced) || awaits_nodes || awaits_ranges {
            return None;
        }
        if let Some(reserved) = &mut self.reserved {
            if !reserved.has_all_nodes {
                return None;
            }
            if std::mem::take(&mut reserved.has_changed) {
                self.changed.extend(self.exposed.iter().cloned());
            }
        }

        let mut touched = BTreeSet::new();
        for key in std::mem::take(&mut self.changed) {
            let mut refusal = None;
            let slices = self.slices_of(&key, &mut refusal);
            let service = self.services.get(&key);
            match service.and_then(|s| health_check(s, slices.iter(), &self.local_node)) {
                Some(check) => self.health_checks.insert(key.clone(), check),
                None => self.health_checks.remove(&key),
            };
            let mut current = service
                .map(|s| frontends(s, slices.iter(), &self.local_node))
                .unwrap_or_default();
            current.retain(|frontend, target| self.may_claim(&key, frontend, target, &mut refusal));
            self.remove_reserved(&key, &mut current, &mut refusal);
            self.set_refusal(&key, refusal);

            let before = self.claimed.remove(&key).unwrap_or_default();
            for frontend in before.into_iter().filter(|f| !current.contains_key(f)) {
                if let Some(claims) = self.claims.get_mut(&frontend) {
                    claims.remove(&key);
                    if claims.is_empty() {
                        self.claims.remove(&frontend);
                    }
                }
                touched.insert(frontend);
            }
            if !current.is_empty() {
                self.claimed
                    .insert(key.clone(), current.keys().copied().collect());
            }
            for (frontend, target) in current {
                touched.insert(frontend);
                let claims = self.claims.entry(frontend).or_default();
                claims.insert(key.clone(), target);
            }
        }
        let changes = touched.into_iter().map(|f| (f, self.winner(&f).cloned()));
        let changes = changes.filter(|(f, target)| self.desired.services.get(f) != target.as_ref());
        let (from, set) = (self.desired.generation, changes.collect::<Vec<_>>());
        if set.is_empty() && from > 0 {
            return None;
        }
        let delta = ServiceDelta::new(from, from + 1, set);
        self.desired
            .apply(&delta)
            .expect("the delta starts at the current generation");
        Some(delta)
    }

    /// Returns the slices of a Service. That of the API has only those which the servers write.
    fn slices_of(&self, key: &ObjectKey, refusal: &mut Option<String>) -> Vec<Arc<EndpointSlice>> {
        let Some(slices) = self.slices.get(key) else {
            return Vec::new();
        };
        let is_guarded = self.reserved.is_some() && *key == occupied::api_servers_key();
        let served = slices
            .values()
            .filter(|slice| !is_guarded || lists_servers(slice));
        let served = Vec::from_iter(served.map(|slice| self.detours.apply(slice)));
        if served.len() < slices.len() {
            *refusal =
                Some("only the servers' EndpointSlices are served: delete the others".into());
        }
        served
    }

    /// Removes the frontends, endpoints and health check of a Service that are the cluster's own.
    fn remove_reserved(
        &mut self,
        key: &ObjectKey,
        frontends: &mut BTreeMap<Frontend, Target>,
        refusal: &mut Option<String>,
    ) {
        let Some(reserved) = &self.reserved else {
            return;
        };
        let check = self.health_checks.get(key).map(|check| check.port);
        if check.is_some()
            || frontends
                .values()
                .any(|target| target.kind != FrontendKind::ClusterIp)
        {
            self.exposed.insert(key.clone());
        } else {
            self.exposed.remove(key);
        }

        let in_use = "the cluster uses it: choose another address or port";
        let closed = "no pod has that port of the machine: create the Service in kube-system";
        let mut refuse = |part: String, why: &str| {
            refusal.get_or_insert_with(|| format!("{part} is not served, because {why}"));
        };
        frontends.retain(|frontend, target| {
            // The node's firewall admits whatever is translated from an address of its DNS.
            let is_at_dns = target.kind == FrontendKind::ExternalIp
                && frontend
                    .address
                    .is_some_and(|ip| self.cluster_dns.contains(&ip));
            if is_at_dns || reserved.has_frontend(key, frontend, target.kind) {
                refuse(frontend.to_string(), in_use);
                return false;
            }
            if let Some(endpoint) = reserved.remove_endpoints(key, frontend.protocol, target) {
                let port = (frontend.protocol, endpoint.port());
                let why = if reserved.is_closed(endpoint.ip(), port) {
                    closed
                } else {
                    in_use
                };
                refuse(format!("the endpoint {endpoint} of {frontend}"), why);
            }
            true
        });
        if let Some(port) = check.filter(|port| reserved.has_local_port((Protocol::Tcp, *port))) {
            refuse(format!("the health check node port {port}"), in_use);
            self.health_checks.remove(key);
        }
    }

    fn set_refusal(&mut self, key: &ObjectKey, refusal: Option<String>) {
        let before = self.refusals.remove(key);
        let Some((service, refusal)) = self.services.get(key).zip(refusal) else {
            return;
        };
        if before.as_ref() != Some(&refusal) {
            tracing::warn!("Service {key}: {refusal}");
            self.unreported.push((service.clone(), refusal.clone()));
        }
        self.refusals.insert(key.clone(), refusal);
    }

    /// Returns the claim to a frontend that is served.
    fn winner(&self, frontend: &Frontend) -> Option<&Target> {
        let is_servable = |claim: &&Target| {
            let cluster_ip = frontend
                .address
                .filter(|_| claim.kind == FrontendKind::ClusterIp);
            let Some(obstacle) = cluster_ip.and_then(|address| self.obstacle(address)) else {
                return true;
            };
            tracing::warn!(
                "Service {} is not served at {frontend}, which is {obstacle}: if that lasts, \
                 recreate it with another ClusterIP",
                claim.name
            );
            false
        };
        let claims = self.claims.get(frontend)?.values();
        claims.filter(is_servable).min_by_key(|claim| claim.kind)
    }

    /// Returns the reason, if any, why this node does not serve `address` as a ClusterIP.
    fn obstacle(&self, address: IpAddr) -> Option<&'static str> {
        let occupied = self.occupied.as_ref();
        if occupied.is_some_and(|o| o.is_exempt(address)) {
            None
        } else if occupied.is_some_and(|o| o.contains(address)) {
            Some("the address of a node, a pod or an API server")
        } else if self.unrouted.as_ref().is_some_and(|u| u.contains(address)) {
            Some("in a ServiceCIDR that this node does not route")
        } else {
            None
        }
    }

    /// Returns whether a Service may have a frontend, which is so for all but the cluster DNS's.
    ///
    /// The API rejects such a Service, but not one that was stored earlier, and it does not know
    /// an address that only this node uses.
    fn may_claim(
        &self,
        service: &ObjectKey,
        frontend: &Frontend,
        target: &Target,
        refusal: &mut Option<String>,
    ) -> bool {
        let is_dns = |ip: &IpAddr| frontend.port == DNS_PORT && self.cluster_dns.contains(ip);
        let Some(address) = frontend.address.filter(is_dns) else {
            return true;
        };
        if service.namespace == DNS_NAMESPACE && target.kind == FrontendKind::ClusterIp {
            return !target.endpoints.is_empty();
        }
        *refusal = Some(format!(
            "it is not served on port {DNS_PORT} of {address}, which belongs to the cluster DNS: \
             give it another address"
        ));
        false
    }

    /// Returns the full desired state of the dataplane.
    pub(crate) fn full(&self) -> ServiceState {
        self.desired.clone()
    }
}
