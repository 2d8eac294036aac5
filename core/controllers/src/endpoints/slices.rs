//! The EndpointSlice controller, for Services with a selector.
//!
//! Sources: `pkg/controller/endpointslice/endpointslice_controller.go` and
//! `k8s.io/endpointslice/reconciler.go`.

use super::{
    backends::{addresses, families, family, has_managed_endpoints, hostname, is_headless, port},
    batching::{Batching, backends_of},
    packing::{Group, Groups, pack, port_key},
    slice_control::SliceControl,
    topology,
    trigger_time::TriggerTimes,
};
use crate::{
    error::{Error, Result},
    pod_status::{is_ready, node},
    time::debounce,
};
use k8s_openapi::{
    api::{
        core::v1::{Node, ObjectReference, Service},
        discovery::v1::{
            Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode,
            ForZone,
        },
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, ObjectsExt, TrimmedPod, controller_of, owned_by};
use luthier_macros::async_impl;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The maximum number of endpoints in one slice.
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// The controller that publishes the pods of each Service in EndpointSlices.
#[derive(Debug)]
pub(crate) struct EndpointSliceController {
    pub(crate) services: Objects<Service>,
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) slices: SliceControl,
    pub(crate) batching: Batching,
    pub(crate) trigger_times: TriggerTimes,
    /// The Services whose topology-aware hints were computed from the current nodes.
    pub(crate) hinted: Arc<Mutex<BTreeSet<ObjectKey>>>,
}

#[async_impl]
impl ControlLoop for EndpointSliceController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "endpointslice-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        self.batching.sources(s, &self.services, &self.pods);
        self.slices.source(s, MANAGER);

        let hinted = self.hinted.clone();
        let nodes = self.nodes.when(topology::node_changed);
        s.watch(&*nodes, move |_: &Node| {
            Vec::from_iter(std::mem::take(&mut *lock(&hinted)))
        });
    }

    fn priority(&self, key: &ObjectKey) -> i32 {
        self.batching.priority(key)
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.batching.reconcile(cx, key, self.sync(cx, key)).await
    }
}

impl EndpointSliceController {
    async fn sync(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let existing = self.slices.of(key, MANAGER).await;
        let service = self.services.get(key);
        if service.is_none() {
            self.trigger_times.forget(key);
        }
        let Some(service) = service.filter(|s| has_managed_endpoints(s)) else {
            // The Service was deleted or no longer selects pods.
            lock(&self.hinted).remove(key);
            return self.slices.clear(key, existing).await;
        };
        self.nodes.ready().await;
        let pods = backends_of(&service, &self.pods);

        let zone = |p: &TrimmedPod| {
            let name = node(p).unwrap_or("");
            let node = self.nodes.get(&ObjectKey::new("", name))?;
            let zone = node.labels().get(topology::ZONE_LABEL);
            Some(zone.filter(|zone| !zone.is_empty()).cloned())
        };
        let publish_not_ready = service
            .spec
            .as_ref()
            .and_then(|s| s.publish_not_ready_addresses)
            == Some(true);
        let placed: Vec<_> = pods
            .iter()
            .filter_map(|p| Some((p, zone(p).or(publish_not_ready.then_some(None))?)))
            .collect();
        let families = families(&service);
        // The slices of an earlier Service of this name are not reused: they are garbage.
        let (existing, other): (Vec<_>, Vec<_>) = existing.into_iter().partition(|s| {
            families.contains(&s.address_type.as_str())
                && controller_of(&**s).is_none_or(|o| Some(&o.uid) == service.metadata.uid.as_ref())
        });
        let zones = topology::is_requested(&service).then(|| {
            lock(&self.hinted).insert(key.clone());
            let nodes = self.nodes.list();
            topology::cpu_by_zone(&nodes)
        });
        let mut changes_by_family = vec![];
        for address_type in &families {
            let old: Vec<_> = existing
                .iter()
                .filter(|s| s.address_type == *address_type)
                .cloned()
                .collect();
            let mut groups = group(&service, &placed, address_type);
            if let Some(zones) = &zones {
                topology::set_hints(&mut groups, zones);
            }
            changes_by_family.push(pack(
                &slice_template(&service, address_type),
                groups,
                &old,
                MAX_ENDPOINTS_PER_SLICE,
            ));
        }
        let updated = changes_by_family
            .iter()
            .any(|changes| !changes.update.is_empty());

        let trigger_time = self.trigger_times.advance(&service, &pods);
        for mut changes in changes_by_family {
            let updates = changes.update.iter_mut().map(|(_, new)| new);
            for slice in changes.create.iter_mut().chain(updates) {
                trigger_time.annotate(&mut slice.metadata);
            }
            self.slices.write(key, &*service, changes).await?;
        }
        self.slices.delete(key, other).await?;
        if updated {
            // Wait after the write, so that a single change is published at once and the rest of a
            // burst is batched.
            debounce(cx).await;
        }
        // Retry if a pod's node is not cached: the node cache lags, or the node was deleted and the
        // pod will be too.
        let all_placed = placed.len() == pods.len();
        Ok(if all_placed {
            Next::Done
        } else {
            Next::After(Duration::from_secs(1))
        })
    }
}

fn slice_template(service: &Service, family: &str) -> EndpointSlice {
    let reserved = [super::SERVICE, super::MANAGED_BY, super::HEADLESS];
    let inherited = service.metadata.labels.iter().flatten();
    let mut labels: BTreeMap<_, _> = inherited
        .filter(|(k, _)| !reserved.contains(&k.as_str()))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    if is_headless(service) {
        labels.insert(super::HEADLESS.into(), String::new());
    }
    labels.insert(super::SERVICE.into(), service.name_any());
    labels.insert(super::MANAGED_BY.into(), MANAGER.into());
    EndpointSlice {
        address_type: family.into(),
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", service.name_any())),
            namespace: service.namespace(),
            labels: Some(labels),
            owner_references: Some(vec![owned_by(service)]),
            ..Default::default()
        },
        ports: Some(vec![]),
        endpoints: Some(vec![]),
    }
}

/// Returns the endpoints of one IP family, grouped by their resolved ports.
fn group(
    service: &Service,
    pods: &[(&Arc<TrimmedPod>, Option<String>)],
    address_type: &str,
) -> Groups {
    let mut groups = Groups::new();
    for (pod, zone) in pods {
        let pod_ips = addresses(pod).filter(|a| family(*a) == address_type);
        let pod_ips: Vec<String> = pod_ips.map(|a| a.to_string()).collect();
        if pod_ips.is_empty() {
            continue;
        }
        let all = service
            .spec
            .as_ref()
            .and_then(|s| s.ports.as_ref())
            .into_iter()
            .flatten();
        let ports: Vec<EndpointPort> = all
            .filter_map(|p| {
                Some(EndpointPort {
                    name: Some(p.name.clone().unwrap_or_default()),
                    port: Some(port(pod, p)?),
                    protocol: Some(p.protocol.clone().unwrap_or_else(|| "TCP".into())),
                    app_protocol: p.app_protocol.clone(),
                })
            })
            .collect();
        let group = groups.entry(port_key(&ports)).or_insert_with(|| Group {
            ports,
            endpoints: BTreeMap::new(),
        });
        let endpoint = endpoint(service, pod, zone.clone(), pod_ips);
        group
            .endpoints
            .insert(super::packing::identity(&endpoint), endpoint);
    }
    groups
}

fn endpoint(
    service: &Service,
    pod: &TrimmedPod,
    zone: Option<String>,
    addresses: Vec<String>,
) -> Endpoint {
    let spec = service.spec.as_ref();
    let serving = is_ready(pod);
    let terminating = pod.metadata.deletion_timestamp.is_some();
    let publish_not_ready = spec.and_then(|s| s.publish_not_ready_addresses) == Some(true);
    let ready = publish_not_ready || (serving && !terminating);
    let distribution = spec.and_then(|s| s.traffic_distribution.as_deref());
    let distribution = distribution
        .filter(|d| ready && matches!(*d, "PreferClose" | "PreferSameZone" | "PreferSameNode"));
    let node = node(pod).map(ToOwned::to_owned);
    let hints = distribution.map(|d| EndpointHints {
        for_zones: zone.clone().map(|name| vec![ForZone { name }]),
        for_nodes: node
            .clone()
            .filter(|_| d == "PreferSameNode")
            .map(|name| vec![ForNode { name }]),
    });
    Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hints: hints.filter(|h| h.for_zones.is_some() || h.for_nodes.is_some()),
        hostname: hostname(pod, service),
        node_name: node,
        target_ref: Some(ObjectReference {
            kind: Some("Pod".into()),
            namespace: pod.namespace(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            ..Default::default()
        }),
        zone,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::core::v1::ServiceSpec;

    fn pod_with_ip(name: &str, ip: &str, ready: bool) -> Arc<TrimmedPod> {
        let mut p = pod(name, "n", ready.then_some(1));
        p.status.as_mut().unwrap().pod_ip = Some(ip.into());
        Arc::new(p)
    }

    #[test]
    fn endpoint_conditions_reflect_readiness_and_termination() {
        let mut terminating = (*pod_with_ip("c", "10.0.0.3", true)).clone();
        terminating.metadata.deletion_timestamp = Some(
            k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(crate::time::at(3)),
        );
        let pods = [
            pod_with_ip("a", "10.0.0.1", true),
            pod_with_ip("b", "10.0.0.2", false),
            Arc::new(terminating),
        ];
        let pods: Vec<_> = pods.iter().map(|p| (p, None)).collect();
        let mut service = Service {
            spec: Some(ServiceSpec::default()),
            ..Default::default()
        };
        let conditions_of = |s: &Service| -> Vec<_> {
            let all = group(s, &pods, "IPv4");
            let each = all.values().flat_map(|g| g.endpoints.values());
            each.map(|e| e.conditions.clone().unwrap())
                .map(|c| (c.ready.unwrap(), c.serving.unwrap(), c.terminating.unwrap()))
                .collect()
        };
        assert_eq!(
            conditions_of(&service),
            [
                (true, true, false),
                (false, false, false),
                (false, true, true)
            ]
        );
        service.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
        assert!(conditions_of(&service).iter().all(|s| s.0));
        assert!(group(&service, &pods, "IPv6").is_empty());
    }
}
