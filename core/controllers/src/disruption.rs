//! The disruption controller: computes how many pods of each PodDisruptionBudget may be evicted.
//! The eviction API, and so `kubectl drain`, relies on this status.
//!
//! Source: `pkg/controller/disruption/disruption.go`.

mod replacements;
mod stale_target;

use crate::{
    discovery,
    error::{Error, ErrorKind, Result},
    int_or_percent::{Round, scaled_value},
    pacing::Pacing,
    pod_status::{is_ready, replica_changed},
    time::{add_seconds, api_time, now, until},
    writer::{Kind, Writer},
};
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, StatefulSet},
        core::v1::ReplicationController,
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::{
        apis::meta::v1::{Condition, OwnerReference},
        util::intstr::IntOrString,
    },
};
use kube::{Api, ResourceExt, api::DynamicObject};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{
    ObjectKey, Objects, ObjectsExt, Recorder, SelectExt, Selects, TrimmedPod, VersionedField,
    controller_of, key_of,
};
use luthier_macros::async_impl;
use replacements::CountedPods;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The time within which an evicted pod must start terminating, or it counts as healthy again.
const DELETION_TIMEOUT_SECONDS: i64 = 120;

/// The retry delay after a workload's scale could not be determined.
const SCALE_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Budget(ObjectKey),
    /// A pod with a `DisruptionTarget` condition that may become stale.
    Target(ObjectKey),
}

/// The controller that maintains the status of PodDisruptionBudgets.
#[derive(Debug)]
pub(crate) struct DisruptionController {
    pub(crate) budgets: Objects<PodDisruptionBudget>,
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) deployments: Objects<Deployment>,
    pub(crate) replica_sets: Objects<ReplicaSet>,
    pub(crate) controllers: Objects<ReplicationController>,
    pub(crate) stateful_sets: Objects<StatefulSet>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    pub(crate) pacing: Pacing,
    pub(crate) counted: CountedPods,
}

#[async_impl]
impl ControlLoop for DisruptionController {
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
        let pods = self.pods.when(|old, new| {
            replica_changed(old, new) || stale_target::expires(old) != stale_target::expires(new)
        });
        s.watch(&*pods, move |pod: &TrimmedPod| {
            let selecting = budgets.selecting(pod);
            let keys = selecting.iter().map(|b| Key::Budget(key_of(&**b)));
            let target = stale_target::expires(pod).map(|_| Key::Target(key_of(pod)));
            keys.chain(target).collect()
        });
        self.watch_scale(s, &self.deployments);
        self.watch_scale(s, &self.replica_sets);
        self.watch_scale(s, &self.controllers);
        self.watch_scale(s, &self.stateful_sets);
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Budget(key) => self.sync_budget(cx, key).await,
            Key::Target(key) => match self.pods.get(key) {
                Some(pod) => stale_target::clear(&self.writer, &pod, now(&cx.env)).await,
                None => Ok(Next::Done),
            },
        }
    }
}

impl DisruptionController {
    /// Recomputes the budgets that may depend on a workload's scale when its spec changes. No pod
    /// event need follow, for instance if a quota rejects the new pods.
    fn watch_scale<K: Kind + Selects>(&self, s: &mut Sources<Key>, workloads: &Objects<K>) {
        let budgets = self.budgets.clone();
        let pods = self.pods.clone();
        s.stream(workloads.subscribe().map(move |change| {
            let spec = |w: &K| (w.uid(), w.meta().generation);
            let workload = match change {
                Delta::Upsert { old, new } if old.as_deref().map(spec) != Some(spec(&new)) => new,
                Delta::Delete(old) => old,
                _ => return vec![],
            };
            let namespace = workload.namespace().unwrap_or_default();
            if budgets.count("namespace", &namespace) == 0 {
                return vec![];
            }

            let mut selected = pods.selected_by(&*workload);
            selected.dedup_by(|a, b| a.metadata.labels == b.metadata.labels);
            let selecting = selected.iter().flat_map(|pod| budgets.selecting(&**pod));
            let affected = selecting.filter(|b| needs_scale(b));
            affected.map(|b| Key::Budget(key_of(&*b))).collect()
        }));
    }

    async fn sync_budget(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(budget) = self.budgets.get(key) else {
            self.counted.forget(key);
            return Ok(Next::Done);
        };
        let pods = self.pods.selected_by(&*budget);

        let at = now(&cx.env);
        let scale = if needs_scale(&budget) {
            self.scale(&budget, &pods).await
        } else {
            Ok(i32::try_from(pods.len()).unwrap_or(i32::MAX))
        };
        let (status, requeue_at) = match &scale {
            Ok(expected) => {
                let current = self.counted.without_replaced(&budget, &pods);
                status(&current, &pods, *expected, at)
            }
            Err(e) => (failed_status(&budget, e, at), None),
        };
        if Some(status.current_healthy) > budget.status.as_ref().map(|s| s.current_healthy) {
            self.pacing.publish_endpoints(cx, &pods).await;
        }
        let is_changed = budget.status.as_ref() != Some(&status);
        if is_changed {
            // An eviction may have updated the status in the meantime. The write then fails with a
            // conflict, and the status is recomputed.
            let version = budget.metadata.resource_version.clone();
            let written = self.writer.update_status_if(&*budget, |b| {
                b.status = Some(status.clone());
                b.metadata.resource_version == version
            });
            written.await?;
            if let Err(e) = &scale {
                let note = format!(
                    "Failed to calculate the number of expected pods: {}",
                    e.full_message()
                );
                self.recorder
                    .warning(&*budget, "CalculateExpectedPodCountFailed", note);
            } else if pods.is_empty() {
                self.recorder
                    .normal(&*budget, "NoPods", "No matching pods found");
            }
        }
        match scale {
            Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
            // The budget is misconfigured, and its status reports that.
            Err(_) => return Ok(Next::After(SCALE_RETRY_DELAY)),
            Ok(_) => {}
        }

        // Only a write proves that the cached budget lacked no eviction.
        if is_changed || !self.counted.has(key) {
            self.counted.record(key, &pods);
        }
        Ok(match requeue_at.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }
}

/// Returns whether the budget depends on the desired number of pods, not only on the actual one.
fn needs_scale(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    spec.is_some_and(|s| {
        s.max_unavailable.is_some() || matches!(s.min_available, Some(IntOrString::String(_)))
    })
}

impl DisruptionController {
    /// Returns the total number of replicas that the controllers of `pods` specify.
    async fn scale(&self, budget: &PodDisruptionBudget, pods: &[Arc<TrimmedPod>]) -> Result<i32> {
        self.deployments.ready().await;
        self.replica_sets.ready().await;
        self.controllers.ready().await;
        self.stateful_sets.ready().await;
        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let mut unmanaged = 0;
        for pod in pods {
            match controller_of(&**pod) {
                None => unmanaged += 1,
                Some(owner) if scales.contains_key(&owner.uid) => {}
                Some(owner) => {
                    let (uid, scale) = self
                        .scale_of(&pod.namespace().unwrap_or_default(), owner)
                        .await?;
                    // Mark the owner as visited. Its pods count under the workload that scales it.
                    scales.insert(owner.uid.clone(), 0);
                    scales.insert(uid, scale);
                }
            }
        }
        if unmanaged > 0 {
            let note = "Pods selected by this PodDisruptionBudget are not managed by a controller. To account for them set \
                        .spec.minAvailable to an integer value.";
            self.recorder.warning(budget, "UnmanagedPods", note);
        }
        Ok(scales.into_values().fold(0, i32::saturating_add))
    }

    /// Returns the UID and the replica count of the workload that scales `owner`. For a ReplicaSet
    /// of a Deployment, that is the Deployment.
    async fn scale_of(&self, namespace: &str, owner: &OwnerReference) -> Result<(String, i32)> {
        let key = ObjectKey::new(namespace, &owner.name);
        let uid = owner.uid.clone();
        let found = match (group(owner), owner.kind.as_str()) {
            ("apps" | "extensions", "ReplicaSet") => resolve(&self.replica_sets, namespace, owner)
                .map(|set| {
                    let deployment = controller_of(&*set).and_then(|c| {
                        let d = resolve(&self.deployments, namespace, c)?;
                        Some((c.uid.clone(), d.spec.optional()?.replicas))
                    });
                    deployment.unwrap_or((uid, set.spec.optional().and_then(|s| s.replicas)))
                }),
            ("", "ReplicationController") => resolve(&self.controllers, namespace, owner)
                .map(|c| (uid, c.spec.as_ref().and_then(|s| s.replicas))),
            ("apps", "StatefulSet") => resolve(&self.stateful_sets, namespace, owner)
                .map(|s| (uid, s.spec.optional().and_then(|s| s.replicas))),
            _ => return self.custom_scale(&key, owner).await,
        };
        let (uid, replicas) = found.ok_or_else(|| {
            Error::invalid("find the controller of pods", &key, "it no longer exists")
        })?;
        Ok((uid, replicas.unwrap_or(1)))
    }

    /// Reads the replica count of any other kind from its `scale` subresource.
    async fn custom_scale(&self, key: &ObjectKey, owner: &OwnerReference) -> Result<(String, i32)> {
        let kinds = discovery::served(self.writer.client()).await?;
        let kind = kinds
            .iter()
            .find(|k| k.resource.kind == owner.kind && k.resource.group == group(owner));
        let kind = kind.ok_or_else(|| {
            Error::invalid("scale", key, "the API server does not serve its kind")
        })?;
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
                "it no longer exists",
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

/// Returns the status, and the time at which the next entry of `disruptedPods` expires.
fn status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<TrimmedPod>],
    expected: i32,
    at: Timestamp,
) -> (PodDisruptionBudgetStatus, Option<Timestamp>) {
    let spec = budget.spec.clone().unwrap_or_default();
    let old = budget.status.clone().unwrap_or_default();
    // A budget without a limit expects no pods, and so allows no disruption.
    let limited = spec.max_unavailable.is_some() || spec.min_available.is_some();
    let expected = if limited { expected } else { 0 };
    let desired = match (&spec.max_unavailable, &spec.min_available) {
        (Some(max), _) => (expected - scaled_value(max, expected, Round::Up).unwrap_or(0)).max(0),
        (None, Some(min)) => scaled_value(min, expected, Round::Up).unwrap_or(0),
        (None, None) => 0,
    };
    let is_present = |name: &str| {
        pods.iter()
            .any(|p| p.metadata.deletion_timestamp.is_none() && p.name_any() == name)
    };
    let mut evicted = old.disrupted_pods.unwrap_or_default();
    evicted.retain(|name, since| {
        add_seconds(since.0, DELETION_TIMEOUT_SECONDS) > at && is_present(name)
    });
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
    let requeue_at = evicted
        .values()
        .map(|t| add_seconds(t.0, DELETION_TIMEOUT_SECONDS))
        .min();
    let (condition_status, reason) = if allowed > 0 {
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
            condition_status,
            reason,
            "",
            generation,
            at,
        )),
    };
    (status, requeue_at)
}

/// Returns a status that allows no disruption, for when the expected number of pods is unknown.
fn failed_status(
    budget: &PodDisruptionBudget,
    e: &Error,
    at: Timestamp,
) -> PodDisruptionBudgetStatus {
    let old = budget.status.clone().unwrap_or_default();
    PodDisruptionBudgetStatus {
        disruptions_allowed: Some(0),
        conditions: Some(conditions(
            old.conditions,
            "False",
            "SyncFailed",
            &e.full_message(),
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
    condition_status: &str,
    reason: &str,
    message: &str,
    generation: Option<i64>,
    at: Timestamp,
) -> Vec<Condition> {
    let mut all = old.unwrap_or_default();
    let previous = all
        .iter()
        .position(|c| c.type_ == "DisruptionAllowed")
        .map(|i| all.remove(i));
    let since = previous
        .filter(|c| c.status == condition_status)
        .map(|c| c.last_transition_time);
    all.push(Condition {
        type_: "DisruptionAllowed".into(),
        status: condition_status.into(),
        reason: reason.into(),
        message: message.into(),
        observed_generation: generation,
        last_transition_time: since.unwrap_or_else(|| api_time(at)),
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};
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
        let (status, requeue_at) = status(&budget, &pods, 4, at(1000));
        (status.disruptions_allowed.unwrap(), requeue_at)
    }

    #[test]
    fn disruptions_allowed_is_healthy_minus_desired_pods() {
        let min = |n| PodDisruptionBudgetSpec {
            min_available: Some(n),
            ..Default::default()
        };
        let max = |n| PodDisruptionBudgetSpec {
            max_unavailable: Some(n),
            ..Default::default()
        };
        assert_eq!(allowed(PodDisruptionBudgetSpec::default(), None).0, 0);
        assert_eq!(allowed(min(IntOrString::Int(2)), None).0, 1);
        assert_eq!(allowed(min(IntOrString::String("50%".into())), None).0, 1);
        assert_eq!(allowed(min(IntOrString::Int(4)), None).0, 0);
        assert_eq!(allowed(max(IntOrString::Int(1)), None).0, 0);
        assert_eq!(allowed(max(IntOrString::Int(2)), None).0, 1);
        assert_eq!(
            allowed(max(IntOrString::Int(2)), Some(("a", 990))),
            (0, Some(at(1110)))
        );
        assert_eq!(
            allowed(max(IntOrString::Int(2)), Some(("a", 800))),
            (1, None)
        );
    }
}
