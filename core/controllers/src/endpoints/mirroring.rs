//! The mirroring controller: EndpointSlices for the user-managed Endpoints of a Service without a
//! selector.
//!
//! Source: `pkg/controller/endpointslicemirroring/reconciler.go`.

use super::{
    backends::{family, has_selector},
    packing::{Group, Groups, identity, pack, port_key},
    slice_control::SliceControl,
};
use crate::error::{Error, Result};
use k8s_openapi::{
    api::{
        core::v1::{EndpointAddress, Endpoints, Service},
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, key_of, owned_by};
use luthier_macros::async_impl;
use std::{collections::BTreeMap, net::IpAddr};

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The maximum number of endpoints in one slice.
const MAX_ENDPOINTS_PER_SLICE: usize = 1000;
/// Annotations that describe the Endpoints object itself.
const NOT_MIRRORED: [&str; 2] = [
    super::trigger_time::ANNOTATION,
    "kubectl.kubernetes.io/last-applied-configuration",
];

/// The controller that mirrors Endpoints objects to EndpointSlices.
#[derive(Debug)]
pub(crate) struct MirroringController {
    pub(crate) services: Objects<Service>,
    pub(crate) endpoints: Objects<Endpoints>,
    pub(crate) slices: SliceControl,
}

#[async_impl]
impl ControlLoop for MirroringController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "endpointslice-mirroring-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.services);

        // Most Endpoints belong to a Service with a selector, and change with each of its pods.
        let services = self.services.clone();
        s.watch(&*self.endpoints, move |endpoints: &Endpoints| {
            let key = key_of(endpoints);
            let is_generated = services.get(&key).is_some_and(|s| has_selector(&s));
            Vec::from_iter((!is_generated).then_some(key))
        });
        self.slices.source(s, MANAGER);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let existing = self.slices.of(key, MANAGER).await;
        let service = self.services.get(key).filter(|s| !has_selector(s));
        let Some(endpoints) = self
            .endpoints
            .get(key)
            .filter(|e| service.is_some() && is_mirrored(e))
        else {
            return self.slices.clear(key, existing).await;
        };
        for wanted in ["IPv4", "IPv6"] {
            let groups = group(&endpoints, wanted);
            let old: Vec<_> = existing
                .iter()
                .filter(|s| s.address_type == wanted)
                .cloned()
                .collect();
            if groups.is_empty() {
                self.slices.delete(key, old).await?;
            } else {
                let changes = pack(
                    &slice_template(&endpoints, wanted),
                    groups,
                    &old,
                    MAX_ENDPOINTS_PER_SLICE,
                );
                self.slices.write(key, &*endpoints, changes).await?;
            }
        }
        Ok(Next::Done)
    }
}

fn is_mirrored(e: &Endpoints) -> bool {
    e.labels()
        .get("endpointslice.kubernetes.io/skip-mirror")
        .is_none_or(|v| v != "true")
        && !e
            .annotations()
            .contains_key("control-plane.alpha.kubernetes.io/leader")
}

fn slice_template(e: &Endpoints, family: &str) -> EndpointSlice {
    let mut labels = e.metadata.labels.clone().unwrap_or_default();
    labels.insert(super::SERVICE.into(), e.name_any());
    labels.insert(super::MANAGED_BY.into(), MANAGER.into());
    let mut annotations = e.annotations().clone();
    annotations.retain(|key, _| !NOT_MIRRORED.contains(&key.as_str()));
    EndpointSlice {
        address_type: family.into(),
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", e.name_any())),
            namespace: e.namespace(),
            labels: Some(labels),
            annotations: Some(annotations),
            owner_references: Some(vec![owned_by(e)]),
            ..Default::default()
        },
        ports: Some(vec![]),
        endpoints: Some(vec![]),
    }
}

fn group(e: &Endpoints, wanted: &str) -> Groups {
    let mut groups = Groups::new();
    for subset in e.subsets.iter().flatten() {
        let ports: Vec<EndpointPort> = subset
            .ports
            .iter()
            .flatten()
            .map(|p| EndpointPort {
                name: Some(p.name.clone().unwrap_or_default()),
                port: Some(p.port),
                protocol: Some(p.protocol.clone().unwrap_or_else(|| "TCP".into())),
                app_protocol: p.app_protocol.clone(),
            })
            .collect();
        let sides = [
            (&subset.addresses, true),
            (&subset.not_ready_addresses, false),
        ];
        for (address, ready) in sides
            .into_iter()
            .flat_map(|(a, r)| a.iter().flatten().map(move |a| (a, r)))
        {
            let ip = address.ip.parse::<IpAddr>().ok();
            let Some(ip) = ip.filter(|ip| family(*ip) == wanted) else {
                continue;
            };
            let group = groups.entry(port_key(&ports)).or_insert_with(|| Group {
                ports: ports.clone(),
                endpoints: BTreeMap::new(),
            });
            // An address that is listed as both ready and not ready is not ready.
            let endpoint = endpoint(address, ip, ready);
            if !ready || !group.endpoints.contains_key(&identity(&endpoint)) {
                group.endpoints.insert(identity(&endpoint), endpoint);
            }
        }
    }
    groups
}

fn endpoint(a: &EndpointAddress, ip: IpAddr, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..Default::default()
        }),
        hostname: a.hostname.clone(),
        node_name: a.node_name.clone(),
        target_ref: a.target_ref.clone(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::EndpointSubset;

    #[test]
    fn address_listed_as_ready_and_not_ready_is_not_ready() {
        let address = |ip: &str| EndpointAddress {
            ip: ip.into(),
            ..Default::default()
        };
        let e = Endpoints {
            subsets: Some(vec![EndpointSubset {
                addresses: Some(
                    ["192.0.2.0", "192.0.2.1", "2001:db8::1"]
                        .map(address)
                        .into(),
                ),
                not_ready_addresses: Some(vec![address("192.0.2.1"), address("192.0.2.2")]),
                ports: None,
            }]),
            ..Default::default()
        };
        let v4 = group(&e, "IPv4");
        let ready: Vec<_> = v4
            .values()
            .flat_map(|g| g.endpoints.values())
            .map(|e| e.conditions.as_ref().unwrap().ready)
            .collect();
        assert_eq!(ready, [Some(true), Some(false), Some(false)]);
        assert_eq!(
            group(&e, "IPv6")
                .values()
                .map(|g| g.endpoints.len())
                .sum::<usize>(),
            1
        );
    }
}
