//! What the scheduler writes to the API.

use super::{
    caches::Caches,
    session::{InFlight, News},
};
use crate::{
    Profiles,
    allocating::deallocate,
    ledger::node_gone,
    metrics::Ended,
    order::{Assignment, Notice, Order, Preemption},
    pod::{PREEMPTED, scheduler_name},
    provisioning::provision,
};
use k8s_openapi::api::{core::v1::Pod, scheduling::v1alpha2::PodGroup};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use luthier_env::Env;
use luthier_kube::{ApiError, ObjectKey, Recorder, time, version_of};
use luthier_sched::PodInfo;
use serde::de::IgnoredAny;
use serde_json::json;
use std::{fmt, sync::Arc, time::Duration};

/// A call that has no answer by then has failed.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct Calls {
    pub(super) env: Env,
    pub(super) caches: Caches,
    pub(super) profiles: Profiles,
    client: Client,
    /// By profile.
    events: Vec<Recorder>,
}

impl fmt::Debug for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.profiles.names()).finish()
    }
}

impl Calls {
    pub(super) fn new(env: &Env, client: Client, caches: Caches, profiles: Profiles) -> Self {
        let recorder = |name| Recorder::new(env, client.clone(), name, "");
        Self {
            events: profiles.names().map(recorder).collect(),
            env: env.clone(),
            caches,
            profiles,
            client,
        }
    }

    /// Returns what the ledger must hear of it.
    pub(super) async fn carry_out(&self, order: Order, in_flight: &mut InFlight) -> Option<News> {
        let told = match order {
            Order::Bind(assignment) => {
                let why = self.assign(&assignment, in_flight).await.err()?;
                let pod = assignment.attempt.pod;
                return Some(Box::new(move |ledger, now| ledger.unbound(now, &pod, why)));
            }
            Order::Preempt(all) => {
                let result = self.in_time(self.preempt(&all)).await;
                let result = result.map_err(|e| format!("preemption failed: {e}"));
                return Some(Box::new(move |ledger, now| {
                    ledger.preempted(now, all, result);
                }));
            }
            Order::Ask(question) => {
                let answer = self
                    .profiles
                    .extenders
                    .answer(&self.env, &self.caches, *question)
                    .await;
                return Some(Box::new(move |ledger, _| ledger.answered(answer)));
            }
            Order::Deallocate { pod, claim } => {
                self.in_time(deallocate(&self.client, &pod, claim)).await
            }
            Order::Tell(notice) => self.in_time(self.tell(&notice)).await,
            Order::TellGang(group, result) => self.in_time(self.tell_gang(&group, result)).await,
        };
        if let Err(e) = told {
            tracing::warn!("a status was not written: {e}");
        }
        None
    }

    async fn in_time<T>(&self, call: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
        match self.env.timeout(PATIENCE, call).await {
            Ok(Err(kube::Error::Api(status))) => Err(status.message),
            Ok(result) => result.map_err(|e| e.to_string()),
            Err(_) => Err(format!("no answer within {PATIENCE:?}")),
        }
    }

    async fn assign(
        &self,
        assignment: &Assignment,
        in_flight: &mut InFlight,
    ) -> Result<(), String> {
        let Assignment {
            attempt,
            begun,
            node,
            withdrawn,
            ..
        } = assignment;
        let object = self.caches.pod(&attempt.pod).ok_or("the pod was deleted")?;
        let result = luthier_env::select! {
            // If it was the pod that went, nobody reads this
            () = withdrawn.cancelled() => Err(node_gone(node)),
            result = self.bind(assignment, &object, in_flight) => result,
        };
        let (metrics, now) = (self.profiles.metrics(), self.env.now());
        let ended = result.as_ref().map_or(Ended::Error, |()| Ended::Scheduled);
        metrics.attempted(scheduler_name(&object), ended, now - *begun);
        result?;
        metrics.bound(attempt.number, now - attempt.added);
        let PodInfo {
            namespace, name, ..
        } = &*attempt.pod;
        let note = format!("Successfully assigned {namespace}/{name} to {node}");
        self.events[self.profile(&object)].normal(&*object, "Scheduled", note);
        Ok(())
    }

    async fn bind(
        &self,
        assignment: &Assignment,
        object: &Pod,
        in_flight: &mut InFlight,
    ) -> Result<(), String> {
        let (pod, node) = (&assignment.attempt.pod, &assignment.node);
        let patience = self.profiles.each[self.profile(object)].volume_timeout;
        provision(
            &self.env,
            &self.client,
            &self.caches,
            &assignment.provisions,
            patience,
        )
        .await?;
        in_flight.count();
        let reserved = self
            .caches
            .devices
            .reserve(&self.client, pod, &assignment.reservations);
        let reserved = self.env.timeout(PATIENCE, reserved).await;
        reserved
            .map_err(|_| format!("reserving resourceclaims: no answer within {PATIENCE:?}"))??;
        if let Some(extender) = self.profiles.extenders.binder(pod) {
            return extender.bind(&self.env, pod, node).await;
        }
        let binding = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": { "name": *pod.name, "namespace": *pod.namespace, "uid": *pod.uid.0 },
            "target": { "kind": "Node", "name": node },
        });
        let (pods, params) = (self.pods(pod), PostParams::default());
        let posted = self.in_time(pods.create_subresource("binding", &pod.name, &params, &binding));
        let IgnoredAny = posted.await.map_err(|e| format!("binding rejected: {e}"))?;
        Ok(())
    }

    /// Says by an event and in the pod's status why it waits, unless it no longer does. Returns when the cache has it.
    async fn tell(&self, notice: &Notice) -> kube::Result<()> {
        let pending = || {
            let pod = self.caches.pod(&notice.pod);
            pod.filter(|pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_none()))
        };
        if let Some(pod) = pending() {
            self.events[self.profile(&pod)].warning(&*pod, "FailedScheduling", &notice.message);
        }
        while let Some(pod) = pending() {
            let Some(patch) = self.status_for(&pod, notice) else {
                break;
            };
            let (pods, params) = (self.pods(&notice.pod), PatchParams::default());
            match pods.patch_status(&notice.pod.name, &params, &patch).await {
                Ok(written) => {
                    self.caches.pods.observed(version_of(&written)).await;
                    break;
                }
                Err(e) if e.reason() == "Conflict" => match pods.get_opt(&notice.pod.name).await? {
                    Some(newer) => self.caches.pods.observed(version_of(&newer)).await,
                    None => break,
                },
                Err(e) if e.is_not_found() => break,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// `None`: the status says so already.
    fn status_for(&self, pod: &Pod, notice: &Notice) -> Option<Patch<serde_json::Value>> {
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten());
        let old = conditions.find(|c| c.type_ == "PodScheduled" && c.status == "False");
        let nominated = pod
            .status
            .as_ref()
            .and_then(|s| s.nominated_node_name.as_deref());
        // It takes back only a nomination that it knew of: a newer one is of a later decision
        let wanted = notice
            .nominated
            .as_deref()
            .or(nominated.filter(|_| notice.pod.nominated.as_deref() != nominated));
        let said = old.map(|c| (c.reason.as_deref(), c.message.as_deref(), nominated));
        if said == Some((Some(notice.reason), Some(&notice.message), wanted)) {
            return None;
        }
        let since = old.and_then(|c| c.last_transition_time.clone());
        let condition = json!({
            "type": "PodScheduled",
            "status": "False",
            "reason": notice.reason,
            "message": notice.message,
            "observedGeneration": pod.metadata.generation,
            "lastProbeTime": null,
            "lastTransitionTime": since.unwrap_or_else(|| time(self.env.wall())),
        });
        Some(Patch::Strategic(json!({
            // A pod that was bound meanwhile must not be called unscheduled
            "metadata": { "resourceVersion": pod.metadata.resource_version },
            "status": { "conditions": [condition], "nominatedNodeName": wanted },
        })))
    }

    async fn tell_gang(&self, key: &ObjectKey, result: Result<(), String>) -> kube::Result<()> {
        const CONDITION: &str = "PodGroupScheduled";
        let Some((cache, group)) = self
            .caches
            .groups
            .as_ref()
            .and_then(|all| Some((all, all.get(key)?)))
        else {
            return Ok(());
        };
        let (status, reason, message) = match result {
            Ok(()) => ("True", "Scheduled", String::new()),
            Err(why) => ("False", "Unschedulable", why),
        };
        let mut conditions = group
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten());
        let old = conditions.find(|c| c.type_ == CONDITION && c.status == status);
        if old.is_some_and(|c| c.message == message) {
            return Ok(());
        }
        let patch = Patch::Strategic(json!({ "status": { "conditions": [{
            "type": CONDITION,
            "status": status,
            "reason": reason,
            "message": message,
            "observedGeneration": group.metadata.generation,
            "lastTransitionTime": old.map_or_else(|| time(self.env.wall()), |c| c.last_transition_time.clone()),
        }] } }));
        let groups = Api::<PodGroup>::namespaced(self.client.clone(), &key.namespace);
        let written = groups
            .patch_status(&key.name, &PatchParams::default(), &patch)
            .await?;
        cache.observed(version_of(&written)).await;
        Ok(())
    }

    /// Nominates first: a scheduler that takes over in between then knows for whom the victims end.
    async fn preempt(&self, all: &[Preemption]) -> kube::Result<()> {
        for Preemption { pod, node, why, .. } in all {
            let mut notice = Notice::unschedulable(pod.clone(), why.to_string());
            notice.nominated = Some(node.clone());
            self.tell(&notice).await?;
        }
        for preemption in all {
            for victim in &preemption.victims {
                match self.end(victim, preemption).await {
                    // It has gone by itself, or another has its name
                    Err(e) if e.is_not_found() || self.caches.pod(victim).is_none() => {}
                    ended => ended?,
                }
            }
        }
        Ok(())
    }

    /// Deletes a victim with its grace period, after saying in its status why.
    async fn end(
        &self,
        victim: &Arc<PodInfo>,
        Preemption { pod, node, .. }: &Preemption,
    ) -> kube::Result<()> {
        let Some(preemptor) = self.caches.pod(pod) else {
            return Ok(());
        };
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": PREEMPTED,
            "message": format!("{}: preempting to accommodate a higher priority pod", scheduler_name(&preemptor)),
            "lastTransitionTime": time(self.env.wall()),
        });
        let (pods, uid) = (self.pods(victim), Some(victim.uid.0.to_string()));
        let patch = Patch::Strategic(
            json!({ "metadata": { "uid": uid }, "status": { "conditions": [condition] } }),
        );
        let told = pods
            .patch_status(&victim.name, &PatchParams::default(), &patch)
            .await?;
        let params = DeleteParams::default().preconditions(Preconditions {
            uid,
            resource_version: None,
        });
        let ending = pods.delete(&victim.name, &params).await?.left();
        let note = format!("Preempted by pod {} on node {node}", pod.uid.0);
        self.events[self.profile(&preemptor)].normal(&told, "Preempted", note);
        self.caches
            .pods
            .observed(version_of(&ending.unwrap_or(told)))
            .await;
        Ok(())
    }

    fn pods(&self, beside: &PodInfo) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &beside.namespace)
    }

    fn profile(&self, pod: &Pod) -> usize {
        self.profiles.find(scheduler_name(pod)).unwrap_or(0)
    }
}
