//! EndpointSlices for Services that select pods.

use super::{
    backends::{addresses, families, family, hostname, is_headless, pods, port, selects, services},
    packing::{Group, Groups, pack, port_key},
    writing::Slices,
};
use crate::{
    error::{Error, Result},
    pod_facts::{is_ready, node},
    time::lull,
};
use async_trait::async_trait;
use k8s_openapi::{
    api::{
        core::v1::{Node, ObjectReference, Pod, Service},
        discovery::v1::{
            Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode,
            ForZone,
        },
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, controller_of, owned_by};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The most endpoints in a slice.
const MOST: usize = 100;
const MANAGER: &str = "endpointslice-controller.k8s.io";

/// Says where the pods of Services are.
#[derive(Debug)]
pub(crate) struct EndpointSlices {
    pub(crate) services: Objects<Service>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) slices: Slices,
}

#[async_trait]
impl ControlLoop for EndpointSlices {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "endpointslice-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let all = self.services.clone();
        s.objects(&self.services)
            .watch(&*self.pods, move |p: &Pod| services(p, &all));
        self.slices.source(s, MANAGER);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let existing = self.slices.of(key, MANAGER).await;
        let Some(service) = self.services.get(key).filter(|s| selects(s)) else {
            // Without a Service its slices go by their owner; here only those of one that selects no longer.
            return self.slices.clear(key, existing).await;
        };
        self.nodes.ready().await;
        let pods = pods(&service, &self.pods);
        let zone = |p: &Pod| {
            let name = node(p).unwrap_or("");
            let node = self.nodes.get(&ObjectKey::new("", name))?;
            let zone = node.labels().get("topology.kubernetes.io/zone");
            Some(zone.filter(|zone| !zone.is_empty()).cloned())
        };
        let open = service
            .spec
            .as_ref()
            .and_then(|s| s.publish_not_ready_addresses)
            == Some(true);
        let placed: Vec<_> = pods
            .iter()
            .filter_map(|p| Some((p, zone(p).or(open.then_some(None))?)))
            .collect();
        let families = families(&service);
        // The slices of an earlier Service of this name are not reused: they are garbage.
        let (existing, other): (Vec<_>, Vec<_>) = existing.into_iter().partition(|s| {
            families.contains(&s.address_type.as_str())
                && controller_of(&**s).is_none_or(|o| Some(&o.uid) == service.metadata.uid.as_ref())
        });
        let mut out = vec![];
        for wanted in &families {
            let old: Vec<_> = existing
                .iter()
                .filter(|s| s.address_type == *wanted)
                .cloned()
                .collect();
            out.push(pack(
                &blank(&service, wanted),
                group(&service, &placed, wanted),
                &old,
                MOST,
            ));
        }
        let updated = out.iter().any(|packing| !packing.update.is_empty());
        for packing in out {
            self.slices.write(key, &*service, packing).await?;
        }
        self.slices.delete(key, other).await?;
        if updated {
            // After the write: one change goes out at once, and the rest of a burst together.
            lull(cx).await;
        }
        // A pod whose node nobody has seen: the cache of nodes lags, or the node is gone and the pod will follow.
        let all_placed = placed.len() == pods.len();
        Ok(if all_placed {
            Next::Done
        } else {
            Next::After(Duration::from_secs(1))
        })
    }
}

fn blank(service: &Service, family: &str) -> EndpointSlice {
    let reserved = [super::SERVICE, super::MANAGED_BY, super::HEADLESS];
    let own = service.metadata.labels.iter().flatten();
    let mut labels: BTreeMap<_, _> = own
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

/// The endpoints of one family, apart for pods whose ports differ.
fn group(service: &Service, pods: &[(&Arc<Pod>, Option<String>)], wanted: &str) -> Groups {
    let mut groups = Groups::new();
    for (pod, zone) in pods {
        let own = addresses(pod).filter(|a| family(*a) == wanted);
        let own: Vec<String> = own.map(|a| a.to_string()).collect();
        if own.is_empty() {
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
        let endpoint = endpoint(service, pod, zone.clone(), own);
        group
            .endpoints
            .insert(super::packing::identity(&endpoint), endpoint);
    }
    groups
}

fn endpoint(
    service: &Service,
    pod: &Pod,
    zone: Option<String>,
    addresses: Vec<String>,
) -> Endpoint {
    let spec = service.spec.as_ref();
    let (serving, ends) = (is_ready(pod), pod.metadata.deletion_timestamp.is_some());
    let open = spec.and_then(|s| s.publish_not_ready_addresses) == Some(true);
    let ready = open || (serving && !ends);
    let near = spec.and_then(|s| s.traffic_distribution.as_deref());
    let near =
        near.filter(|d| ready && matches!(*d, "PreferClose" | "PreferSameZone" | "PreferSameNode"));
    let node = node(pod).map(ToOwned::to_owned);
    let hints = near.map(|d| EndpointHints {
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
            terminating: Some(ends),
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
    use crate::pod_facts::examples::pod;
    use k8s_openapi::api::core::v1::ServiceSpec;

    fn at(name: &str, ip: &str, ready: bool) -> Arc<Pod> {
        let mut p = pod(name, "n", ready.then_some(1));
        p.status.as_mut().unwrap().pod_ip = Some(ip.into());
        Arc::new(p)
    }

    #[test]
    fn endpoints_say_whether_a_pod_serves_or_ends() {
        let mut ends = (*at("c", "10.0.0.3", true)).clone();
        ends.metadata.deletion_timestamp = Some(
            k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(crate::time::at(3)),
        );
        let pods = [
            at("a", "10.0.0.1", true),
            at("b", "10.0.0.2", false),
            Arc::new(ends),
        ];
        let pods: Vec<_> = pods.iter().map(|p| (p, None)).collect();
        let mut service = Service {
            spec: Some(ServiceSpec::default()),
            ..Default::default()
        };
        let says = |s: &Service| -> Vec<_> {
            let all = group(s, &pods, "IPv4");
            let each = all.values().flat_map(|g| g.endpoints.values());
            each.map(|e| e.conditions.clone().unwrap())
                .map(|c| (c.ready.unwrap(), c.serving.unwrap(), c.terminating.unwrap()))
                .collect()
        };
        assert_eq!(
            says(&service),
            [
                (true, true, false),
                (false, false, false),
                (false, true, true)
            ]
        );
        service.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
        assert!(says(&service).iter().all(|s| s.0));
        assert!(group(&service, &pods, "IPv6").is_empty());
    }
}
