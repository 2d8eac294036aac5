//! The DaemonSet controller: runs one pod on each eligible node.
//!
//! Source: `pkg/controller/daemon/daemon_controller.go`.

mod candidates;
mod placement;
mod plan;

use crate::{
    controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    history::History,
    live::concurrently,
    pacing::{MAX_HOLD, Pacing},
    pod_control::{BURST_REPLICAS, Parent, PodControl},
    pod_status::{self, phase, replica_changed},
    stateful_set::REVISION,
    template,
    time::{add_seconds, now, requeue, until},
    writer::{Writer, subject},
};
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus},
    core::v1::{Node, Pod, PodSpec},
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Backoff, HashMap, lock};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, VersionedField, key_of,
    owned_by,
};
use luthier_macros::async_impl;
use placement::Eligibility;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The maximum delay before a pod that keeps failing is replaced.
const MAX_BACKOFF_SECONDS: i64 = 900;
const DELAYS: Backoff = Backoff::new(
    Duration::from_secs(1),
    Duration::from_secs(MAX_BACKOFF_SECONDS as u64),
);

/// The controller that creates, updates and deletes the pods of DaemonSets.
#[derive(Debug)]
pub(crate) struct DaemonSetController {
    sets: Objects<DaemonSet>,
    nodes: Objects<Node>,
    pods: PodControl,
    history: History,
    writer: Writer,
    recorder: Recorder,
    expectations: Expectations<ObjectKey>,
    pacing: Pacing,
    failures: Mutex<HashMap<ObjectKey, FailedPodBackoff>>,
}

/// The backoff for replacing the failed pods of one generation of a set.
#[derive(Debug, Default)]
struct FailedPodBackoff {
    /// The set's UID and generation.
    spec: (Option<String>, Option<i64>),
    /// For each node, the number of failures and the time before which no failed pod is replaced.
    by_node: BTreeMap<String, (u32, Timestamp)>,
}

impl DaemonSetController {
    pub(crate) fn new(
        sets: Objects<DaemonSet>,
        nodes: Objects<Node>,
        pods: Objects<TrimmedPod>,
        revisions: Objects<ControllerRevision>,
        writer: Writer,
        recorder: Recorder,
        pacing: Pacing,
    ) -> Self {
        Self {
            sets,
            nodes,
            pods: PodControl::new(pods, writer.clone(), recorder.clone()),
            history: History::new(revisions, writer.clone(), REVISION),
            writer,
            recorder,
            expectations: Expectations::new(),
            pacing,
            failures: Mutex::default(),
        }
    }

    /// Confirms with the API server that the nodes of `pods` that are cached as ineligible still
    /// are.
    ///
    /// # Errors
    /// A conflict otherwise. The node's event then starts a new reconcile.
    async fn confirm_ineligible(&self, mut spec: PodSpec, pods: &[Arc<TrimmedPod>]) -> Result<()> {
        placement::add_daemon_tolerations(&mut spec);
        let is_ineligible =
            |node: &Node| placement::eligibility(&spec, node) == Eligibility::Ineligible;
        let mut reads = vec![];
        for pod in pods {
            let name = placement::target_node(pod).unwrap_or_default();
            let cached = self.nodes.get(&ObjectKey::new("", name));
            if cached.is_some_and(|node| is_ineligible(&node)) {
                reads.push(self.writer.get::<Node>(None, name));
            }
        }
        for read in concurrently(reads).await {
            if let Some(node) = read?.filter(|node| !is_ineligible(node)) {
                return Err(Error::conflict("remove a daemon pod from", subject(&node)));
            }
        }
        Ok(())
    }

    /// Writes the status, unless it is up to date or can wait. Returns the time for which it waits.
    async fn report(
        &self,
        cx: &Ctx,
        key: &ObjectKey,
        set: &DaemonSet,
        status: &DaemonSetStatus,
    ) -> Result<Option<Duration>> {
        if set.status.as_ref() == Some(status) {
            return Ok(None);
        }
        if !plan::is_urgent(set, status)
            && let Some(wait) = self.pacing.hold(cx, key, MAX_HOLD)
        {
            return Ok(Some(wait));
        }

        let written = self.writer.update_status_returning_version(set, |s| {
            s.status = Some(status.clone());
            true
        });
        self.expectations.record_write(key, written.await?);
        self.pacing.end_hold(key);
        Ok(None)
    }

    /// Resets the backoff when the spec changes, and for a node that has had no failure for twice
    /// the maximum delay.
    fn expire_backoffs(&self, key: &ObjectKey, set: &DaemonSet, at: Timestamp) {
        let mut all = lock(&self.failures);
        let failures = all.entry(key.clone()).or_default();
        let spec = (set.uid(), set.metadata.generation);
        let same = failures.spec == spec;
        failures
            .by_node
            .retain(|_, (_, until)| same && add_seconds(*until, 2 * MAX_BACKOFF_SECONDS) >= at);
        failures.spec = spec;
    }

    /// Checks whether a failed pod on `node` may be replaced now. The error is the end of the
    /// backoff.
    fn check_backoff(
        &self,
        set: &DaemonSet,
        node: &str,
        at: Timestamp,
    ) -> std::result::Result<(), Timestamp> {
        let mut all = lock(&self.failures);
        let failures = all.entry(key_of(set)).or_default();
        let (count, until) = failures
            .by_node
            .entry(node.to_owned())
            .or_insert((0, Timestamp::MIN));
        if *until > at {
            return Err(*until);
        }
        let wait = DELAYS.nth(*count).as_secs() as i64;
        (*count, *until) = (count.saturating_add(1), add_seconds(at, wait));
        Ok(())
    }
}

#[async_impl]
impl ControlLoop for DaemonSetController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "daemonset-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets)
            .owned::<DaemonSet, _>(self.history.cache());
        let sets = self.sets.clone();
        let pods = self.pods.cache().when(|old, new| {
            replica_changed(old, new) || pod_status::node(old) != pod_status::node(new)
        });
        s.watch(&*pods, move |pod: &TrimmedPod| {
            controller_ref::parents(pod, &sets, |_| true)
        });
        let sets = self.sets.clone();
        let node_changes = self.nodes.subscribe();
        s.stream(node_changes.map(move |change| candidates::affected_sets(&sets, &change)));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.nodes.ready().await;
        self.sets.observed(self.expectations.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.history.forget(key);
            self.expectations.forget(key);
            self.pacing.forget(key);
            lock(&self.failures).remove(key);
            return Ok(Next::Done);
        };
        let Some((spec, selector)) = set
            .spec
            .optional()
            .and_then(|s| Some((s, controller_ref::selector(&s.selector)?)))
        else {
            return Ok(Next::Done);
        };
        if set.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        let parent = Parent {
            key,
            object: &*set,
            owner: owned_by(&*set),
            selector: &selector,
        };
        let is_caught_up = self.pods.is_caught_up(key);
        self.pods.wait_for_own_writes(&parent).await?;
        let pods = self.pods.claim(&parent, |_| true).await?;
        let revisions = self
            .history
            .sync(&parent, &spec.template, &self.expectations)
            .await?;
        let hash = self.history.hash_of(&revisions.latest);
        let at = now(&cx.env);
        let nodes = candidates::nodes(&self.nodes, spec.template.spec.as_ref(), &pods);
        let mut plan = plan::plan(&set, &nodes, &pods, hash, at);
        if !is_caught_up && !plan.is_idle(&set) {
            self.pods.catch_up(&parent).await?;
            return Ok(Next::After(Duration::ZERO));
        }

        self.expire_backoffs(key, &set, at);
        for (node, pod) in std::mem::take(&mut plan.terminal) {
            if phase(&pod) == "Succeeded" {
                let note = format!(
                    "Found succeeded daemon pod {} on node {node}, will try to delete it",
                    key_of(&*pod)
                );
                self.recorder.normal(&*set, "SucceededDaemonPod", note);
                plan.delete
                    .push(crate::pod_control::condemn(&pod, "it has ended"));
                continue;
            }
            match self.check_backoff(&set, &node, at) {
                Ok(()) => {
                    let note = format!(
                        "Found failed daemon pod {} on node {node}, will try to kill it",
                        key_of(&*pod)
                    );
                    self.recorder.warning(&*set, "FailedDaemonPod", note);
                    plan.delete
                        .push(crate::pod_control::condemn(&pod, "it has ended"));
                }
                Err(later) => {
                    plan.requeue_at = Some(plan.requeue_at.map_or(later, |t| t.min(later)));
                }
            }
        }

        plan.delete.truncate(BURST_REPLICAS);
        plan.create.truncate(BURST_REPLICAS);
        let postponed = self.pods.postpone(&cx.env, &parent, &mut plan.create);
        let writes = plan.delete.len() + plan.create.len();
        if plan.status.number_ready > set.status.as_ref().map_or(0, |s| s.number_ready) {
            self.pacing.publish_endpoints(cx, &pods).await;
        }

        if writes > 0 {
            self.writer.confirm(&*set).await?;
            let pod_spec = spec.template.spec.clone().unwrap_or_default();
            self.confirm_ineligible(pod_spec, &plan.delete).await?;
        }
        let deleted = self
            .pods
            .delete(&parent, &plan.delete, "the plan has chosen it")
            .await;
        let new = plan
            .create
            .iter()
            .map(|n| pod(&set, n, hash, &parent))
            .collect();
        let (_, created) = self.pods.create(&cx.env, &parent, new).await;
        let deferred = self.report(cx, key, &set, &plan.status).await?;
        deleted.and(created)?;
        let live: BTreeSet<&str> = pods
            .iter()
            .filter_map(|p| p.labels().get(REVISION))
            .map(String::as_str)
            .collect();
        self.history
            .trim::<DaemonSet>(&revisions.past, &live, spec.revision_history_limit)
            .await?;

        let due = plan.requeue_at.and_then(|t| until(t, at));
        let due = due.map(|wait| wait.max(Duration::from_millis(10)));
        Ok(requeue([due, deferred, postponed]))
    }
}

fn pod(set: &DaemonSet, node: &str, hash: &str, parent: &Parent<'_, DaemonSet>) -> Pod {
    let template = set
        .spec
        .optional()
        .map(|s| s.template.clone())
        .unwrap_or_default();
    let mut pod = template::pod(
        &template,
        &parent.key.namespace,
        &parent.key.name,
        parent.owner.clone(),
    );
    pod.labels_mut().insert(REVISION.into(), hash.into());
    if let Some(generation) = set
        .annotations()
        .get("deprecated.daemonset.template.generation")
    {
        pod.labels_mut()
            .insert("pod-template-generation".into(), generation.clone());
    }
    let spec = pod.spec.get_or_insert_default();
    placement::add_daemon_tolerations(spec);
    placement::pin_to_node(spec, node);
    pod
}
