//! The ResourceQuota controller: computes each quota's `status.used`.
//!
//! Admission raises the usage. As in Kubernetes, a quota is *recounted* when it is edited or when
//! an object releases usage: all its resources are set to the usage of the cached objects, which
//! also drops the charges of failed requests. At other times such [`reservations`] are kept.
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
    live,
    pacing::URGENT_PRIORITY,
    pod_status::is_terminal,
    time::{now, requeue, until},
    writer::{Writer, subject},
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
use kube::{Resource, ResourceExt, core::DynamicObject};
use luthier_apimachinery::quantity::Quantity as Amount;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::lock;
use luthier_kube::{
    Informers, KubeSources, ObjectKey, Objects, ObjectsExt, ParsedQuantity, TrimmedPod, version_of,
};
use luthier_macros::async_impl;
use monitor::{Keys, Monitor};
use pod_counts::PodCount;
use reservations::{Ledger, RESERVATION_TIME, nano};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The longest wait for the cache of a resource that has no usage yet. A later sync queues the
/// quota again.
const MAX_CACHE_WAIT: Duration = Duration::from_millis(500);

/// The time that an object has to reach the caches after its charge has caused a conflict. It is
/// the first backoff in Kubernetes.
const CONFLICT_DELAY: Duration = Duration::from_millis(5);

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
        let monitor = &self.monitor;
        s.stream(monitor.watch(&pods, pod_releases, |_, name| usage::is_pod_resource(name)));
        s.stream(monitor.watch(&self.services, service_releases, |_, name| {
            counts_services(name)
        }));
        s.stream(monitor.watch(&self.claims, |_, _| false, counts_volume_claims));
    }

    fn priority(&self, key: &ObjectKey) -> i32 {
        // Admission decides by the status, so neither new limits nor a release may wait.
        let is_urgent = self.quotas.get(key).is_some_and(|quota| is_edited(&quota))
            || self.monitor.has_release(key)
            || lock(&self.ledgers)
                .get(key)
                .is_some_and(Ledger::is_recount_due);
        if is_urgent { URGENT_PRIORITY } else { 0 }
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.pods.ready().await;
        self.services.ready().await;
        self.claims.ready().await;
        let Some(quota) = self.quotas.get(key) else {
            self.monitor.take(key);
            lock(&self.ledgers).remove(key);
            return Ok(Next::Done);
        };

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
        let old_used = quota.status.as_ref().and_then(|s| s.used.clone());
        let old_used = old_used.unwrap_or_default();

        let began_at = cx.env.now();
        for (name, reservation) in ledger.reservations.clone() {
            if began_at < reservation.expires_at {
                continue;
            }
            if !ledger.is_recount_due() && self.is_current(cx, key, &spec, &name).await {
                ledger.pods = None;
            } else {
                ledger.reservations.remove(&name); // A remaining excess is reserved again.
            }
        }

        // Taken before the count, which therefore has these changes.
        let changes = self.monitor.take(key);
        if changes.has_release || is_edited(quota) {
            ledger.counted = None;
        }

        let at = now(&cx.env);
        let pods = match ledger.pods.take() {
            Some(count) if !changes.affects_pods && count.is_valid(&spec, at) => count,
            _ => self.count_pods(cx, key, &spec),
        };
        let counts = self.count(cx, key, &spec, &pods, &old_used).await?;
        let grace_end = pods.expires_at.and_then(|end| until(end, at));
        let resync = (pods.used.len() < hard.len()).then_some(DISCOVERY_INTERVAL);
        ledger.pods = Some(pods);

        // A resource that cannot be counted now keeps its value. Without a value, admission
        // rejects requests for it.
        let mut used = old_used.clone();
        used.retain(|name, _| hard.contains_key(name));
        ledger.settle(&mut used, &counts, began_at);
        let stored = if is_edited(quota) || old_used != used {
            let status = ResourceQuotaStatus {
                hard: Some(hard),
                used: Some(used.clone()),
            };
            self.write(quota, &status).await
        } else if ledger.is_recount_due() {
            // The cached status may lack a charge that makes up for the release.
            self.confirm(quota).await
        } else {
            Ok(())
        };
        match stored {
            // The newer version queues the quota. A backoff would grow with every admission.
            Err(e) if e.kind() == ErrorKind::Conflict => {
                cx.env.sleep(CONFLICT_DELAY).await;
                return Ok(Next::After(RESERVATION_TIME));
            }
            result => result?,
        }

        let expiry = ledger.commit(&used, &counts, began_at);
        Ok(requeue([
            expiry.map(|end| end - cx.env.now()),
            grace_end,
            resync,
        ]))
    }

    async fn write(&self, quota: &ResourceQuota, status: &ResourceQuotaStatus) -> Result<()> {
        // Admission adds the usage of new objects, and a status computed from an older version
        // would undo that.
        let written = self.writer.update_status_returning_version(quota, |live| {
            live.status = Some(status.clone());
            version_of(&*live) == version_of(quota)
        });
        let version = written.await?;
        self.quotas.observed(version).await;
        Ok(())
    }

    /// Fails with a conflict unless `quota` is the stored version.
    async fn confirm(&self, quota: &ResourceQuota) -> Result<()> {
        match self.writer.get_live(quota).await? {
            Some(live) if version_of(&live) == version_of(quota) => Ok(()),
            _ => Err(Error::conflict("recount", subject(quota))),
        }
    }

    /// Returns the usage of the cached objects, for each resource whose kind can be read.
    async fn count(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        spec: &ResourceQuotaSpec,
        pods: &PodCount,
        stored: &BTreeMap<String, Quantity>,
    ) -> Result<BTreeMap<String, Amount>> {
        let mut counts = BTreeMap::new();
        let names = Vec::from_iter(usage::limited(spec));
        for name in names {
            let stored = stored.get(name).map(nano);
            let counted = match pods.used.get(name).copied() {
                Some(own) if includes_devices(spec, name) => {
                    let claimed = self.device_usage(cx, key, name, stored).await;
                    claimed.map(|claimed| own.plus(&claimed))
                }
                Some(own) => Some(own),
                None => self.other_usage(cx, key, spec, name, stored).await?,
            };
            counts.extend(counted.map(|amount| (name.to_owned(), amount)));
        }
        Ok(counts)
    }

    /// Returns whether the caches have every stored object that can use the resource `name`.
    async fn is_current(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        spec: &ResourceQuotaSpec,
        name: &str,
    ) -> bool {
        let namespace = Some(key.namespace.as_str());
        if counts_devices(spec, name) {
            let claims = self.informers.optional::<ResourceClaim>();
            if !self
                .has_all(cx, &claims, ResourceClaim::url_path(&(), namespace))
                .await
            {
                return false;
            }
        }

        if usage::is_pod_resource(name) {
            let path = TrimmedPod::url_path(&(), namespace);
            self.has_all(cx, &self.pods, path).await
        } else if counts_volume_claims(spec, name) {
            let path = PersistentVolumeClaim::url_path(&(), namespace);
            self.has_all(cx, &self.claims, path).await
        } else if counts_services(name) {
            let path = Service::url_path(&(), namespace);
            self.has_all(cx, &self.services, path).await
        } else {
            match self.kinds.find(cx, self.writer.client(), name, true).await {
                Ok(Counted::Cached(kind, objects)) => {
                    let path = DynamicObject::url_path(&kind, namespace);
                    self.has_all(cx, &objects, path).await
                }
                found => matches!(found, Ok(Counted::NotServed)),
            }
        }
    }

    /// Returns whether a cache has, or soon gets, the objects that the API lists at `path`.
    async fn has_all<K>(&self, cx: &Ctx, objects: &Objects<K>, path: String) -> bool {
        let newest = match live::list_metadata(self.writer.client(), path, |_| true).await {
            Ok(listed) => listed.iter().map(version_of).max().unwrap_or(0),
            Err(error) => return matches!(error, kube::Error::Api(status) if status.code == 404),
        };
        let observed = cx.env.timeout(MAX_CACHE_WAIT, objects.observed(newest));
        observed.await.is_ok()
    }

    fn count_pods(&self, cx: &Ctx, key: &ObjectKey, spec: &ResourceQuotaSpec) -> PodCount {
        let pods = if usage::limited(spec).any(usage::is_pod_resource) {
            self.pods.by_index("namespace", &key.namespace)
        } else {
            vec![]
        };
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
        let of_claims = self.monitor.watch(&all, |_, _| false, counts_devices);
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
        if counts_volume_claims(spec, name) {
            let all = self.claims.by_index("namespace", &key.namespace);
            return Ok(claims::formatted_usage(spec, name, &all));
        }
        // Scopes select only pods and volume claims.
        if usage::scopes(spec).next().is_some() {
            return Ok(Some(decimal(usage::number(0))));
        }
        if name.ends_with(DEVICES_SUFFIX) {
            return Ok(self.device_usage(cx, key, name, stored).await);
        }
        if counts_services(name) {
            let all = self.services.by_index("namespace", &key.namespace);
            let each = all.iter().filter_map(|s| service_usage(s, name));
            return Ok(Some(decimal(each.sum())));
        }

        let is_used = stored.is_some_and(|amount| amount > 0);
        let kind = self
            .kinds
            .find(cx, self.writer.client(), name, is_used)
            .await?;
        let count = match kind {
            Counted::Cached(_, objects) => {
                let is_complete = is_synced(cx, &objects, stored).await;
                is_complete.then(|| objects.count("namespace", &key.namespace))
            }
            Counted::NotServed => Some(0),
            Counted::Unknown => None,
        };
        Ok(count.map(|count| decimal(usage::number(count))))
    }
}

/// Returns whether the limits in a quota's spec differ from those in its status.
fn is_edited(quota: &ResourceQuota) -> bool {
    let wanted = quota.spec.iter().flat_map(|s| &s.hard).flatten();
    wanted.ne(quota.status.iter().flat_map(|s| &s.hard).flatten())
}

/// Returns whether a pod has ended, has shrunk, or has moved to the scope `Terminating`.
fn pod_releases(old: Option<&TrimmedPod>, new: &TrimmedPod) -> bool {
    let has_deadline = |pod: &TrimmedPod| {
        let spec = pod.spec.as_ref();
        spec.is_some_and(|spec| spec.active_deadline_seconds.is_some())
    };
    let has_ended = is_terminal(new) && !old.is_some_and(is_terminal);
    has_ended
        || old.is_some_and(|old| {
            has_deadline(old) != has_deadline(new) || usage::has_shrunk(old, new)
        })
}

/// Returns whether a Service has changed its type.
fn service_releases(old: Option<&Service>, new: &Service) -> bool {
    old.is_some_and(|old| service_type(old) != service_type(new))
}

fn service_type(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.type_.as_deref()
}

fn counts_services(name: &str) -> bool {
    service_usage(&Service::default(), name).is_some()
}

fn counts_volume_claims(spec: &ResourceQuotaSpec, name: &str) -> bool {
    claims::volume_claim_usage(spec, name, &[]).is_some()
}

fn counts_devices(spec: &ResourceQuotaSpec, name: &str) -> bool {
    name.ends_with(DEVICES_SUFFIX) || includes_devices(spec, name)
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

fn decimal(amount: ParsedQuantity) -> Amount {
    usage::in_format_of(None, amount)
}

/// Returns a Service's usage of `name`, or `None` if Services do not use that resource.
fn service_usage(service: &Service, name: &str) -> Option<ParsedQuantity> {
    let count = match (name, service_type(service)) {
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
