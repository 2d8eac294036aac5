//! The ResourceQuota controller: computes each quota's `status.used`.
//!
//! A change of a counted object queues the quotas that count it. Their usage is that of the cached
//! objects, plus the [`reservations`] for those that admission has just let in.
//!
//! Source: `pkg/controller/resourcequota/resource_quota_controller.go`.

mod claims;
mod kinds;
mod monitor;
mod pod_counts;
mod reservations;
mod usage;

use crate::{
    error::{Error, ErrorKind, Result},
    pacing::Pacing,
    time::{now, requeue, until},
    writer::Writer,
};
use futures::{FutureExt, StreamExt};
use k8s_openapi::{
    api::core::v1::{
        PersistentVolumeClaim, ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus, Service,
    },
    api::resource::v1::{DeviceClass, ResourceClaim},
    apimachinery::pkg::api::resource::Quantity,
};
use kinds::{Counted, DISCOVERY_INTERVAL, Kinds};
use kube::ResourceExt;
use luthier_apimachinery::quantity::Quantity as Amount;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{
    Informers, KubeSources, ObjectKey, Objects, ObjectsExt, ParsedQuantity, TrimmedPod,
    rules::EXTENDED_CLAIM_ANNOTATION, version_of,
};
use luthier_macros::async_impl;
use monitor::{Keys, Monitor};
use pod_counts::PodCount;
use reservations::Reservations;
use std::{collections::BTreeMap, slice, sync::Mutex, time::Duration};

/// The longest wait for the cache of a resource that has no usage yet. A later sync queues the
/// quota again.
const MAX_CACHE_WAIT: Duration = Duration::from_millis(500);

/// The end of the name of a resource that counts the devices of a class.
const DEVICES_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// The controller that recomputes the usage of ResourceQuotas.
#[derive(Debug)]
pub(crate) struct ResourceQuotaController {
    quotas: Objects<ResourceQuota>,
    pods: Objects<TrimmedPod>,
    services: Objects<Service>,
    claims: Objects<PersistentVolumeClaim>,
    informers: Informers,
    writer: Writer,
    monitor: Monitor,
    kinds: Kinds,
    ledgers: Mutex<BTreeMap<ObjectKey, Ledger>>,
    pacing: Pacing,
}

/// The state of one quota between reconciles. Losing it delays a release by one reservation.
#[derive(Debug, Default)]
struct Ledger {
    uid: Option<String>,
    pods: Option<PodCount>,
    reservations: BTreeMap<String, Reservations>,
}

#[async_impl]
impl ControlLoop for ResourceQuotaController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        lock(&self.ledgers).clear();
        s.objects(&self.quotas);
        s.stream(self.kinds.source());

        let quotas = self.quotas.clone();
        let pods = self.pods.when(move |old, new| {
            let namespace = new.metadata.namespace.as_deref().unwrap_or_default();
            quotas.count("namespace", namespace) > 0 && usage::has_changed(old, new)
        });
        s.stream(self.monitor.watch(&pods, |spec, name, pod| {
            usage::of_pod(pod, name).filter(|_| usage::matches_scopes(spec, pod))
        }));
        s.stream(self.monitor.watch(&self.services, |_, name, service| {
            service_usage(service, name)
        }));
        s.stream(self.monitor.watch(&self.claims, |spec, name, claim| {
            claims::volume_claim_usage(spec, name, slice::from_ref(claim))
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.pods.ready().await;
        self.services.ready().await;
        self.claims.ready().await;
        let Some(quota) = self.quotas.get(key) else {
            self.monitor.take(key);
            lock(&self.ledgers).remove(key);
            self.pacing.forget(key);
            return Ok(Next::Done);
        };

        // Admission enforces the limits in the status, so new ones must not wait.
        let enforced = quota.status.as_ref().and_then(|s| s.hard.as_ref());
        let is_edited = enforced != quota.spec.as_ref().and_then(|s| s.hard.as_ref());
        if !is_edited && let Some(wait) = self.pacing.pause(cx, key).await {
            return Ok(Next::After(wait));
        }

        let known = lock(&self.ledgers).remove(key);
        let mut ledger = known
            .filter(|ledger| ledger.uid == quota.metadata.uid)
            .unwrap_or_default();
        ledger.uid = quota.uid();
        let next = self.sync(cx, key, &quota, &mut ledger).await;
        lock(&self.ledgers).insert(key.clone(), ledger);
        next
    }
}

impl ResourceQuotaController {
    pub(crate) fn new(informers: &Informers, writer: Writer) -> Self {
        let monitor = Monitor::new(informers.all());
        Self {
            quotas: informers.all(),
            pods: informers.all(),
            services: informers.all(),
            claims: informers.all(),
            informers: informers.clone(),
            writer,
            kinds: Kinds::new(informers.clone(), monitor.clone()),
            monitor,
            ledgers: Mutex::default(),
            pacing: Pacing::default(),
        }
    }

    async fn sync(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        quota: &ResourceQuota,
        ledger: &mut Ledger,
    ) -> Result<Next> {
        let spec = quota.spec.clone().unwrap_or_default();
        let hard = spec.hard.clone().unwrap_or_default();
        let old = quota.status.clone().unwrap_or_default();
        let old_used = old.used.unwrap_or_default();
        ledger
            .reservations
            .retain(|name, _| hard.contains_key(name));

        // Taken before the count, so that no reservation ends for an object that the count lacks.
        let arrivals = self.monitor.take(key);
        let at = now(&cx.env);
        let have_pods_changed = arrivals.keys().any(|name| usage::is_pod_resource(name));
        let pods = match ledger.pods.take() {
            Some(count) if !have_pods_changed && count.is_valid(&spec, at) => count,
            _ => self.count_pods(cx, key, &spec),
        };

        let mut used = BTreeMap::new();
        for name in hard.keys() {
            let previous = old_used.get(name);
            let stored = previous.map(nano);
            let counted = match pods.used.get(name).copied() {
                Some(own) if includes_devices(&spec, name) => {
                    let claimed = self.device_usage(cx, key, name, stored).await;
                    claimed.map(|claimed| own.plus(&claimed))
                }
                Some(own) => Some(own),
                None => self.other_usage(cx, key, &spec, name, stored).await?,
            };
            // A resource that cannot be counted now keeps its value. Without a value, admission
            // rejects requests for it.
            let Some(counted) = counted else {
                ledger.reservations.remove(name);
                used.extend(previous.map(|quantity| (name.clone(), quantity.clone())));
                continue;
            };

            let arrived = arrivals.get(name).copied().unwrap_or(0);
            let reservations = ledger.reservations.entry(name.clone()).or_default();
            let total =
                reservations.settle(stored.unwrap_or(0), counted.nano(), arrived, cx.env.now());
            used.insert(name.clone(), formatted(total, counted, previous));
        }
        let grace_end = pods.expires_at.and_then(|end| until(end, at));
        let resync = (pods.used.len() < hard.len()).then_some(DISCOVERY_INTERVAL);
        ledger.pods = Some(pods);

        if old.hard.unwrap_or_default() != hard || old_used != used {
            let status = ResourceQuotaStatus {
                hard: Some(hard),
                used: Some(used),
            };
            self.write(quota, &status, ledger).await?;
        }

        let expiry = ledger
            .reservations
            .values()
            .filter_map(Reservations::next_expiry)
            .min();
        Ok(requeue([
            expiry.map(|end| end - cx.env.now()),
            grace_end,
            resync,
        ]))
    }

    async fn write(
        &self,
        quota: &ResourceQuota,
        status: &ResourceQuotaStatus,
        ledger: &mut Ledger,
    ) -> Result<()> {
        // Admission adds the usage of new objects, and a status computed from an older version
        // would undo that.
        let written = self.writer.update_status_returning_version(quota, |live| {
            live.status = Some(status.clone());
            version_of(&*live) == version_of(quota)
        });
        let version = match written.await {
            // The newer version queues the quota. A backoff would grow with every admission.
            Err(e) if e.kind() == ErrorKind::Conflict => return Ok(()),
            result => result?,
        };

        for (name, quantity) in status.used.iter().flatten() {
            if let Some(reservations) = ledger.reservations.get_mut(name) {
                reservations.record_write(nano(quantity));
            }
        }
        // The usage before this write would look like a new charge.
        self.quotas.observed(version).await;
        Ok(())
    }

    fn count_pods(&self, cx: &Ctx, key: &ObjectKey, spec: &ResourceQuotaSpec) -> PodCount {
        let resources = usage::limited(spec)
            .filter(|name| usage::is_pod_resource(name))
            .count();
        let pods = if resources > 0 {
            self.pods.by_index("namespace", &key.namespace)
        } else {
            vec![]
        };
        self.pacing.record_work(cx, key, pods.len() * resources, 0);
        PodCount::new(spec, pods, now(&cx.env))
    }

    /// Returns the ResourceClaims' usage of a device class or an extended resource, or `None` if
    /// they cannot be read.
    async fn device_usage(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        name: &str,
        stored: Option<i128>,
    ) -> Option<Amount> {
        let all = self.informers.optional::<ResourceClaim>();
        let classes = self.informers.optional::<DeviceClass>();
        self.kinds
            .watch("devices", "", || self.device_changes())
            .await;
        if !is_synced(cx, &all, stored).await || !is_synced(cx, &classes, stored).await {
            return None;
        }

        let all = all.by_index("namespace", &key.namespace);
        let total = match name.strip_suffix(DEVICES_SUFFIX) {
            Some(class) => all.iter().map(|claim| claims::devices(claim, class)).sum(),
            None if all.is_empty() => ParsedQuantity::default(),
            None => {
                let pods = self.pods.by_index("namespace", &key.namespace);
                claims::extended_usage(name, &all, &classes.list(), &pods)
            }
        };
        Some(decimal(total))
    }

    fn device_changes(&self) -> Keys {
        let classes = self.informers.optional::<DeviceClass>();
        let quotas = self.quotas.clone();
        let of_classes = classes.subscribe().map(move |_| quotas.keys());

        let all = self.informers.optional::<ResourceClaim>();
        let of_claims = self.monitor.watch(&all, move |spec, name, claim| {
            if let Some(class) = name.strip_suffix(DEVICES_SUFFIX) {
                return Some(claims::devices(claim, class));
            }
            includes_devices(spec, name).then(|| {
                if claim.annotations().contains_key(EXTENDED_CLAIM_ANNOTATION) {
                    return ParsedQuantity::default(); // Its pod was charged.
                }
                claims::extended_usage(name, slice::from_ref(claim), &classes.list(), &[])
            })
        });
        futures::stream::select(of_classes, of_claims).boxed()
    }

    /// Returns the usage of a resource other than a pod resource, or `None` if its kind cannot be
    /// read.
    async fn other_usage(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        spec: &ResourceQuotaSpec,
        name: &str,
        stored: Option<i128>,
    ) -> Result<Option<Amount>> {
        if claims::volume_claim_usage(spec, name, &[]).is_some() {
            let all = self.claims.by_index("namespace", &key.namespace);
            self.pacing.record_work(cx, key, all.len(), 0);
            return Ok(claims::formatted_usage(spec, name, &all));
        }
        // Scopes select only pods and volume claims.
        if usage::scopes(spec).next().is_some() {
            return Ok(Some(decimal(usage::number(0))));
        }
        if name.ends_with(DEVICES_SUFFIX) {
            return Ok(self.device_usage(cx, key, name, stored).await);
        }
        if service_usage(&Service::default(), name).is_some() {
            let all = self.services.by_index("namespace", &key.namespace);
            self.pacing.record_work(cx, key, all.len(), 0);
            let each = all.iter().filter_map(|s| service_usage(s, name));
            return Ok(Some(decimal(each.sum())));
        }

        let is_used = stored.is_some_and(|amount| amount > 0);
        let kind = self
            .kinds
            .find(cx, self.writer.client(), name, is_used)
            .await?;
        let count = match kind {
            Counted::Cached(objects) => {
                let is_complete = is_synced(cx, &objects, stored).await;
                is_complete.then(|| objects.count("namespace", &key.namespace))
            }
            Counted::NotServed => Some(0),
            Counted::Unknown => None,
        };
        Ok(count.map(|count| decimal(usage::number(count))))
    }
}

/// Returns whether `name` is an extended resource, which ResourceClaims can use too.
fn includes_devices(spec: &ResourceQuotaSpec, name: &str) -> bool {
    name.starts_with("requests.")
        && name.contains('/')
        && !name.contains(".storageclass.")
        && usage::scopes(spec).next().is_none()
}

/// Returns whether a cache has synced. It waits only for a resource without `stored` usage, for
/// which admission would reject requests.
async fn is_synced<K>(cx: &Ctx, objects: &Objects<K>, stored: Option<i128>) -> bool {
    if stored.is_some() {
        // Otherwise a task that has used up its budget would find a synced cache pending.
        return tokio::task::coop::unconstrained(objects.ready())
            .now_or_never()
            .is_some();
    }
    cx.env
        .timeout(MAX_CACHE_WAIT, objects.ready())
        .await
        .is_ok()
}

/// Formats `total` billionths like the objects that were counted. The format of `previous` stays
/// if the value does, or if all of it is reserved.
fn formatted(total: i128, counted: Amount, previous: Option<&Quantity>) -> Quantity {
    let format = match previous {
        Some(previous) if nano(previous) == total => return previous.clone(),
        _ if counted.nano() == 0 => usage::in_format_of(previous, ParsedQuantity::default()),
        _ => counted,
    };
    Quantity(format.with_nano(total).to_string())
}

fn nano(quantity: &Quantity) -> i128 {
    ParsedQuantity::of(quantity).unwrap_or_default().to_nano()
}

fn decimal(amount: ParsedQuantity) -> Amount {
    usage::in_format_of(None, amount)
}

/// Returns a Service's usage of `name`, or `None` if Services do not use that resource.
fn service_usage(service: &Service, name: &str) -> Option<ParsedQuantity> {
    let service_type = service.spec.as_ref().and_then(|s| s.type_.as_deref());
    let count = match (name, service_type) {
        ("services" | "count/services", _) | ("services.loadbalancers", Some("LoadBalancer")) => 1,
        ("services.nodeports", Some("LoadBalancer" | "NodePort")) => {
            let all = service.spec.iter().flat_map(|s| &s.ports).flatten();
            all.filter(|p| p.node_port.is_some_and(|n| n != 0)).count()
        }
        ("services.loadbalancers" | "services.nodeports", _) => 0,
        _ => return None,
    };
    Some(usage::number(count))
}
