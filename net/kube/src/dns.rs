//! The loop that fills the cluster DNS zone from Services and EndpointSlices.

mod customization;

pub use customization::DnsCustomization;

use futures::StreamExt;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::lock;
use luthier_kube::{Informers, ObjectKey, Objects, key_of};
use luthier_macros::async_impl;
use luthier_net_dns::{self as dns, Endpoint, Port, Zone};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{Arc, Mutex},
};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The predecessor of `publishNotReadyAddresses`, which the DNS specification still names.
const TOLERATE_UNREADY: &str = "service.alpha.kubernetes.io/tolerate-unready-endpoints";

/// A control loop that keeps a [`Zone`] equal to the cluster's Services and EndpointSlices.
///
/// A change rebuilds only the records of the affected Service. The zone is marked as synced once
/// both caches have synced. While the API server is unreachable, the zone keeps its records.
#[derive(Debug)]
pub struct DnsRecords {
    services: Objects<Service>,
    slices: Objects<EndpointSlice>,
    zone: Zone,
    index: Arc<Mutex<Index>>,
    /// Keeps the watches running.
    _informers: Option<Informers>,
}

impl DnsRecords {
    /// Creates a loop that fills `zone`. The client must be allowed to list and watch both kinds.
    pub fn new(informers: &Informers, zone: Zone) -> Self {
        Self {
            _informers: Some(informers.clone()),
            ..Self::over(informers.all(), informers.all(), zone)
        }
    }

    /// Creates the loop over caches that the caller fills.
    fn over(services: Objects<Service>, slices: Objects<EndpointSlice>, zone: Zone) -> Self {
        Self {
            services,
            slices,
            zone,
            index: Arc::default(),
            _informers: None,
        }
    }
}

#[async_impl]
impl ControlLoop for DnsRecords {
    /// One key for the zone: the index records which Services changed.
    type Key = ();
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "dns-records"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        let index = self.index.clone();
        sources.stream(self.services.subscribe().map(move |delta| {
            lock(&index).service_changed(delta);
            vec![()]
        }));
        let index = self.index.clone();
        sources.stream(self.slices.subscribe().map(move |delta| {
            lock(&index).slice_changed(delta);
            vec![()]
        }));
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next, Infallible> {
        let Some(changed) = lock(&self.index).take_changed() else {
            return Ok(Next::Done);
        };
        for key in changed {
            let records = lock(&self.index).records(&key);
            match records {
                None => self.zone.remove(&key.namespace, &key.name),
                Some(records) => {
                    if let Err(error) = self.zone.set(&key.namespace, &key.name, records) {
                        let error = luthier_env::error_chain(&error);
                        tracing::warn!("Service {key} has no DNS records: {error}");
                    }
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        self.zone.set_synced();
        Ok(Next::Done)
    }
}

/// Services with their EndpointSlices, and which of them the zone does not reflect yet.
#[derive(Debug, Default)]
struct Index {
    services: BTreeMap<ObjectKey, Arc<Service>>,
    /// Keyed by Service and slice name.
    slices: BTreeMap<(ObjectKey, String), Arc<EndpointSlice>>,
    changed: BTreeSet<ObjectKey>,
    services_synced: bool,
    slices_synced: bool,
}

impl Index {
    fn service_changed(&mut self, delta: Delta<Service>) {
        match delta {
            Delta::Upsert { new, .. } => {
                self.changed.insert(key_of(&*new));
                self.services.insert(key_of(&*new), new);
            }
            Delta::Delete(old) => {
                self.changed.insert(key_of(&*old));
                self.services.remove(&key_of(&*old));
            }
            Delta::Synced => self.services_synced = true,
            _ => {}
        }
    }

    fn slice_changed(&mut self, delta: Delta<EndpointSlice>) {
        let (old, new) = match delta {
            Delta::Upsert { old, new } => (old, Some(new)),
            Delta::Delete(old) => (Some(old), None),
            Delta::Synced => return self.slices_synced = true,
            _ => return,
        };
        if let Some(key) = old.as_deref().and_then(slice_key) {
            self.slices.remove(&key);
            self.changed.insert(key.0);
        }
        if let Some(new) = new
            && let Some(key) = slice_key(&new)
        {
            self.changed.insert(key.0.clone());
            self.slices.insert(key, new);
        }
    }

    /// Takes the changed Services. Returns `None` until both caches have synced, so that partial
    /// records are never served.
    fn take_changed(&mut self) -> Option<BTreeSet<ObjectKey>> {
        (self.services_synced && self.slices_synced).then(|| std::mem::take(&mut self.changed))
    }

    fn records(&self, key: &ObjectKey) -> Option<dns::Service> {
        let slices = self.slices.range((key.clone(), String::new())..);
        let slices = slices.take_while(|((service, _), _)| service == key);
        records(self.services.get(key)?, slices.map(|(_, slice)| &**slice))
    }
}

fn slice_key(slice: &EndpointSlice) -> Option<(ObjectKey, String)> {
    let service = slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    let key = key_of(slice);
    Some((ObjectKey::new(key.namespace, service), key.name))
}

/// Returns the DNS description of a Service, or `None` if it has no DNS name.
fn records<'a>(
    service: &Service,
    slices: impl Iterator<Item = &'a EndpointSlice>,
) -> Option<dns::Service> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return spec.external_name.as_ref().map(dns::Service::external_name);
    }
    let annotations = service.metadata.annotations.as_ref();
    let tolerate = annotations.and_then(|all| all.get(TOLERATE_UNREADY));
    let publish_unready =
        spec.publish_not_ready_addresses == Some(true) || tolerate.is_some_and(|v| v == "true");
    let endpoints = slices.flat_map(|slice| endpoints(slice, publish_unready));

    let listed = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    if listed.clone().any(|address| address == "None") {
        return Some(dns::Service::headless(endpoints));
    }
    let addresses: BTreeSet<_> = listed.filter_map(|address| address.parse().ok()).collect();
    let ports = spec.ports.iter().flatten();
    let ports = ports.filter_map(|p| port(p.name.as_deref(), p.protocol.as_deref(), p.port));
    (!addresses.is_empty())
        .then(|| dns::Service::cluster_ip(addresses, ports).with_endpoints(endpoints))
}

fn endpoints(slice: &EndpointSlice, publish_unready: bool) -> Vec<Endpoint> {
    if slice.address_type == "FQDN" {
        return vec![];
    }
    let ports = slice.ports.iter().flatten();
    let ports: Arc<[Port]> = ports
        .filter_map(|p| port(p.name.as_deref(), p.protocol.as_deref(), p.port?))
        .collect();
    let mut published = vec![];
    for endpoint in slice.endpoints.iter().flatten() {
        // The API defines an absent condition as ready.
        let ready = endpoint.conditions.as_ref().and_then(|c| c.ready);
        if ready == Some(false) && !publish_unready {
            continue;
        }
        for address in endpoint.addresses.iter().filter_map(|a| a.parse().ok()) {
            let unnamed = Endpoint::new(address, ports.clone());
            published.push(match endpoint.hostname.as_deref() {
                Some(hostname) if !hostname.is_empty() => unnamed.with_hostname(hostname),
                _ => unnamed,
            });
        }
    }
    published
}

fn port(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Port> {
    let (name, protocol) = (name.unwrap_or_default(), protocol.unwrap_or("TCP"));
    Some(Port::new(name, protocol, number.try_into().ok()?))
}

#[cfg(test)]
mod tests;
