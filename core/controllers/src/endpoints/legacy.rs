//! Endpoints, the older form of EndpointSlices, for those who still read them.

use super::{
    HEADLESS,
    backends::{addresses, families, family, hostname, is_headless, pods, port, selects, services},
};
use crate::{
    error::{Error, Result},
    pod_facts::{is_ready, node},
    time::lull,
    writer::{Delete, Writer},
};
use async_trait::async_trait;
use k8s_openapi::{
    api::core::v1::{
        EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Pod, Service,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, key_of, version_of};
use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

pub(super) const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
pub(super) const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// The most addresses in one object.
const MOST: usize = 1000;
/// The wait for an object that exists but is not in the cache yet.
const CACHE_LAG: Duration = Duration::from_millis(100);
/// The wait for a Service that the API has and the cache has not.
const STALE_CACHE_WAIT: Duration = Duration::from_secs(5);

/// Keeps an Endpoints for each Service that selects pods.
#[derive(Debug)]
pub(crate) struct LegacyEndpoints {
    pub(crate) services: Objects<Service>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) endpoints: Objects<Endpoints>,
    pub(crate) writer: Writer,
}

/// Whether this loop made it, and not a user.
fn is_ours(e: &Endpoints) -> bool {
    e.labels().get(MANAGED_BY).is_some_and(|m| m == MANAGER)
}

#[async_trait]
impl ControlLoop for LegacyEndpoints {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "endpoints-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let all = self.services.clone();
        s.objects(&self.services)
            .watch(&*self.pods, move |p: &Pod| services(p, &all))
            .watch(&*self.endpoints, |e: &Endpoints| {
                is_ours(e).then(|| key_of(e)).into_iter().collect()
            });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let existing = self.endpoints.get(key);
        let Some(service) = self.services.get(key) else {
            if let Some(e) = existing {
                // A new Service of the name may be missing from the cache.
                let live = self.writer.get::<Service>(Some(&key.namespace), &key.name);
                if live.await?.is_some() {
                    return Ok(Next::After(STALE_CACHE_WAIT));
                }
                self.writer.delete(&*e, Delete::default()).await?;
            }
            return Ok(Next::Done);
        };
        if !selects(&service) {
            return Ok(Next::Done);
        }
        let mut subsets = subsets(&service, &pods(&service, &self.pods));
        let cut = truncate(&mut subsets, MOST);
        let mut labels = service.metadata.labels.clone().unwrap_or_default();
        if is_headless(&service) {
            labels.insert(HEADLESS.into(), String::new());
        } else {
            labels.remove(HEADLESS);
        }
        labels.insert(MANAGED_BY.into(), MANAGER.into());
        let subsets = (!subsets.is_empty()).then_some(subsets);
        let Some(old) = existing else {
            let new = Endpoints {
                metadata: ObjectMeta {
                    name: Some(key.name.clone()),
                    namespace: Some(key.namespace.clone()),
                    labels: Some(labels),
                    annotations: cut
                        .then(|| [(OVER_CAPACITY.to_owned(), "truncated".to_owned())].into()),
                    ..Default::default()
                },
                subsets,
            };
            return match self.writer.create(&new).await {
                Ok(created) => self.observe(&created).await,
                // Someone else created it, and only this loop's own objects queue the key.
                Err(e) if e.has_code(409) => Ok(Next::After(CACHE_LAG)),
                failed => crate::root_certificate::made(failed),
            };
        };
        let noted = old.annotations().contains_key(OVER_CAPACITY);
        if old.subsets != subsets || old.metadata.labels.as_ref() != Some(&labels) || noted != cut {
            let put = self.writer.amend(&*old, |e| {
                e.subsets.clone_from(&subsets);
                e.metadata.labels = Some(labels.clone());
                let notes = e.annotations_mut();
                notes.remove(OVER_CAPACITY);
                if cut {
                    notes.insert(OVER_CAPACITY.into(), "truncated".into());
                }
                true
            });
            let written = put.await?;
            // After the write: one change goes out at once, and the rest of a burst together.
            lull(cx).await;
            return self.observe(&written).await;
        }
        Ok(Next::Done)
    }
}

impl LegacyEndpoints {
    /// Waits until the cache has a write, so that the next reconcile does not conflict with it.
    async fn observe(&self, written: &Endpoints) -> Result<Next> {
        self.endpoints.observed(version_of(written)).await;
        Ok(Next::Done)
    }
}

/// Addresses with the same ports together; in one order, whatever that of the pods.
fn subsets(service: &Service, pods: &[Arc<Pod>]) -> Vec<EndpointSubset> {
    let spec = service.spec.as_ref();
    let ports = spec.and_then(|s| s.ports.as_deref()).unwrap_or(&[]);
    let open = spec.and_then(|s| s.publish_not_ready_addresses) == Some(true);
    let wanted = families(service)[0];
    type Addresses = BTreeMap<(IpAddr, Option<String>), EndpointAddress>;
    let mut sets: BTreeMap<Vec<(String, i32, String)>, (Vec<EndpointPort>, Addresses, Addresses)> =
        BTreeMap::new();
    for pod in pods {
        if pod.metadata.deletion_timestamp.is_some() && !open {
            continue;
        }
        let Some(ip) = addresses(pod).find(|a| family(*a) == wanted) else {
            continue;
        };
        let mut own: Vec<EndpointPort> = ports
            .iter()
            .filter_map(|p| {
                Some(EndpointPort {
                    name: p.name.clone().filter(|n| !n.is_empty()),
                    port: port(pod, p)?,
                    protocol: Some(p.protocol.clone().unwrap_or_else(|| "TCP".into())),
                    app_protocol: p.app_protocol.clone(),
                })
            })
            .collect();
        if own.is_empty() && !(ports.is_empty() && is_headless(service)) {
            continue;
        }
        let sort = |p: &EndpointPort| {
            (
                p.name.clone().unwrap_or_default(),
                p.port,
                p.protocol.clone().unwrap_or_default(),
            )
        };
        own.sort_by_key(sort);
        let address = EndpointAddress {
            ip: ip.to_string(),
            hostname: hostname(pod, service),
            node_name: node(pod).map(ToOwned::to_owned),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".into()),
                namespace: pod.namespace(),
                name: pod.metadata.name.clone(),
                uid: pod.metadata.uid.clone(),
                ..Default::default()
            }),
        };
        let key = own.iter().map(sort).collect();
        let (_, ready, unready) = sets
            .entry(key)
            .or_insert_with(|| (own, Addresses::new(), Addresses::new()));
        let side = if open || is_ready(pod) {
            ready
        } else {
            unready
        };
        side.insert((ip, pod.metadata.uid.clone()), address);
    }
    let some = |a: Addresses| (!a.is_empty()).then(|| a.into_values().collect());
    sets.into_values()
        .map(|(ports, ready, unready)| EndpointSubset {
            addresses: some(ready),
            not_ready_addresses: some(unready),
            ports: (!ports.is_empty()).then_some(ports),
        })
        .collect()
}

/// Drops addresses beyond `most`, those that are not ready first. Returns whether there were any.
fn truncate(subsets: &mut Vec<EndpointSubset>, most: usize) -> bool {
    let mut room = most;
    let mut cut = false;
    let mut take = |a: &mut Option<Vec<EndpointAddress>>| {
        if let Some(all) = a {
            cut |= all.len() > room;
            all.truncate(room);
            room -= all.len();
        }
        if a.as_ref().is_some_and(Vec::is_empty) {
            *a = None;
        }
    };
    subsets.iter_mut().for_each(|s| take(&mut s.addresses));
    subsets
        .iter_mut()
        .for_each(|s| take(&mut s.not_ready_addresses));
    subsets.retain(|s| s.addresses.is_some() || s.not_ready_addresses.is_some());
    cut
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_facts::examples::pod;
    use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};

    #[test]
    fn ready_and_unready_pods_share_a_subset_and_the_ready_stay_when_room_is_short() {
        let service = Service {
            spec: Some(ServiceSpec {
                cluster_ip: Some("10.43.0.9".into()),
                ports: Some(vec![ServicePort {
                    port: 80,
                    ..Default::default()
                }]),
                ..Default::default()
            }),
            ..Default::default()
        };
        let pods: Vec<_> = (1..=3)
            .map(|i| {
                let mut p = pod(&i.to_string(), "n", (i == 2).then_some(1));
                p.status.as_mut().unwrap().pod_ip = Some(format!("10.0.0.{i}"));
                Arc::new(p)
            })
            .collect();
        let mut all = subsets(&service, &pods);
        let count = |a: &Option<Vec<EndpointAddress>>| a.as_ref().map_or(0, Vec::len);
        assert_eq!(
            (
                all.len(),
                count(&all[0].addresses),
                count(&all[0].not_ready_addresses)
            ),
            (1, 1, 2)
        );
        assert!(!truncate(&mut all, 3));
        assert!(truncate(&mut all, 2));
        assert_eq!(
            (count(&all[0].addresses), count(&all[0].not_ready_addresses)),
            (1, 1)
        );
    }
}
