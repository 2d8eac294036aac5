//! How many pods of a PodDisruptionBudget may be evicted now, which `kubectl drain` goes by.

mod stale_target;

use crate::{
    catalog,
    claims::{matches, selector},
    error::{Error, ErrorKind, Result},
    pod_facts::is_ready,
    share::{Round, of},
    time::{now, plus, stamp, until},
    writer::{Kind, Writer},
};
use async_trait::async_trait;
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, StatefulSet},
        core::v1::{Pod, ReplicationController},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::{
        apis::meta::v1::{Condition, OwnerReference},
        util::intstr::IntOrString,
    },
};
use kube::{Api, ResourceExt, api::DynamicObject, core::Selector};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{ObjectKey, Objects, Recorder, controller_of, key_of};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How many seconds an evicted pod may take until it is being deleted.
const DELETION: i64 = 120;

/// How long to wait before asking again for a scale that could not be determined.
const SCALE_RETRY: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Budget(ObjectKey),
    /// A pod that is marked for a disruption which may never come.
    Target(ObjectKey),
}

/// Keeps the status of budgets.
#[derive(Debug)]
pub(crate) struct Budgets {
    pub(crate) budgets: Objects<PodDisruptionBudget>,
    pub(crate) pods: Objects<Pod>,
    pub(crate) deployments: Objects<Deployment>,
    pub(crate) replica_sets: Objects<ReplicaSet>,
    pub(crate) controllers: Objects<ReplicationController>,
    pub(crate) stateful_sets: Objects<StatefulSet>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
}

/// The selector of a budget. An empty one selects all pods, none selects nothing.
fn selects(budget: &PodDisruptionBudget) -> Option<Selector> {
    let from = budget.spec.as_ref()?.selector.as_ref()?;
    selector(from).or_else(|| Selector::try_from(from.clone()).ok())
}

#[async_trait]
impl ControlLoop for Budgets {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.watch(&*self.budgets, |b: &PodDisruptionBudget| {
            vec![Key::Budget(key_of(b))]
        });
        let budgets = self.budgets.clone();
        s.watch(&*self.pods, move |pod: &Pod| {
            let near = budgets.by_index("namespace", &pod.namespace().unwrap_or_default());
            let of = near
                .iter()
                .filter(|b| selects(b).is_some_and(|s| matches(&s, pod)));
            let target = stale_target::expires(pod).map(|_| Key::Target(key_of(pod)));
            of.map(|b| Key::Budget(key_of(&**b)))
                .chain(target)
                .collect()
        });
        self.watch_scale(s, &self.deployments);
        self.watch_scale(s, &self.replica_sets);
        self.watch_scale(s, &self.controllers);
        self.watch_scale(s, &self.stateful_sets);
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Budget(key) => self.budget(cx, key).await,
            Key::Target(key) => match self.pods.get(key) {
                Some(pod) => stale_target::clear(&self.writer, &pod, now(&cx.env)).await,
                None => Ok(Next::Done),
            },
        }
    }
}

impl Budgets {
    /// Recomputes the budgets that may depend on a workload's scale when its spec changes. No pod
    /// event need follow, for instance if a quota rejects the new pods.
    fn watch_scale<K: Kind>(&self, s: &mut Sources<Key>, workloads: &Objects<K>) {
        let budgets = self.budgets.clone();
        s.stream(workloads.subscribe().map(move |change| {
            let spec = |w: &K| (w.uid(), w.meta().generation);
            let workload = match change {
                Delta::Upsert { old, new } if old.as_deref().map(spec) != Some(spec(&new)) => new,
                Delta::Delete(old) => old,
                _ => return vec![],
            };
            let near = budgets.by_index("namespace", &workload.namespace().unwrap_or_default());
            let affected = near.iter().filter(|b| by_share(b));
            affected.map(|b| Key::Budget(key_of(&**b))).collect()
        }));
    }

    async fn budget(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(budget) = self.budgets.get(key) else {
            return Ok(Next::Done);
        };
        let mut pods = self.pods.by_index("namespace", &key.namespace);
        let selects = selects(&budget);
        pods.retain(|p| selects.as_ref().is_some_and(|s| matches(s, &**p)));
        let at = now(&cx.env);
        let scale = match by_share(&budget) {
            true => self.scale(&budget, &pods).await,
            false => Ok(i32::try_from(pods.len()).unwrap_or(i32::MAX)),
        };
        let (status, again) = match &scale {
            Ok(expected) => status(&budget, &pods, *expected, at),
            Err(e) => (failed(&budget, e, at), None),
        };
        if budget.status.as_ref() != Some(&status) {
            // An eviction may have counted itself in since: then this is decided anew.
            let version = budget.metadata.resource_version.clone();
            let written = self.writer.amend_status_if(&*budget, |b| {
                b.status = Some(status.clone());
                b.metadata.resource_version == version
            });
            written.await?;
            if let Err(e) = &scale {
                let note = format!("Failed to calculate the number of expected pods: {e}");
                self.recorder
                    .warning(&*budget, "CalculateExpectedPodCountFailed", note);
            } else if pods.is_empty() {
                self.recorder
                    .normal(&*budget, "NoPods", "No matching pods found");
            }
        }
        match scale {
            Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
            // The fault is the budget's, and its status reports it.
            Err(_) => return Ok(Next::After(SCALE_RETRY)),
            Ok(_) => {}
        }
        Ok(match again.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }
}

/// Whether the budget depends on how many pods there should be, and not only on how many there are.
fn by_share(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    spec.is_some_and(|s| {
        s.max_unavailable.is_some() || matches!(s.min_available, Some(IntOrString::String(_)))
    })
}

impl Budgets {
    /// How many pods those who control `pods` want.
    async fn scale(&self, budget: &PodDisruptionBudget, pods: &[Arc<Pod>]) -> Result<i32> {
        self.deployments.ready().await;
        self.replica_sets.ready().await;
        self.controllers.ready().await;
        self.stateful_sets.ready().await;
        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let mut alone = 0;
        for pod in pods {
            match controller_of(&**pod) {
                None => alone += 1,
                Some(owner) if scales.contains_key(&owner.uid) => {}
                Some(owner) => {
                    let (uid, scale) = self
                        .scale_of(&pod.namespace().unwrap_or_default(), owner)
                        .await?;
                    scales.insert(owner.uid.clone(), 0); // asked once, counted under whoever decides
                    scales.insert(uid, scale);
                }
            }
        }
        if alone > 0 {
            let note = "Pods selected by this PodDisruptionBudget are not managed by a controller. To account for them set \
                        .spec.minAvailable to an integer value.";
            self.recorder.warning(budget, "UnmanagedPods", note);
        }
        Ok(scales.into_values().fold(0, i32::saturating_add))
    }

    /// Who decides on the number of a controller's pods, and that number.
    async fn scale_of(&self, namespace: &str, owner: &OwnerReference) -> Result<(String, i32)> {
        let key = ObjectKey::new(namespace, &owner.name);
        let uid = owner.uid.clone();
        let found = match (group(owner), owner.kind.as_str()) {
            ("apps" | "extensions", "ReplicaSet") => resolve(&self.replica_sets, namespace, owner)
                .map(|set| {
                    let above = controller_of(&*set).and_then(|c| {
                        let d = resolve(&self.deployments, namespace, c)?;
                        Some((c.uid.clone(), d.spec.as_ref()?.replicas))
                    });
                    above.unwrap_or((uid, set.spec.as_ref().and_then(|s| s.replicas)))
                }),
            ("", "ReplicationController") => resolve(&self.controllers, namespace, owner)
                .map(|c| (uid, c.spec.as_ref().and_then(|s| s.replicas))),
            ("apps", "StatefulSet") => resolve(&self.stateful_sets, namespace, owner)
                .map(|s| (uid, s.spec.as_ref().and_then(|s| s.replicas))),
            _ => return self.custom_scale(&key, owner).await,
        };
        let (uid, replicas) = found
            .ok_or_else(|| Error::invalid("find the controller of pods", &key, "it is gone"))?;
        Ok((uid, replicas.unwrap_or(1)))
    }

    /// Any other kind says it in its subresource `scale`.
    async fn custom_scale(&self, key: &ObjectKey, owner: &OwnerReference) -> Result<(String, i32)> {
        let kinds = catalog::served(self.writer.client()).await?;
        let kind = kinds
            .iter()
            .find(|k| k.resource.kind == owner.kind && k.resource.group == group(owner));
        let kind = kind.ok_or_else(|| Error::invalid("scale", key, "nobody serves its kind"))?;
        let client = self.writer.client().clone();
        let api: Api<DynamicObject> = Api::namespaced_with(client, &key.namespace, &kind.resource);
        let scale = api
            .get_scale(&key.name)
            .await
            .map_err(|e| Error::api("read the scale of", key, e))?;
        if scale.metadata.uid.as_ref() != Some(&owner.uid) {
            return Err(Error::invalid(
                "find the controller of pods",
                key,
                "it is gone",
            ));
        }
        Ok((
            owner.uid.clone(),
            scale.spec.and_then(|s| s.replicas).unwrap_or(0),
        ))
    }
}

fn group(owner: &OwnerReference) -> &str {
    owner
        .api_version
        .split_once('/')
        .map_or("", |(group, _)| group)
}

/// Returns the object that `owner` refers to, not another of the same name.
fn resolve<K: Kind>(cache: &Objects<K>, namespace: &str, owner: &OwnerReference) -> Option<Arc<K>> {
    let found = cache.get(&ObjectKey::new(namespace, &owner.name));
    found.filter(|k| k.meta().uid.as_ref() == Some(&owner.uid))
}

/// The status, and when an eviction that came to nothing is forgotten.
fn status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    expected: i32,
    at: Timestamp,
) -> (PodDisruptionBudgetStatus, Option<Timestamp>) {
    let spec = budget.spec.clone().unwrap_or_default();
    let old = budget.status.clone().unwrap_or_default();
    // A budget without a limit expects no pods, and so allows no disruption.
    let limited = spec.max_unavailable.is_some() || spec.min_available.is_some();
    let expected = if limited { expected } else { 0 };
    let desired = match (&spec.max_unavailable, &spec.min_available) {
        (Some(most), _) => (expected - of(most, expected, Round::Up).unwrap_or(0)).max(0),
        (None, Some(least)) => of(least, expected, Round::Up).unwrap_or(0),
        (None, None) => 0,
    };
    let lives = |name: &str| {
        pods.iter()
            .any(|p| p.metadata.deletion_timestamp.is_none() && p.name_any() == name)
    };
    let mut evicted = old.disrupted_pods.unwrap_or_default();
    evicted.retain(|name, since| plus(since.0, DELETION) > at && lives(name));
    let healthy = pods.iter().filter(|p| {
        p.metadata.deletion_timestamp.is_none()
            && !evicted.contains_key(&p.name_any())
            && is_ready(p)
    });
    let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
    let allowed = if expected > 0 {
        (healthy - desired).max(0)
    } else {
        0
    };
    let again = evicted.values().map(|t| plus(t.0, DELETION)).min();
    let (holds, reason) = if allowed > 0 {
        ("True", "SufficientPods")
    } else {
        ("False", "InsufficientPods")
    };
    let generation = budget.metadata.generation;
    let status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(desired),
        expected_pods: Some(expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: (!evicted.is_empty()).then_some(evicted),
        observed_generation: generation,
        conditions: Some(conditions(
            old.conditions,
            holds,
            reason,
            "",
            generation,
            at,
        )),
    };
    (status, again)
}

/// Nobody may be evicted while it is not known how many pods there should be.
fn failed(budget: &PodDisruptionBudget, e: &Error, at: Timestamp) -> PodDisruptionBudgetStatus {
    let old = budget.status.clone().unwrap_or_default();
    PodDisruptionBudgetStatus {
        disruptions_allowed: Some(0),
        conditions: Some(conditions(
            old.conditions,
            "False",
            "SyncFailed",
            &e.to_string(),
            old.observed_generation,
            at,
        )),
        current_healthy: Some(old.current_healthy.unwrap_or(0)),
        desired_healthy: Some(old.desired_healthy.unwrap_or(0)),
        expected_pods: Some(old.expected_pods.unwrap_or(0)),
        ..old
    }
}

fn conditions(
    old: Option<Vec<Condition>>,
    holds: &str,
    reason: &str,
    message: &str,
    generation: Option<i64>,
    at: Timestamp,
) -> Vec<Condition> {
    let mut all = old.unwrap_or_default();
    let known = all
        .iter()
        .position(|c| c.type_ == "DisruptionAllowed")
        .map(|i| all.remove(i));
    let since = known
        .filter(|c| c.status == holds)
        .map(|c| c.last_transition_time);
    all.push(Condition {
        type_: "DisruptionAllowed".into(),
        status: holds.into(),
        reason: reason.into(),
        message: message.into(),
        observed_generation: generation,
        last_transition_time: since.unwrap_or_else(|| stamp(at)),
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_facts::examples::pod, time::at};
    use k8s_openapi::{
        api::policy::v1::PodDisruptionBudgetSpec, apimachinery::pkg::apis::meta::v1::Time,
    };

    fn allowed(
        spec: PodDisruptionBudgetSpec,
        evicted: Option<(&str, i64)>,
    ) -> (i32, Option<Timestamp>) {
        let budget = PodDisruptionBudget {
            spec: Some(spec),
            status: evicted.map(|(name, since)| PodDisruptionBudgetStatus {
                disrupted_pods: Some([(name.to_owned(), Time(at(since)))].into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let pods: Vec<_> = ["a", "b", "c", "d"]
            .map(|n| Arc::new(pod(n, "n", (n != "d").then_some(0))))
            .into();
        let (status, again) = status(&budget, &pods, 4, at(1000));
        (status.disruptions_allowed.unwrap(), again)
    }

    #[test]
    fn ready_pods_beyond_the_wanted_may_be_evicted() {
        let least = |n| PodDisruptionBudgetSpec {
            min_available: Some(n),
            ..Default::default()
        };
        let most = |n| PodDisruptionBudgetSpec {
            max_unavailable: Some(n),
            ..Default::default()
        };
        assert_eq!(allowed(PodDisruptionBudgetSpec::default(), None).0, 0);
        assert_eq!(allowed(least(IntOrString::Int(2)), None).0, 1);
        assert_eq!(allowed(least(IntOrString::String("50%".into())), None).0, 1);
        assert_eq!(allowed(least(IntOrString::Int(4)), None).0, 0);
        assert_eq!(allowed(most(IntOrString::Int(1)), None).0, 0);
        assert_eq!(allowed(most(IntOrString::Int(2)), None).0, 1);
        assert_eq!(
            allowed(most(IntOrString::Int(2)), Some(("a", 990))),
            (0, Some(at(1110)))
        );
        assert_eq!(
            allowed(most(IntOrString::Int(2)), Some(("a", 800))),
            (1, None)
        );
    }
}
