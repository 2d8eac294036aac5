//! ResourceQuotas: how much of what is allowed is used.

mod reservations;
mod usage;

use crate::{
    catalog::{self, Served},
    error::{Error, Result},
    time::now,
    writer::Writer,
};
use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Amount, Informers, KubeSources, ObjectKey, Objects, key_of};
use reservations::Reservations;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The interval between counts of the kinds that this loop does not watch.
const AGAIN: Duration = Duration::from_secs(15);

/// Counts what is used.
#[derive(Debug)]
pub(crate) struct Quotas {
    pub(crate) quotas: Objects<ResourceQuota>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) services: Objects<Service>,
    pub(crate) claims: Objects<PersistentVolumeClaim>,
    pub(crate) informers: Informers,
    pub(crate) writer: Writer,
    pub(crate) reservations: Reservations,
}

#[async_trait]
impl ControlLoop for Quotas {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.quotas)
            .watch(&*self.pods, self.in_same_namespace())
            .watch(&*self.services, self.in_same_namespace())
            .watch(&*self.claims, self.in_same_namespace());
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(quota) = self.quotas.get(key) else {
            self.reservations.forget(key);
            return Ok(Next::Done);
        };
        let reserved_for = self.reservations.remaining(&quota, cx.env.now());
        let spec = quota.spec.clone().unwrap_or_default();
        let hard = spec.hard.clone().unwrap_or_default();
        let mut pods = self.pods.by_index("namespace", &key.namespace);
        pods.retain(|p| usage::covers(&spec, p));
        let at = now(&cx.env);
        let mut kinds = None;
        let mut used = BTreeMap::new();
        for name in hard.keys() {
            let amount = match of_pods(name, &pods, at) {
                Some(a) => a,
                None => self.of_others(key, name, &mut kinds).await?,
            };
            used.insert(name.clone(), usage::quantity(amount, name));
        }
        let old = quota.status.clone().unwrap_or_default();
        let lowers = old.used.iter().flatten().any(|(name, was)| {
            used.get(name)
                .is_some_and(|is| Amount::of(is) < Amount::of(was))
        });
        if lowers && old.hard.as_ref() == Some(&hard) && !reserved_for.is_zero() {
            return Ok(Next::After(reserved_for));
        }
        if old.hard.as_ref() != Some(&hard) || !same(old.used.as_ref(), &used) {
            // Admission counts new objects in: what was computed from an older copy would undo that.
            let version = quota.metadata.resource_version.clone();
            let written = self.writer.amend_status_if(&*quota, |q| {
                q.status = Some(ResourceQuotaStatus {
                    hard: Some(hard.clone()),
                    used: Some(used.clone()),
                });
                q.metadata.resource_version == version
            });
            written.await?;
        }
        let only_pods = hard.keys().all(|n| of_pods(n, &[], at).is_some());
        Ok(if only_pods {
            Next::Done
        } else {
            Next::After(AGAIN)
        })
    }
}

/// Whether two usages are the same amounts, however they are written.
fn same(old: Option<&BTreeMap<String, Quantity>>, new: &BTreeMap<String, Quantity>) -> bool {
    let amounts = |m: &BTreeMap<String, Quantity>| -> Vec<_> {
        m.iter().map(|(k, q)| (k.clone(), Amount::of(q))).collect()
    };
    old.is_some_and(|o| amounts(o) == amounts(new))
}

/// What pods use of this, if it is something of pods.
fn of_pods(name: &str, pods: &[Arc<Pod>], at: Timestamp) -> Option<Amount> {
    let number = |n: usize| Amount::whole(i64::try_from(n).unwrap_or(i64::MAX));
    match name {
        "count/pods" => Some(number(pods.len())),
        "pods" => Some(number(pods.iter().filter(|p| usage::counts(p, at)).count())),
        _ => {
            usage::of_pod(
                &Pod {
                    spec: Some(Default::default()),
                    ..Default::default()
                },
                name,
            )?;
            let live = pods.iter().filter(|p| usage::counts(p, at));
            Some(live.filter_map(|p| usage::of_pod(p, name)).sum())
        }
    }
}

impl Quotas {
    /// Returns a function from an object to the quotas of its namespace.
    fn in_same_namespace<K: ResourceExt>(&self) -> impl Fn(&K) -> Vec<ObjectKey> + use<K> {
        let quotas = self.quotas.clone();
        move |object| {
            let near = quotas.by_index("namespace", &object.namespace().unwrap_or_default());
            near.iter().map(|q| key_of(&**q)).collect()
        }
    }

    async fn of_others(
        &self,
        key: &ObjectKey,
        name: &str,
        kinds: &mut Option<Vec<Served>>,
    ) -> Result<Amount> {
        let number = |n: usize| Amount::whole(i64::try_from(n).unwrap_or(i64::MAX));
        if let Some(of) = name.strip_prefix("services.") {
            let all = self.services.by_index("namespace", &key.namespace);
            return Ok(all.iter().map(|s| number(ports(s, of))).sum());
        }
        let (class, what) = name
            .split_once(".storageclass.storage.k8s.io/")
            .map_or((None, name), |(c, w)| (Some(c), w));
        if what == "requests.storage" || class.is_some() {
            let mut all = self.claims.by_index("namespace", &key.namespace);
            let class_of = |c: &PersistentVolumeClaim| {
                c.spec.as_ref().and_then(|s| s.storage_class_name.clone())
            };
            all.retain(|c| class.is_none_or(|class| class_of(c).as_deref() == Some(class)));
            if what == "persistentvolumeclaims" {
                return Ok(number(all.len()));
            }
            let size = |c: &Arc<PersistentVolumeClaim>| {
                let asked = c.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
                Amount::of(asked.get("storage")?)
            };
            return Ok(all.iter().filter_map(size).sum());
        }
        let kinds = match kinds {
            Some(k) => k,
            None => kinds.insert(catalog::served(self.writer.client()).await?),
        };
        let wanted = name.strip_prefix("count/").unwrap_or(name);
        let wanted = if wanted.contains('.') {
            wanted.to_owned()
        } else {
            format!("{wanted}.")
        };
        let Some(kind) = kinds
            .iter()
            .find(|k| k.namespaced && k.can(&["list", "watch"]) && k.name() == wanted)
        else {
            return Ok(Amount::default());
        };
        let all = self.informers.metadata(&kind.resource);
        all.ready().await;
        Ok(number(all.by_index("namespace", &key.namespace).len()))
    }
}

/// Services that have a load balancer, or their ports on nodes.
fn ports(service: &Service, of: &str) -> usize {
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
