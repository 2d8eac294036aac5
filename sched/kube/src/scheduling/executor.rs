//! Executes the scheduler's actions against the API server and the extenders.

use super::session::{CacheUpdate, InFlight};
use crate::{
    Profiles,
    action::{Action, BindRequest, Preemption, SchedulingFailure},
    cache::node_deleted_message,
    device_binding::{Reserved, conditions, deallocate, release},
    informer_caches::InformerCaches,
    metrics::AttemptResult,
    pod::{PREEMPTED, scheduler_name},
    volume_binding::provision,
};
use futures::{TryFutureExt, future::try_join_all};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use luthier_env::Env;
use luthier_kube::{ApiError, ObjectKey, PodGroup, Recorder, TrimmedPod, time, version_of};
use luthier_sched::PodInfo;
use serde::de::IgnoredAny;
use serde_json::json;
use std::{fmt, sync::Arc, time::Duration};

/// A call without a response after this time fails.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Executor {
    pub(super) env: Env,
    pub(super) caches: InformerCaches,
    pub(super) profiles: Profiles,
    client: Client,
    /// The event recorder of each profile.
    events: Vec<Recorder>,
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.profiles.names()).finish()
    }
}

impl Executor {
    pub(super) fn new(
        env: &Env,
        client: Client,
        caches: InformerCaches,
        profiles: Profiles,
    ) -> Self {
        let recorder = |name| Recorder::new(env, client.clone(), name, "");
        Self {
            events: profiles.names().map(recorder).collect(),
            env: env.clone(),
            caches,
            profiles,
            client,
        }
    }

    /// Executes an action. Returns the update that reports its result to the cache, if any.
    pub(super) async fn execute(
        &self,
        action: Action,
        in_flight: &mut InFlight,
    ) -> Option<CacheUpdate> {
        let updated = match action {
            Action::Bind(assignment) => {
                let why = self.assign(&assignment, in_flight).await.err()?;
                let pod = assignment.attempt.pod;
                return Some(Box::new(move |cache, now| {
                    cache.binding_failed(now, &pod, why);
                }));
            }
            Action::Preempt(all) => {
                let result = self.with_timeout(self.preempt(&all)).await;
                let result = result.map_err(|e| format!("preemption failed: {e}"));
                return Some(Box::new(move |cache, now| {
                    cache.preemption_finished(now, all, result);
                }));
            }
            Action::CallExtenders(request) => {
                let answer = self
                    .profiles
                    .extenders
                    .call(&self.env, &self.caches, *request)
                    .await;
                return Some(Box::new(move |cache, _| cache.extenders_responded(answer)));
            }
            Action::Deallocate { pod, claim } => {
                self.with_timeout(deallocate(&self.client, &pod, claim))
                    .await
            }
            Action::ReportFailure(failure) => {
                self.with_timeout(self.report_failure(&failure)).await
            }
            Action::ReportGangResult(group, result) => {
                self.with_timeout(self.report_gang_result(&group, result))
                    .await
            }
        };
        if let Err(e) = updated {
            tracing::warn!("cannot update a status: {e}");
        }
        None
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = kube::Result<T>>,
    ) -> Result<T, String> {
        match self.env.timeout(CALL_TIMEOUT, call).await {
            Ok(Err(kube::Error::Api(status))) => Err(status.message),
            Ok(result) => result.map_err(|e| e.to_string()),
            Err(_) => Err(format!("no response within {CALL_TIMEOUT:?}")),
        }
    }

    async fn assign(
        &self,
        assignment: &BindRequest,
        in_flight: &mut InFlight,
    ) -> Result<(), String> {
        let BindRequest {
            attempt,
            started,
            node,
            aborted,
            ..
        } = assignment;
        let object = self.caches.pod(&attempt.pod).ok_or("the pod was deleted")?;
        let result = luthier_env::select! {
            // If the pod was deleted instead of the node, this error is discarded.
            () = aborted.cancelled() => Err(node_deleted_message(node)),
            result = self.bind(assignment, &object, in_flight) => result,
        };
        let metrics = self.profiles.metrics();
        let now = self.env.now();
        let ended = result
            .as_ref()
            .map_or(AttemptResult::Error, |()| AttemptResult::Scheduled);
        metrics.attempted(scheduler_name(&object), ended, now - *started);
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
        assignment: &BindRequest,
        object: &TrimmedPod,
        in_flight: &mut InFlight,
    ) -> Result<(), String> {
        let pod = &assignment.attempt.pod;
        let node = &assignment.node;
        let volume_timeout = self.profiles.each[self.profile(object)].volume_timeout;
        provision(
            &self.env,
            &self.client,
            &self.caches,
            &assignment.provisions,
            volume_timeout,
        )
        .await?;
        let has_conditions = assignment.has_binding_conditions();
        if !has_conditions {
            in_flight.count();
        }
        let devices = &self.caches.devices;
        let now = self.env.wall();
        let reserved = devices.reserve(&self.client, pod, object, &assignment.reservations, now);
        let reserved = self.env.timeout(CALL_TIMEOUT, reserved).await;
        let reserved = reserved.map_err(|_| {
            format!("reserving resourceclaims: no response within {CALL_TIMEOUT:?}")
        })??;
        if has_conditions {
            Box::pin(self.wait_for_devices(assignment, object, &reserved)).await?;
            in_flight.count();
        }

        if let Some(extender) = self.profiles.extenders.binder(pod) {
            return extender.bind(&self.env, pod, node).await;
        }
        let binding = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": { "name": *pod.name, "namespace": *pod.namespace, "uid": *pod.uid.0 },
            "target": { "kind": "Node", "name": node },
        });
        let pods = self.pods(pod);
        let params = PostParams::default();
        let posted =
            self.with_timeout(pods.create_subresource("binding", &pod.name, &params, &binding));
        let IgnoredAny = posted.await.map_err(|e| format!("binding rejected: {e}"))?;
        Ok(())
    }

    /// Waits for the binding conditions of the pod's claims. A claim that does not meet them is
    /// released, so that the next attempt allocates it anew.
    async fn wait_for_devices(
        &self,
        assignment: &BindRequest,
        object: &TrimmedPod,
        reserved: &[Reserved],
    ) -> Result<(), String> {
        let profile = self.profile(object);
        let note = format!(
            "waiting for binding conditions for device on node {}",
            assignment.node
        );
        self.events[profile].normal(object, "BindingConditionsPending", note);

        let timeout = self.profiles.each[profile].device_timeout;
        let mut waits = vec![];
        for (i, one) in reserved.iter().enumerate() {
            let wait =
                conditions::wait(&self.env, &self.caches.devices.claims, &one.claim, timeout);
            waits.push(wait.map_err(move |unmet| (i, unmet)));
        }
        let Err((i, unmet)) = try_join_all(waits).await else {
            return Ok(());
        };

        let released = release(&self.client, &assignment.attempt.pod, &reserved[i]);
        if let Err(e) = self.with_timeout(released).await {
            tracing::warn!("cannot release a claim: {e}");
        }
        let name = reserved[i].claim.metadata.name.as_deref();
        Err(format!(
            "resourceclaim \"{}\": {unmet}",
            name.unwrap_or_default()
        ))
    }

    /// Reports a scheduling failure as an event and in the pod's status, unless the pod is no
    /// longer pending. Returns once the informer cache has observed the write.
    async fn report_failure(&self, failure: &SchedulingFailure) -> kube::Result<()> {
        let pending = || {
            let pod = self.caches.pod(&failure.pod);
            pod.filter(|pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_none()))
        };
        if let Some(pod) = pending() {
            self.events[self.profile(&pod)].warning(&*pod, "FailedScheduling", &failure.message);
        }
        if failure.is_event_only {
            return Ok(());
        }

        while let Some(pod) = pending() {
            let Some(patch) = self.status_for(&pod, failure) else {
                break;
            };
            let pods = self.pods(&failure.pod);
            let params = PatchParams::default();
            match pods.patch_status(&failure.pod.name, &params, &patch).await {
                Ok(written) => {
                    self.caches.pods.observed(version_of(&written)).await;
                    break;
                }
                Err(e) if e.reason() == "Conflict" => {
                    match pods.get_opt(&failure.pod.name).await? {
                        Some(newer) => self.caches.pods.observed(version_of(&newer)).await,
                        None => break,
                    }
                }
                Err(e) if e.is_not_found() => break,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Returns the status patch for a failure, or `None` if the status is already up to date.
    fn status_for(
        &self,
        pod: &TrimmedPod,
        failure: &SchedulingFailure,
    ) -> Option<Patch<serde_json::Value>> {
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten());
        let old = conditions.find(|c| c.type_ == "PodScheduled" && c.status == "False");
        let nominated = pod
            .status
            .as_ref()
            .and_then(|s| s.nominated_node_name.as_deref());
        // Clears only the nomination that the attempt saw. A newer one comes from a later decision.
        let wanted = failure
            .nominated
            .as_deref()
            .or(nominated.filter(|_| failure.pod.nominated.as_deref() != nominated));
        let current = old.map(|c| (c.reason.as_deref(), c.message.as_deref(), nominated));
        if current == Some((Some(failure.reason), Some(&failure.message), wanted)) {
            return None;
        }
        let since = old.and_then(|c| c.last_transition_time.clone());
        let condition = json!({
            "type": "PodScheduled",
            "status": "False",
            "reason": failure.reason,
            "message": failure.message,
            "observedGeneration": pod.metadata.generation,
            "lastProbeTime": null,
            "lastTransitionTime": since.unwrap_or_else(|| time(self.env.wall())),
        });
        Some(Patch::Strategic(json!({
            // The precondition keeps a pod that was just bound from being marked unscheduled.
            "metadata": { "resourceVersion": pod.metadata.resource_version },
            "status": { "conditions": [condition], "nominatedNodeName": wanted },
        })))
    }

    async fn report_gang_result(
        &self,
        key: &ObjectKey,
        result: Result<(), String>,
    ) -> kube::Result<()> {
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
        let old = group.condition(CONDITION).filter(|c| c.status == status);
        if old.as_ref().is_some_and(|c| c.message == message) {
            return Ok(());
        }
        let patch = Patch::Strategic(json!({ "status": { "conditions": [{
            "type": CONDITION,
            "status": status,
            "reason": reason,
            "message": message,
            "observedGeneration": group.metadata.generation,
            "lastTransitionTime": old.map_or_else(|| time(self.env.wall()), |c| c.last_transition_time),
        }] } }));
        let groups = Api::<PodGroup>::namespaced(self.client.clone(), &key.namespace);
        let written = groups
            .patch_status(&key.name, &PatchParams::default(), &patch)
            .await?;
        cache.observed(version_of(&written)).await;
        Ok(())
    }

    /// Nominates the pods and then deletes the victims. In this order, a new leader can see for
    /// which pod the victims terminate.
    async fn preempt(&self, all: &[Preemption]) -> kube::Result<()> {
        for Preemption { pod, node, why, .. } in all {
            let mut failure = SchedulingFailure::unschedulable(pod.clone(), why.to_string());
            failure.nominated = Some(node.clone());
            self.report_failure(&failure).await?;
        }
        for preemption in all {
            for victim in &preemption.victims {
                match self.evict(victim, preemption).await {
                    // The victim is already deleted, or another pod has its name.
                    Err(e) if e.is_not_found() || self.caches.pod(victim).is_none() => {}
                    ended => ended?,
                }
            }
        }
        Ok(())
    }

    /// Sets a victim's `DisruptionTarget` condition, and deletes it with its grace period.
    async fn evict(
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
        let pods = self.pods(victim);
        let uid = Some(victim.uid.0.to_string());
        let patch = Patch::Strategic(
            json!({ "metadata": { "uid": uid }, "status": { "conditions": [condition] } }),
        );
        let updated = pods
            .patch_status(&victim.name, &PatchParams::default(), &patch)
            .await?;
        let params = DeleteParams::default().preconditions(Preconditions {
            uid,
            resource_version: None,
        });
        let ending = pods.delete(&victim.name, &params).await?.left();
        let note = format!("Preempted by pod {} on node {node}", pod.uid.0);
        self.events[self.profile(&preemptor)].normal(&updated, "Preempted", note);
        self.caches
            .pods
            .observed(version_of(&ending.unwrap_or(updated)))
            .await;
        Ok(())
    }

    fn pods(&self, pod: &PodInfo) -> Api<TrimmedPod> {
        Api::namespaced(self.client.clone(), &pod.namespace)
    }

    fn profile(&self, pod: &TrimmedPod) -> usize {
        self.profiles.find(scheduler_name(pod)).unwrap_or(0)
    }
}
