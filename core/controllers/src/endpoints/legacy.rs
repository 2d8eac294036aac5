//! The Endpoints controller. Endpoints is the predecessor of EndpointSlice, which some clients
//! still read.
//!
//! Source: `pkg/controller/endpoint/endpoints_controller.go`.

use super::{
    HEADLESS,
    backends::{addresses, families, family, has_managed_endpoints, hostname, is_headless, port},
    batching::{Batching, backends_of},
    trigger_time::TriggerTimes,
};
use crate::{
    error::{Error, Result},
    expectations::Expectations,
    pod_status::{is_ready, node},
    time::debounce,
    writer::{DeleteOptions, Writer},
};
use futures::{StreamExt, future::ready};
use k8s_openapi::{
    api::core::v1::{
        EndpointAddress, EndpointPort, EndpointSubset, Endpoints, ObjectReference, Service,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{ObjectKey, Objects, TrimmedPod, key_of, version_of};
use luthier_macros::async_impl;
use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

pub(super) const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
pub(super) const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// The maximum number of addresses in one Endpoints object.
const MAX_ADDRESSES: usize = 1000;
/// The retry delay for an Endpoints object that exists but is not cached yet.
const CACHE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The retry delay for a Service that exists but is not cached yet.
const STALE_CACHE_WAIT: Duration = Duration::from_secs(5);

/// The controller that maintains an Endpoints object for each Service with a selector.
#[derive(Debug)]
pub(crate) struct EndpointsController {
    pub(crate) services: Objects<Service>,
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) endpoints: Objects<Endpoints>,
    pub(crate) writer: Writer,
    pub(crate) batching: Batching,
    pub(crate) trigger_times: TriggerTimes,
    pub(crate) expectations: Arc<Expectations<ObjectKey>>,
}

/// Returns whether this controller created the object, as opposed to a user.
fn is_managed(e: &Endpoints) -> bool {
    e.labels().get(MANAGED_BY).is_some_and(|m| m == MANAGER)
}

#[async_impl]
impl ControlLoop for EndpointsController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "endpoints-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        self.batching.sources(s, &self.services, &self.pods);

        let expectations = self.expectations.clone();
        let is_own_write = move |delta: &Delta<Endpoints>| match delta {
            Delta::Upsert { new, .. } => {
                expectations.is_last_write(&key_of(&**new), version_of(&**new))
            }
            _ => false,
        };
        let changes = self.endpoints.subscribe();
        let foreign = changes.filter(move |delta| ready(!is_own_write(delta)));
        s.deltas(foreign.boxed(), |e: &Endpoints| {
            is_managed(e).then(|| key_of(e)).into_iter().collect()
        });
    }

    fn priority(&self, key: &ObjectKey) -> i32 {
        self.batching.priority(key)
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.batching.reconcile(cx, key, self.sync(cx, key)).await
    }
}

impl EndpointsController {
    async fn sync(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let existing = self.endpoints.get(key);
        let Some(service) = self.services.get(key) else {
            self.expectations.forget(key);
            self.trigger_times.forget(key);
            if let Some(e) = existing {
                // The cache may be missing a new Service with the same name.
                let live = self.writer.get::<Service>(Some(&key.namespace), &key.name);
                if live.await?.is_some() {
                    return Ok(Next::After(STALE_CACHE_WAIT));
                }
                self.writer
                    .delete(&*e, DeleteOptions::because("its Service is gone"))
                    .await?;
            }
            return Ok(Next::Done);
        };
        if !has_managed_endpoints(&service) {
            return Ok(Next::Done);
        }
        let pods = backends_of(&service, &self.pods);
        let trigger_time = self.trigger_times.advance(&service, &pods);

        let mut subsets = subsets(&service, &pods);
        let truncated = truncate(&mut subsets, MAX_ADDRESSES);
        let mut labels = service.metadata.labels.clone().unwrap_or_default();
        if is_headless(&service) {
            labels.insert(HEADLESS.into(), String::new());
        } else {
            labels.remove(HEADLESS);
        }
        labels.insert(MANAGED_BY.into(), MANAGER.into());
        let subsets = (!subsets.is_empty()).then_some(subsets);
        let Some(old) = existing else {
            let mut new = Endpoints {
                metadata: ObjectMeta {
                    name: Some(key.name.clone()),
                    namespace: Some(key.namespace.clone()),
                    labels: Some(labels),
                    annotations: truncated
                        .then(|| [(OVER_CAPACITY.to_owned(), "truncated".to_owned())].into()),
                    ..Default::default()
                },
                subsets,
            };
            trigger_time.annotate(&mut new.metadata);
            return match self
                .writer
                .create_returning_version(&new, "the Service has no Endpoints")
                .await
            {
                Ok(version) => self.observe(key, version).await,
                // Another client created it, and only this controller's own objects enqueue the
                // key.
                Err(e) if e.has_code(409) => Ok(Next::After(CACHE_RETRY_DELAY)),
                failed => crate::root_ca_publisher::ignore_create_race(failed),
            };
        };
        let marked_truncated = old.annotations().contains_key(OVER_CAPACITY);
        if old.subsets != subsets
            || old.metadata.labels.as_ref() != Some(&labels)
            || marked_truncated != truncated
        {
            let put = self.writer.update_returning_version(
                &*old,
                "the Service or its pods have changed",
                |e| {
                    e.subsets.clone_from(&subsets);
                    e.metadata.labels = Some(labels.clone());
                    trigger_time.annotate(&mut e.metadata);
                    let annotations = e.annotations_mut();
                    annotations.remove(OVER_CAPACITY);
                    if truncated {
                        annotations.insert(OVER_CAPACITY.into(), "truncated".into());
                    }
                    true
                },
            );
            let next = self.observe(key, put.await?).await;
            // Wait after the write, so that a single change is published at once and the rest of a
            // burst is batched.
            debounce(cx).await;
            return next;
        }
        Ok(Next::Done)
    }

    /// Waits until the cache has a write, so that the next reconcile does not conflict with it.
    async fn observe(&self, key: &ObjectKey, version: u64) -> Result<Next> {
        self.expectations.record_write(key, version);
        self.endpoints.observed(version).await;
        Ok(Next::Done)
    }
}

/// Groups the pods' addresses by their ports. The result does not depend on the order of `pods`.
fn subsets(service: &Service, pods: &[Arc<TrimmedPod>]) -> Vec<EndpointSubset> {
    let spec = service.spec.as_ref();
    let ports = spec.and_then(|s| s.ports.as_deref()).unwrap_or(&[]);
    let publish_not_ready = spec.and_then(|s| s.publish_not_ready_addresses) == Some(true);
    let wanted = families(service)[0];
    type Addresses = BTreeMap<(IpAddr, Option<String>), EndpointAddress>;
    let mut sets: BTreeMap<Vec<(String, i32, String)>, (Vec<EndpointPort>, Addresses, Addresses)> =
        BTreeMap::new();
    for pod in pods {
        if pod.metadata.deletion_timestamp.is_some() && !publish_not_ready {
            continue;
        }
        let Some(ip) = addresses(pod).find(|a| family(*a) == wanted) else {
            continue;
        };
        let mut pod_ports: Vec<EndpointPort> = ports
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
        if pod_ports.is_empty() && !(ports.is_empty() && is_headless(service)) {
            continue;
        }
        let sort = |p: &EndpointPort| {
            (
                p.name.clone().unwrap_or_default(),
                p.port,
                p.protocol.clone().unwrap_or_default(),
            )
        };
        pod_ports.sort_by_key(sort);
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
        let key = pod_ports.iter().map(sort).collect();
        let (_, ready, unready) = sets
            .entry(key)
            .or_insert_with(|| (pod_ports, Addresses::new(), Addresses::new()));
        let side = if publish_not_ready || is_ready(pod) {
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

/// Drops the addresses beyond `limit`, unready ones first. Returns whether any were dropped.
fn truncate(subsets: &mut Vec<EndpointSubset>, limit: usize) -> bool {
    let mut remaining = limit;
    let mut truncated = false;
    let mut take = |a: &mut Option<Vec<EndpointAddress>>| {
        if let Some(all) = a {
            truncated |= all.len() > remaining;
            all.truncate(remaining);
            remaining -= all.len();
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
    truncated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_status::test_pods::pod;
    use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};

    #[test]
    fn truncation_drops_unready_addresses_first() {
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
