//! The horizontal pod autoscaler: sets the replica count of a workload from its metrics.
//!
//! In each period `proposal` turns every metric into a count, with values from `metrics_client` and
//! the arithmetic of `replicas`. `behavior` stabilizes and limits the highest count, and the result
//! is written to the target's `scale` subresource. Reasons and messages are those of Kubernetes.
//!
//! Source: `pkg/controller/podautoscaler/horizontal.go`.

mod behavior;
mod metrics_client;
mod proposal;
mod replicas;
mod report;

use crate::{
    discovery::{self, ServedKind, group_of},
    error::{Error, Result},
    options::Options,
    time::{api_time, now},
    writer::{Writer, post_params},
};
use behavior::History;
use k8s_openapi::api::autoscaling::{
    v1::Scale,
    v2::{CrossVersionObjectReference, HorizontalPodAutoscaler},
};
use kube::{
    Api, ResourceExt,
    api::{DynamicObject, ListParams},
    discovery::ApiResource,
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, MonotonicTime, error_chain, lock};
use luthier_kube::{KubeSources, ObjectKey, Objects, Recorder, TrimmedPod};
use luthier_macros::async_impl;
use proposal::Evaluator;
use replicas::Calculator;
use report::{ABLE_TO_SCALE, Report, SCALING_ACTIVE, SCALING_LIMITED};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

const MAX_DISCOVERY_AGE: Duration = Duration::from_secs(30);
const MAX_SCALE_ATTEMPTS: usize = 5;

/// A value, or the cause of its absence as it appears in a condition.
type Outcome<T> = std::result::Result<T, String>;

/// The controller of HorizontalPodAutoscalers.
#[derive(Debug)]
pub(crate) struct AutoscalerController {
    env: Env,
    autoscalers: Objects<HorizontalPodAutoscaler>,
    options: Options,
    writer: Writer,
    recorder: Recorder,
    states: Mutex<BTreeMap<ObjectKey, State>>,
    kinds: Mutex<Option<(MonotonicTime, Arc<[ServedKind]>)>>,
}

/// The in-memory state of one autoscaler.
#[derive(Debug, Default)]
struct State {
    uid: Option<String>,
    next_sync: MonotonicTime,
    history: History,
    /// The pods that its target selected at the last sync.
    pods: BTreeSet<String>,
}

#[async_impl]
impl ControlLoop for AutoscalerController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.autoscalers);
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            lock(&self.states).remove(key);
            return Ok(Next::Done);
        };
        if let Some(wait) = self.wait_for_period(key, &autoscaler) {
            return Ok(Next::After(wait));
        }
        let mut report = Report::new(&autoscaler, &self.recorder, now(&cx.env));
        self.sync(key, &mut report).await;
        if autoscaler.status.as_ref() != Some(&report.status) {
            let set = |a: &mut HorizontalPodAutoscaler| a.status = Some(report.status.clone());
            if let Err(error) = self.writer.update_status(&*autoscaler, set).await {
                report.warn("FailedUpdateStatus", error.message());
                return Err(error);
            }
        }
        let next_sync = self.with_state(key, |state| state.next_sync);
        Ok(Next::After(next_sync - cx.env.now()))
    }
}

impl AutoscalerController {
    pub(crate) fn new(
        env: Env,
        autoscalers: Objects<HorizontalPodAutoscaler>,
        options: Options,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            env,
            autoscalers,
            options,
            writer,
            recorder,
            states: Mutex::default(),
            kinds: Mutex::default(),
        }
    }

    /// Returns the time until the next sync, or `None` if it is due and a new period has begun.
    /// Events do not shorten a period: each sync may double the replicas, and causes an event.
    fn wait_for_period(
        &self,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Option<Duration> {
        let now = self.env.now();
        let next_sync = now + self.options.autoscaler_sync_period;
        self.with_state(key, |state| {
            if state.uid != autoscaler.metadata.uid {
                *state = State {
                    uid: autoscaler.uid(),
                    next_sync,
                    ..State::default()
                };
            }
            if now < state.next_sync {
                return Some(state.next_sync - now);
            }
            state.next_sync = next_sync;
            None
        })
    }

    async fn sync(&self, key: &ObjectKey, report: &mut Report<'_>) {
        let spec = &report.autoscaler.spec;
        let (api, scale) = match self.get_scale(key, &spec.scale_target_ref).await {
            Ok(found) => found,
            Err(cause) => {
                report.warn("FailedGetScale", &cause);
                let message = format!(
                    "the HPA controller was unable to get the target's current scale: {cause}"
                );
                return report.set(ABLE_TO_SCALE, false, "FailedGetScale", message);
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        report.set(ABLE_TO_SCALE, true, "SucceededGetScale", message);
        let current = replicas_of(&scale);
        self.with_state(key, |state| state.history.begin(self.env.now(), current));
        // The API server drops a zero, which would look like a change in every period.
        report.status.current_replicas = Some(current).filter(|n| *n != 0);
        report.status.current_metrics = None;

        let Some((desired, reason)) = self.decide(key, &scale, report).await else {
            return;
        };
        if desired != current {
            let note = format!("New size: {desired}; reason: {reason}");
            if let Err(cause) = rescale(&api, scale, desired).await {
                report.warn("FailedRescale", format!("{note}; error: {cause}"));
                let message =
                    format!("the HPA controller was unable to update the target scale: {cause}");
                return report.set(ABLE_TO_SCALE, false, "FailedUpdateScale", message);
            }
            // Counted from the start of the sync, a policy's period can equal the sync period.
            self.with_state(key, |state| {
                let at = self.started_at(state);
                state.history.scaled(at, desired - current);
            });
            self.recorder
                .normal(report.autoscaler, "SuccessfulRescale", note);
            let message =
                format!("the HPA controller was able to update the target scale to {desired}");
            report.set(ABLE_TO_SCALE, true, "SucceededRescale", message);
            report.status.last_scale_time = Some(api_time(now(&self.env)));
        }
        report.status.desired_replicas = desired;
    }

    /// Returns the desired replica count with its reason, or `None` if the metrics give none.
    async fn decide(
        &self,
        key: &ObjectKey,
        scale: &Scale,
        report: &mut Report<'_>,
    ) -> Option<(i32, String)> {
        let spec = &report.autoscaler.spec;
        let current = replicas_of(scale);
        let min = spec.min_replicas.unwrap_or(1);
        let max = spec.max_replicas;
        if current == 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            report.set(SCALING_ACTIVE, false, "ScalingDisabled", message);
            return Some((0, String::new()));
        } else if current > max {
            return Some((
                max,
                "Current number of replicas above Spec.MaxReplicas".into(),
            ));
        } else if current < min {
            return Some((
                min,
                "Current number of replicas below Spec.MinReplicas".into(),
            ));
        }
        let (proposed, metric) = match self.propose(key, scale, report).await {
            Ok(found) => found,
            Err(cause) => {
                report.warn("FailedComputeMetricsReplicas", cause);
                return None;
            }
        };
        let window = self.options.autoscaler_downscale_stabilization;
        let decision = self.with_state(key, |state| {
            state
                .history
                .decide(spec, window, self.env.now(), current, proposed)
        });
        let (reason, message) = decision.stabilization;
        report.set(ABLE_TO_SCALE, true, reason, message);
        let (reason, message) = decision.limit.unwrap_or(behavior::WITHIN_RANGE);
        report.set(SCALING_LIMITED, decision.limit.is_some(), reason, message);
        let reason = if decision.replicas > current {
            format!("{metric} above target")
        } else {
            "All metrics below target".to_owned()
        };
        Some((decision.replicas, reason))
    }

    /// Returns the highest count that a metric proposes, and the name of that metric.
    async fn propose(
        &self,
        key: &ObjectKey,
        scale: &Scale,
        report: &mut Report<'_>,
    ) -> Outcome<(i32, String)> {
        let status = scale.status.clone().unwrap_or_default();
        let selector = status.selector.unwrap_or_default();
        let pods = self.select_pods(key, &selector, report).await?;
        let calculator = Calculator {
            pods: &pods,
            spec_replicas: replicas_of(scale),
            status_replicas: status.replicas,
            tolerated: behavior::tolerated_ratios(
                &report.autoscaler.spec,
                self.options.autoscaler_tolerance,
            ),
            options: &self.options,
            now: now(&self.env),
        };
        let evaluator = Evaluator {
            controller: self,
            namespace: &key.namespace,
            selector: &selector,
            calculator,
        };
        evaluator.highest(report).await
    }

    /// Returns the target's pods, unless another autoscaler controls one of them. A scale has its
    /// selector as text, which the API server parses.
    async fn select_pods(
        &self,
        key: &ObjectKey,
        selector: &str,
        report: &mut Report<'_>,
    ) -> Outcome<Vec<TrimmedPod>> {
        if selector.is_empty() {
            let (cause, message) = (
                "selector is required",
                "the HPA target's scale is missing a selector",
            );
            report.warn("SelectorRequired", cause);
            report.set(SCALING_ACTIVE, false, "InvalidSelector", message);
            return Err(cause.to_owned());
        }
        let api: Api<TrimmedPod> = Api::namespaced(self.writer.client().clone(), &key.namespace);
        let (reason, cause) = match api.list(&ListParams::default().labels(selector)).await {
            Ok(pods) => match &self.claim_pods(key, &pods.items)[..] {
                [] | [_] => return Ok(pods.items),
                all => {
                    let all = all.join(" ");
                    let cause = format!(
                        "pods by selector {selector} are controlled by multiple HPAs: [{all}]"
                    );
                    ("AmbiguousSelector", cause)
                }
            },
            Err(kube::Error::Api(status)) if status.code == 400 => (
                "InvalidSelector",
                format!("the target's selector is invalid: {}", status.message),
            ),
            Err(error) => return Err(format!("unable to list pods: {}", cause_of(error))),
        };
        report.warn(reason, &cause);
        report.set(SCALING_ACTIVE, false, reason, &cause);
        Err(cause)
    }

    /// Records an autoscaler's pods, and returns all autoscalers that have one of them.
    fn claim_pods(&self, key: &ObjectKey, pods: &[TrimmedPod]) -> Vec<String> {
        let mut states = lock(&self.states);
        states.entry(key.clone()).or_default().pods =
            pods.iter().map(TrimmedPod::name_any).collect();
        let sharing = states.iter().filter(|(other, state)| {
            other.namespace == key.namespace && !state.pods.is_disjoint(&states[key].pods)
        });
        sharing.map(|(other, _)| other.to_string()).collect()
    }

    async fn get_scale(
        &self,
        key: &ObjectKey,
        target: &CrossVersionObjectReference,
    ) -> Outcome<(Api<DynamicObject>, Scale)> {
        let resource = self.resource_of(target).await?;
        let api = Api::namespaced_with(self.writer.client().clone(), &key.namespace, &resource);
        let scale = api.get_scale(&target.name).await.map_err(cause_of)?;
        Ok((api, scale))
    }

    /// Finds a resource by group and kind. As in Kubernetes, the version is ignored.
    async fn resource_of(&self, object: &CrossVersionObjectReference) -> Outcome<ApiResource> {
        let now = self.env.now();
        let cached = lock(&self.kinds).clone();
        let kinds = match cached {
            Some((at, kinds)) if now - at < MAX_DISCOVERY_AGE => kinds,
            _ => {
                let kinds = discovery::served(self.writer.client()).await;
                let kinds: Arc<[_]> = kinds.map_err(|e| e.full_message())?.into();
                *lock(&self.kinds) = Some((now, kinds.clone()));
                kinds
            }
        };
        let group = group_of(object.api_version.as_deref().unwrap_or(""));
        let kind = &object.kind;
        let mut resources = kinds.iter().map(|served| &served.resource);
        let found = resources
            .find(|r| r.group == group && r.kind == *kind)
            .cloned();
        found.ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
    }

    fn started_at(&self, state: &State) -> MonotonicTime {
        MonotonicTime(
            state
                .next_sync
                .0
                .saturating_sub(self.options.autoscaler_sync_period),
        )
    }

    fn with_state<T>(&self, key: &ObjectKey, work: impl FnOnce(&mut State) -> T) -> T {
        work(lock(&self.states).entry(key.clone()).or_default())
    }
}

/// Writes a replica count. A conflict is retried only while the count that the decision was based
/// on still holds, so that a concurrent scale to zero is not undone.
async fn rescale(api: &Api<DynamicObject>, mut scale: Scale, desired: i32) -> Outcome<()> {
    let name = scale.name_any();
    let basis = (scale.uid(), replicas_of(&scale));
    for _ in 0..MAX_SCALE_ATTEMPTS {
        scale.spec.get_or_insert_default().replicas = Some(desired);
        match api.replace_scale(&name, &post_params(), &scale).await {
            Err(kube::Error::Api(status)) if status.reason == "Conflict" => {}
            result => return result.map(drop).map_err(cause_of),
        }
        scale = api.get_scale(&name).await.map_err(cause_of)?;
        if (scale.uid(), replicas_of(&scale)) != basis {
            break;
        }
    }
    Err("the target was modified concurrently".to_owned())
}

fn replicas_of(scale: &Scale) -> i32 {
    scale
        .spec
        .as_ref()
        .and_then(|spec| spec.replicas)
        .unwrap_or(0)
}

fn cause_of(error: kube::Error) -> String {
    match error {
        // The path of an API that is not served has a plain-text response.
        kube::Error::Api(status) if status.code == 404 && status.reason != "NotFound" => {
            "the server could not find the requested resource".to_owned()
        }
        kube::Error::Api(status) => status.message,
        other => error_chain(&other),
    }
}
