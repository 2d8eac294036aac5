//! The ResourceQuota controller: computes each quota's `status.used`.
//!
//! Source: `pkg/controller/resourcequota/resource_quota_controller.go`.

mod claims;
mod pod_counts;
mod reservations;
mod usage;

use crate::{
    discovery::{self, DiscoveryResult},
    error::{Error, Result},
    pacing::Pacing,
    time::now,
    writer::Writer,
};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus, Service,
    },
    api::resource::v1::{DeviceClass, ResourceClaim},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    Informers, KubeSources, ObjectKey, Objects, ObjectsExt, ParsedQuantity, key_of, version_of,
};
use luthier_macros::async_impl;
use pod_counts::PodCounts;
use reservations::Reservations;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The interval between recounts of the kinds whose changes do not enqueue a quota.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum time that a count waits for the cache of a newly watched kind to sync.
const MAX_CACHE_WAIT: Duration = Duration::from_secs(5);

/// The cost of a discovery, in the visits that [`Pacing`] counts.
const VISITS_PER_DISCOVERY: usize = 2000;

/// The controller that recomputes the usage of ResourceQuotas.
#[derive(Debug)]
pub(crate) struct ResourceQuotaController {
    pub(crate) quotas: Objects<ResourceQuota>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) services: Objects<Service>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) informers: Informers,
    pub(crate) writer: Writer,
    pub(crate) pod_counts: PodCounts,
    pub(crate) reservations: Reservations,
    pub(crate) pacing: Pacing,
}

#[async_impl]
impl ControlLoop for ResourceQuotaController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let quotas = self.quotas.clone();
        let pods = self.pods.when(move |old, new| {
            let namespace = new.metadata.namespace.as_deref().unwrap_or_default();
            quotas.count("namespace", namespace) > 0 && usage::has_changed(old, new)
        });
        let quotas_of = self.in_same_namespace(limits_pods);
        let pod_counts = self.pod_counts.clone();
        s.objects(&self.quotas)
            .watch(&*pods, move |pod: &Pod| {
                let keys = quotas_of(pod);
                keys.iter().for_each(|key| pod_counts.forget(key));
                keys
            })
            .watch(&*self.services, self.in_same_namespace(|_| true))
            .watch(&*self.claims, self.in_same_namespace(|_| true));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(quota) = self.quotas.get(key) else {
            self.pod_counts.forget(key);
            self.reservations.forget(key);
            self.pacing.forget(key);
            return Ok(Next::Done);
        };
        let reserved_for = self.reservations.remaining(&quota, cx.env.now());

        // Admission enforces the limits in the status, so new ones must not wait.
        let enforced = quota.status.as_ref().and_then(|s| s.hard.as_ref());
        let is_edited = enforced != quota.spec.as_ref().and_then(|s| s.hard.as_ref());
        if !is_edited && let Some(wait) = self.pacing.pause(cx, key).await {
            return Ok(Next::After(wait));
        }

        let spec = quota.spec.clone().unwrap_or_default();
        let hard = spec.hard.clone().unwrap_or_default();
        let are_pods_counted = self
            .pod_counts
            .begin(key, version_of(&*quota), cx.env.now());
        let mut pods = if limits_pods(&quota) && !are_pods_counted {
            self.pods.by_index("namespace", &key.namespace)
        } else {
            vec![]
        };
        let cached = pods.len()
            + self.services.count("namespace", &key.namespace)
            + self.claims.count("namespace", &key.namespace);
        pods.retain(|p| usage::matches_scopes(&spec, p));
        let at = now(&cx.env);
        let mut kinds = None;
        let mut used = BTreeMap::new();
        let old = quota.status.clone().unwrap_or_default();
        for name in hard.keys() {
            let amount = match pod_usage(name, &pods, at) {
                Some(_) if are_pods_counted => None,
                Some(a) if includes_devices(&spec, name) => self
                    .claimed(cx, key, name, &pods)
                    .await
                    .map(|claimed| a + claimed),
                Some(a) => Some(a),
                None => self.other_usage(cx, key, &spec, name, &mut kinds).await?,
            };
            // A resource that cannot be counted now keeps its value. Without a value, admission
            // rejects requests for it.
            let previous = || old.used.as_ref()?.get(name).cloned();
            let quantity = amount.map(|a| usage::quantity(a, name)).or_else(previous);
            used.extend(quantity.map(|quantity| (name.clone(), quantity)));
        }

        let discoveries = usize::from(kinds.is_some());
        let visits = cached * hard.len() + discoveries * VISITS_PER_DISCOVERY;
        self.pacing.record_work(cx, key, visits, 0);

        let lowers = old.used.iter().flatten().any(|(name, was)| {
            used.get(name)
                .is_some_and(|is| ParsedQuantity::of(is) < ParsedQuantity::of(was))
        });
        if lowers && old.hard.as_ref() == Some(&hard) && !reserved_for.is_zero() {
            return Ok(Next::After(reserved_for));
        }
        let is_outdated = old.hard.as_ref() != Some(&hard) || !same_usage(old.used.as_ref(), &used);
        if is_outdated {
            // Admission adds the usage of new objects, and a status computed from an older version
            // would undo that.
            let version = quota.metadata.resource_version.clone();
            let written = self.writer.update_status_if(&*quota, |q| {
                q.status = Some(ResourceQuotaStatus {
                    hard: Some(hard.clone()),
                    used: Some(used.clone()),
                });
                q.metadata.resource_version == version
            });
            written.await?;
        }
        let only_pods = hard
            .keys()
            .all(|n| pod_usage(n, &[], at).is_some() && !includes_devices(&spec, n));
        // A terminating pod stops counting when its grace period ends, which causes no event.
        let terminating = pods
            .iter()
            .any(|p| p.metadata.deletion_timestamp.is_some() && usage::is_charged(p, at));
        if !is_outdated && !terminating && !hard.keys().any(|n| includes_devices(&spec, n)) {
            self.pod_counts.confirm(key, cx.env.now());
        }
        Ok(if only_pods && !terminating {
            Next::Done
        } else {
            Next::After(RESYNC_INTERVAL)
        })
    }
}

/// Returns whether a quota limits a resource that pods use.
fn limits_pods(quota: &ResourceQuota) -> bool {
    let mut hard = quota.spec.iter().flat_map(|spec| &spec.hard).flatten();
    hard.any(|(name, _)| pod_usage(name, &[], Timestamp::MIN).is_some())
}

/// Returns whether `name` is an extended resource, which ResourceClaims can use too.
fn includes_devices(spec: &ResourceQuotaSpec, name: &str) -> bool {
    name.starts_with("requests.")
        && name.contains('/')
        && !name.contains(".storageclass.")
        && usage::scopes(spec).next().is_none()
}

/// Returns whether two usages are numerically equal, regardless of notation.
fn same_usage(old: Option<&BTreeMap<String, Quantity>>, new: &BTreeMap<String, Quantity>) -> bool {
    let amounts = |m: &BTreeMap<String, Quantity>| -> Vec<_> {
        m.iter()
            .map(|(k, q)| (k.clone(), ParsedQuantity::of(q)))
            .collect()
    };
    old.is_some_and(|o| amounts(o) == amounts(new))
}

/// Returns the pods' usage of the resource `name`, or `None` if it is not a pod resource.
fn pod_usage(name: &str, pods: &[Arc<Pod>], at: Timestamp) -> Option<ParsedQuantity> {
    let number = |n: usize| ParsedQuantity::whole(i64::try_from(n).unwrap_or(i64::MAX));
    match name {
        "count/pods" => Some(number(pods.len())),
        "pods" => Some(number(
            pods.iter().filter(|p| usage::is_charged(p, at)).count(),
        )),
        _ => {
            usage::compute_usage(
                &Pod {
                    spec: Some(Default::default()),
                    ..Default::default()
                },
                name,
            )?;
            let live = pods.iter().filter(|p| usage::is_charged(p, at));
            Some(live.filter_map(|p| usage::compute_usage(p, name)).sum())
        }
    }
}

impl ResourceQuotaController {
    /// Returns a function from an object to the quotas of its namespace that `counts` accepts.
    fn in_same_namespace<K: ResourceExt>(
        &self,
        counts: fn(&ResourceQuota) -> bool,
    ) -> impl Fn(&K) -> Vec<ObjectKey> + use<K> {
        let quotas = self.quotas.clone();
        move |object| {
            let candidates = quotas.by_index("namespace", &object.namespace().unwrap_or_default());
            candidates
                .iter()
                .filter(|q| counts(q))
                .map(|q| key_of(&**q))
                .collect()
        }
    }

    /// Returns the ResourceClaims' usage of an extended resource, or `None` if they cannot be read.
    async fn claimed(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        name: &str,
        pods: &[Arc<Pod>],
    ) -> Option<ParsedQuantity> {
        let all = in_namespace(cx, &self.informers.optional::<ResourceClaim>(), key).await?;
        let classes = self.informers.optional::<DeviceClass>();
        cx.env.timeout(MAX_CACHE_WAIT, classes.ready()).await.ok()?;
        Some(claims::extended_usage(name, &all, &classes.list(), pods))
    }

    /// Returns the usage of a resource other than a pod resource, or `None` if its kind cannot be
    /// read.
    async fn other_usage(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        spec: &ResourceQuotaSpec,
        name: &str,
        discovery: &mut Option<DiscoveryResult>,
    ) -> Result<Option<ParsedQuantity>> {
        let number = |n: usize| ParsedQuantity::whole(i64::try_from(n).unwrap_or(i64::MAX));
        let volume_claims = self.claims.by_index("namespace", &key.namespace);
        if let Some(amount) = claims::volume_claim_usage(spec, name, &volume_claims) {
            return Ok(Some(amount));
        }
        // Scopes select only pods and volume claims.
        if usage::scopes(spec).next().is_some() {
            return Ok(Some(ParsedQuantity::default()));
        }
        if let Some(class) = name.strip_suffix(".deviceclass.resource.k8s.io/devices") {
            let all = in_namespace(cx, &self.informers.optional::<ResourceClaim>(), key).await;
            return Ok(all.map(|all| all.iter().map(|c| claims::devices(c, class)).sum()));
        }
        if let Some(of) = name.strip_prefix("services.") {
            let all = self.services.by_index("namespace", &key.namespace);
            return Ok(Some(all.iter().map(|s| number(service_usage(s, of))).sum()));
        }
        let discovery = match discovery {
            Some(discovery) => discovery,
            None => discovery.insert(discovery::discover(self.writer.client()).await?),
        };
        let wanted = name.strip_prefix("count/").unwrap_or(name);
        let wanted = if wanted.contains('.') {
            wanted.to_owned()
        } else {
            format!("{wanted}.")
        };
        let Some(kind) = discovery
            .kinds
            .iter()
            .find(|k| k.namespaced && k.supports(&["list", "watch"]) && k.name() == wanted)
        else {
            let group = wanted.split_once('.').map_or("", |(_, group)| group);
            return Ok((!discovery.is_incomplete(group)).then(ParsedQuantity::default));
        };
        let all = in_namespace(cx, &self.informers.metadata(&kind.resource), key).await;
        Ok(all.map(|all| number(all.len())))
    }
}

/// Returns the objects in a quota's namespace, or `None` if their cache does not sync in time.
async fn in_namespace<K>(cx: &Ctx, objects: &Objects<K>, quota: &ObjectKey) -> Option<Vec<Arc<K>>> {
    let filled = cx.env.timeout(MAX_CACHE_WAIT, objects.ready()).await;
    filled
        .is_ok()
        .then(|| objects.by_index("namespace", &quota.namespace))
}

/// Returns a Service's usage of `loadbalancers` or `nodeports`.
fn service_usage(service: &Service, of: &str) -> usize {
    let spec = service.spec.clone().unwrap_or_default();
    let balanced = spec.type_.as_deref() == Some("LoadBalancer");
    match of {
        "loadbalancers" => usize::from(balanced),
        "nodeports" if balanced || spec.type_.as_deref() == Some("NodePort") => {
            let all = spec.ports.iter().flatten();
            all.filter(|p| p.node_port.is_some_and(|n| n != 0)).count()
        }
        _ => 0,
    }
}
