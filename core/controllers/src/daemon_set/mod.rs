//! DaemonSets: one pod on each node that fits.

mod placement;
mod plan;

use crate::{
    claims,
    error::{Error, Result},
    history::History,
    own_writes::OwnWrites,
    pod_control::{BURST, Parent, PodControl},
    pod_facts::phase,
    stateful_set::REVISION,
    template,
    time::{now, plus, until},
    writer::Writer,
};
use async_trait::async_trait;
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet},
    core::v1::{Node, Pod},
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::HashMap;
use luthier_kube::{KubeSources, ObjectKey, Objects, Recorder, key_of, owned_by, version_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

/// The longest wait before a pod that fails again and again is replaced, in seconds.
const LONGEST: i64 = 900;

/// Keeps DaemonSets up.
#[derive(Debug)]
pub(crate) struct DaemonSets {
    sets: Objects<DaemonSet>,
    nodes: Objects<Node>,
    pods: PodControl,
    history: History,
    writer: Writer,
    recorder: Recorder,
    own: OwnWrites<ObjectKey>,
    failures: Mutex<HashMap<ObjectKey, Failures>>,
}

/// The backoff for replacing the failed pods of one generation of a set.
#[derive(Debug, Default)]
struct Failures {
    /// The set's uid and generation.
    spec: (Option<String>, Option<i64>),
    /// How often pods failed on a node, and until when the next one is left there.
    by_node: BTreeMap<String, (u32, Timestamp)>,
}

impl DaemonSets {
    pub(crate) fn new(
        sets: Objects<DaemonSet>,
        nodes: Objects<Node>,
        pods: Objects<Pod>,
        revisions: Objects<ControllerRevision>,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            sets,
            nodes,
            pods: PodControl::new(pods, writer.clone(), recorder.clone()),
            history: History::new(revisions, writer.clone(), REVISION),
            writer,
            recorder,
            own: OwnWrites::new(),
            failures: Mutex::default(),
        }
    }

    /// Whether a failed pod on this node may be replaced now; if not, from when on.
    fn may_replace(
        &self,
        set: &DaemonSet,
        node: &str,
        at: Timestamp,
    ) -> std::result::Result<(), Timestamp> {
        let mut all = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let failures = all.entry(key_of(set)).or_default();
        let spec = (set.uid(), set.metadata.generation);
        // A new spec begins anew, and so does a node that ran well for twice the longest wait.
        let same = failures.spec == spec;
        failures
            .by_node
            .retain(|_, (_, until)| same && plus(*until, 2 * LONGEST) >= at);
        failures.spec = spec;
        let (count, until) = failures
            .by_node
            .entry(node.to_owned())
            .or_insert((0, Timestamp::MIN));
        if *until > at {
            return Err(*until);
        }
        let wait = (1i64 << (*count).min(10)).min(LONGEST);
        (*count, *until) = (count.saturating_add(1), plus(at, wait));
        Ok(())
    }
}

/// Whether a change of a node may matter to daemons. Heartbeats do not.
fn matters(change: &Delta<Node>) -> bool {
    let taints = |n: &Node| n.spec.as_ref().and_then(|s| s.taints.clone());
    match change {
        Delta::Upsert {
            old: Some(old),
            new,
        } => old.metadata.labels != new.metadata.labels || taints(old) != taints(new),
        Delta::Synced => false,
        _ => true,
    }
}

#[async_trait]
impl ControlLoop for DaemonSets {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "daemonset-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets)
            .owned::<DaemonSet, _>(self.history.cache());
        let sets = self.sets.clone();
        s.watch(&**self.pods.cache(), move |pod: &Pod| {
            claims::parents(pod, &sets, |s| claims::selector(&s.spec.as_ref()?.selector))
        });
        let sets = self.sets.clone();
        s.stream(self.nodes.subscribe().map(move |change| {
            let all = if matters(&change) {
                sets.list()
            } else {
                vec![]
            };
            all.iter().map(|s| key_of(&**s)).collect()
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.nodes.ready().await;
        self.sets.observed(self.own.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.history.forget(key);
            self.own.forget(key);
            self.failures
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(key);
            return Ok(Next::Done);
        };
        let Some((spec, selector)) = set
            .spec
            .as_ref()
            .and_then(|s| Some((s, claims::selector(&s.selector)?)))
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
        self.pods.catch_up(&parent).await?;
        let pods = self.pods.claim(&parent, |_| true).await?;
        let revisions = self.history.of(&parent, &spec.template, &self.own).await?;
        let hash = self.history.hash_of(&revisions.present);
        let at = now(&cx.env);
        let mut plan = plan::plan(&set, &self.nodes.list(), &pods, hash, at);

        for (node, pod) in std::mem::take(&mut plan.over) {
            if phase(&pod) == "Succeeded" {
                let note = format!(
                    "Found succeeded daemon pod {} on node {node}, will try to delete it",
                    key_of(&*pod)
                );
                self.recorder.normal(&*set, "SucceededDaemonPod", note);
                plan.delete.push(pod);
                continue;
            }
            match self.may_replace(&set, &node, at) {
                Ok(()) => {
                    let note = format!(
                        "Found failed daemon pod {} on node {node}, will try to kill it",
                        key_of(&*pod)
                    );
                    self.recorder.warning(&*set, "FailedDaemonPod", note);
                    plan.delete.push(pod);
                }
                Err(later) => plan.again = Some(plan.again.map_or(later, |t| t.min(later))),
            }
        }
        plan.delete.truncate(BURST);
        if !plan.delete.is_empty() || !plan.create.is_empty() {
            self.writer.confirm(&*set).await?;
        }
        let deleted = self.pods.delete(&parent, &plan.delete).await;
        let nodes = plan.create.iter().take(BURST);
        let new = nodes.map(|n| pod(&set, n, hash, &parent)).collect();
        let (_, made) = self.pods.create(&cx.env, &parent, new).await;
        if set.status.as_ref() != Some(&plan.status) {
            let written = self
                .writer
                .amend_status(&*set, |s| s.status = Some(plan.status.clone()));
            self.own.wrote(key, version_of(&written.await?));
        }
        deleted.and(made)?;
        let live: BTreeSet<&str> = pods
            .iter()
            .filter_map(|p| p.labels().get(REVISION))
            .map(String::as_str)
            .collect();
        self.history
            .trim::<DaemonSet>(&revisions.past, &live, spec.revision_history_limit)
            .await?;
        Ok(match plan.again.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait.max(Duration::from_millis(10))),
            None => Next::Done,
        })
    }
}

fn pod(set: &DaemonSet, node: &str, hash: &str, parent: &Parent<'_, DaemonSet>) -> Pod {
    let template = set
        .spec
        .as_ref()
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
    placement::tolerate(spec);
    placement::bind(spec, node);
    pod
}
