//! The loops behind Services of type LoadBalancer.

mod announcements;
mod cluster;
mod plan;
mod pool;
mod selection;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub use announcements::Announcements;
pub use pool::AddressPool;

use cluster::Cluster;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client, api::PostParams};
use luthier_core::{Cache, ControlLoop, Ctx, Delta, MemoryCache, Next, Retry, Sources};
use luthier_env::{Cancel, lock};
use luthier_kube::{
    ApiError, Informers, ObjectKey, Objects, Parts, Recorder, TrimmedPod, key_of, version_of,
};
use luthier_macros::async_impl;
use luthier_net::{Error, ErrorKind, Protocol};
use plan::{Outcome, Settings};
use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A control loop that gives Services of type LoadBalancer their ingress addresses: those of the
/// ready nodes, like the ServiceLB of k3s, or one of each family from an [`AddressPool`].
///
/// # Expected flow
/// Run it on one elected process. Each node runs [`Services`](crate::Services) to serve the
/// addresses, and [`Announcements`] to attract the traffic for those of a pool.
///
/// # Guarantees
/// - A Service keeps its pool address, or its ports on the nodes' addresses, against all others, as
///   long as it is not refused. A refused Service gives up everything that it had.
/// - The nodes' addresses are never given out with the port of a kubelet, of the API server, of
///   SSH, etcd or VXLAN, with another Service's node port, or with a reserved port. The `hostPort`
///   of a pod is not granted to a Service of another namespace.
/// - The condition `LoadBalancerAssigned` and an event report each outcome. The condition also
///   marks the status as this loop's: an ingress that another program wrote is never changed.
/// - The labels `enablelb` and `lbpool` of k3s select the nodes. Services of different node pools
///   can have the same port.
/// - The statuses are the only state, so a new leader continues where the last one stopped.
///
/// # Bounds
/// A Service lists the addresses of at most 64 nodes.
pub struct LoadBalancers {
    cluster: Cluster,
    /// The keys of the Services that a plan reads. Most have only a ClusterIP, and are not here.
    relevant: Arc<Mutex<BTreeSet<ObjectKey>>>,
    /// Cancelled once a Service needs the host ports of pods. Until then no pod is cached.
    needs_pods: Cancel,
    /// The few pods that have host ports, so that a plan does not go through all.
    port_holders: Arc<MemoryCache<ObjectKey, TrimmedPod>>,
    client: Client,
    recorder: Recorder,
    settings: Settings,
    informers: Informers,
}

impl fmt::Debug for LoadBalancers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadBalancers")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl LoadBalancers {
    /// Creates a loop that assigns the nodes' addresses to Services without a `loadBalancerClass`.
    ///
    /// The client must be allowed to watch Services, EndpointSlices, Nodes and Pods, to update the
    /// status of Services, and to write events.
    pub fn new(parts: &Parts) -> Self {
        Self {
            cluster: Cluster::new(&parts.informers),
            relevant: Arc::default(),
            needs_pods: Cancel::new(),
            port_holders: Arc::default(),
            client: parts.client.clone(),
            recorder: Recorder::new(&parts.env, parts.client.clone(), "load-balancer", ""),
            settings: Settings::default(),
            informers: parts.informers.clone(),
        }
    }

    /// Assigns addresses of `pool` instead of the nodes', unless it is empty.
    pub fn with_pool(mut self, pool: AddressPool) -> Self {
        self.settings.pool = pool;
        self
    }

    /// Refuses Services that need one of these ports on the nodes' addresses.
    pub fn with_reserved_ports(mut self, ports: impl IntoIterator<Item = (Protocol, u16)>) -> Self {
        self.settings.reserved.extend(ports);
        self
    }

    /// Assigns nothing, and withdraws the addresses that an earlier run assigned.
    pub fn disabled(mut self) -> Self {
        self.settings.disabled = true;
        self
    }

    /// Reads the objects from the shared cache, which has this loop's own writes.
    fn relevant_services(&self) -> Vec<Arc<Service>> {
        let keys = lock(&self.relevant).clone();
        let services = keys.iter().filter_map(|key| self.cluster.services.get(key));
        services.collect()
    }

    /// Writes the status of `service`, unless it has `outcome` already.
    async fn publish(&self, cx: &Ctx, service: &Service, outcome: &Outcome) -> Result<(), Error> {
        let Some(updated) = status::updated(&cx.env, service, outcome) else {
            return Ok(());
        };
        let key = key_of(service);
        let api = Api::<Service>::namespaced(self.client.clone(), &key.namespace);
        let write = async {
            let params = PostParams::default();
            let written = api.replace_status(&key.name, &params, &updated).await?;
            match outcome {
                Outcome::Assigned(_, addresses) => {
                    let note = format!("Assigned {}", status::join(addresses));
                    self.recorder.normal(service, "EnsuredLoadBalancer", note);
                }
                Outcome::Refused(reason, why) => self.recorder.warning(service, reason, why),
                Outcome::Released => {}
            }
            // The next plan must see this address as taken.
            self.cluster.services.observed(version_of(&written)).await;
            Ok::<_, kube::Error>(())
        };
        let why = match cx.env.timeout(WRITE_TIMEOUT, write).await {
            Ok(Ok(())) => return Ok(()),
            // The change that the cache has yet to see wakes the loop again.
            Ok(Err(error)) if error.is_conflict() || error.is_not_found() => return Ok(()),
            Ok(Err(error)) => luthier_env::error_chain(&error),
            Err(_) => format!("not confirmed within {WRITE_TIMEOUT:?}"),
        };
        let subject = format!("the status of Service {key}");
        Err(Error::new(ErrorKind::Failed(why), "write", subject))
    }
}

#[async_impl]
impl ControlLoop for LoadBalancers {
    /// One key, because Services compete for addresses and ports.
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "load-balancers"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        // Nodes cause no plan in a cluster without a load balancer.
        let balancers = Arc::new(AtomicUsize::new(0));
        let count = balancers.clone();
        let services = self.cluster.services.subscribe();
        let relevant = self.relevant.clone();
        let services = services.inspect(move |delta| {
            count_balancers(&count, delta);
            follow_relevant(&mut lock(&relevant), delta);
        });
        sources.deltas(services.boxed(), |service: &Service| {
            Vec::from_iter(plan::is_relevant(service).then_some(()))
        });

        self.cluster.watch(sources, plan::is_relevant, move || {
            balancers.load(Relaxed) > 0
        });

        let (needs_pods, informers) = (self.needs_pods.clone(), self.informers.clone());
        let pods = async move {
            needs_pods.cancelled().await;
            informers.all::<TrimmedPod>().subscribe()
        };
        let holders = self.port_holders.clone();
        sources.stream(
            pods.flatten_stream()
                .map(move |delta| Vec::from_iter(follow_ports(&holders, delta).then_some(()))),
        );
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next, Error> {
        let pods = plan::needs_pods(&self.settings, &self.relevant_services())
            .then(|| self.port_holders.clone() as Objects<TrimmedPod>);
        if let Some(pods) = &pods {
            self.needs_pods.cancel();
            pods.ready().await;
        }

        let all = self.relevant_services();
        let mut result = Ok(Next::Done);
        for (service, outcome) in plan::plan(&self.settings, &self.cluster, &all, pods.as_ref()) {
            if let Err(error) = self.publish(cx, &service, &outcome).await {
                result = Err(error);
            }
        }
        result
    }

    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// Applies a change of a Service to the `count` of those of type `LoadBalancer`.
fn count_balancers(count: &AtomicUsize, delta: &Delta<Service>) {
    let (old, new) = match delta {
        Delta::Upsert { old, new } => (old.as_deref(), Some(&**new)),
        Delta::Delete(old) => (Some(&**old), None),
        _ => return,
    };
    if new.is_some_and(cluster::is_load_balancer) {
        count.fetch_add(1, Relaxed);
    }
    if old.is_some_and(cluster::is_load_balancer) {
        count.fetch_sub(1, Relaxed);
    }
}

/// Applies a change of a Service to the `keys` of the relevant ones.
fn follow_relevant(keys: &mut BTreeSet<ObjectKey>, delta: &Delta<Service>) {
    match delta {
        Delta::Upsert { new, .. } if plan::is_relevant(new) => keys.insert(key_of(&**new)),
        Delta::Upsert { new: other, .. } | Delta::Delete(other) => keys.remove(&key_of(&**other)),
        _ => return,
    };
}

/// Applies a change of a pod to the `holders` of host ports. Returns whether a plan is due.
fn follow_ports(holders: &MemoryCache<ObjectKey, TrimmedPod>, delta: Delta<TrimmedPod>) -> bool {
    let (key, new) = match delta {
        Delta::Upsert { new, .. } => (key_of(&*new), Some(new)),
        Delta::Delete(old) => (key_of(&*old), None),
        Delta::Synced => {
            holders.set_synced();
            return true;
        }
        _ => return true,
    };

    let ports = |pod: &Arc<TrimmedPod>| Vec::from_iter(cluster::host_ports(pod));
    let before = holders.get(&key).as_ref().map(ports).unwrap_or_default();
    let after = new.as_ref().map(ports).unwrap_or_default();
    match new {
        Some(pod) if !after.is_empty() => holders.put_arc(key, pod),
        _ => holders.remove(&key),
    }
    before != after
}
