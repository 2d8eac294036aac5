//! The taint eviction controller: evicts pods from nodes with a `NoExecute` taint that they do not
//! tolerate, or whose toleration has expired.
//!
//! Source: `pkg/controller/tainteviction/taint_eviction.go`.

use super::taints::taints_of;
use crate::{
    error::{Error, Result},
    pod_status::{is_active, node},
    time::{api_time, now},
    writer::{DeleteOptions, Writer},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PodCondition, Taint, Toleration};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{HashMap, MonotonicTime, lock};
use luthier_kube::{
    ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, key_of, rules::tolerates,
};
use luthier_macros::async_impl;
use std::{sync::Mutex, time::Duration};

/// The retry delay when the API server contradicts the caches.
const CACHE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct TaintEvictionController {
    pub(crate) pods: Objects<TrimmedPod>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
    /// Each pod's UID, and the time at which this controller first saw it under a taint. A taint's
    /// `timeAdded` is not used: time without a control plane must not count against a toleration.
    pub(crate) since: Mutex<HashMap<ObjectKey, (Option<String>, MonotonicTime)>>,
}

fn no_execute(node: &Node) -> impl Iterator<Item = &Taint> {
    taints_of(node).iter().filter(|t| t.effect == "NoExecute")
}

fn tolerations(pod: &TrimmedPod) -> &[Toleration] {
    let all = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref());
    all.unwrap_or_default()
}

/// Returns how long a pod may stay on a node, or `None` if there is no limit. For each taint, the
/// first toleration that matches decides.
fn tolerated_for(tolerations: &[Toleration], node: &Node) -> Option<Duration> {
    let each = no_execute(node).filter_map(|taint| {
        match tolerations.iter().find(|t| tolerates(t, taint)) {
            Some(toleration) => toleration.toleration_seconds,
            None => Some(0),
        }
    });
    Some(Duration::from_secs(each.min()?.try_into().unwrap_or(0)))
}

#[async_impl]
impl ControlLoop for TaintEvictionController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "taint-eviction-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        let nodes = self.nodes.clone();
        s.watch(&*self.pods, move |p: &TrimmedPod| {
            let host = node(p).and_then(|n| nodes.get(&ObjectKey::new("", n)));
            let tainted = host.is_some_and(|n| no_execute(&n).next().is_some());
            tainted.then(|| key_of(p)).into_iter().collect()
        });
        let pods = self.pods.clone();
        let nodes = self.nodes.when(|old, new| taints_of(old) != taints_of(new));
        s.watch(&*nodes, move |n: &Node| {
            if no_execute(n).next().is_none() {
                return vec![];
            }
            let on_node = pods.by_index("node", &n.name_any());
            on_node.iter().map(|p| key_of(&**p)).collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let found = self.pods.get(key).filter(|p| is_active(p)).and_then(|pod| {
            let host = self.nodes.get(&ObjectKey::new("", node(&pod)?))?;
            Some((tolerated_for(tolerations(&pod), &host)?, pod, host))
        });
        let Some((limit, pod, host)) = found else {
            lock(&self.since).remove(key);
            return Ok(Next::Done);
        };
        let elapsed = self.tainted_for(key, &pod, cx.env.now());
        if elapsed < limit {
            return Ok(Next::After(limit - elapsed));
        }
        let host = self.writer.get_live(&*host).await?;
        let limit = host.and_then(|host| tolerated_for(tolerations(&pod), &host));
        if limit.is_none() {
            lock(&self.since).remove(key);
        }
        if limit.is_none_or(|limit| elapsed < limit) {
            return Ok(Next::After(CACHE_RETRY_DELAY));
        }
        let message = "Taint manager: deleting due to NoExecute taint";
        if evict(
            &self.writer,
            &pod,
            "DeletionByTaintManager",
            message,
            now(&cx.env),
        )
        .await?
        {
            let note = format!("Marking for deletion Pod {key}");
            self.recorder.normal(&*pod, "TaintManagerEviction", note);
        }
        Ok(Next::Done)
    }
}

impl TaintEvictionController {
    fn tainted_for(&self, key: &ObjectKey, pod: &TrimmedPod, now: MonotonicTime) -> Duration {
        let mut all = lock(&self.since);
        let since = all.entry(key.clone()).or_insert_with(|| (pod.uid(), now));
        if since.0 != pod.metadata.uid {
            *since = (pod.uid(), now);
        }
        now - since.1
    }
}

/// Marks a pod as disrupted and deletes it. Returns `false` if the pod is no longer active or its
/// tolerations have changed.
pub(crate) async fn evict(
    writer: &Writer,
    pod: &TrimmedPod,
    reason: &str,
    message: &str,
    at: Timestamp,
) -> Result<bool> {
    let marked = writer.update_status_if(pod, |p| {
        set_disruption_target(p, reason, message, at);
        is_active(p) && tolerations(p) == tolerations(pod)
    });
    match marked.await {
        Ok(_) => writer
            .delete(pod, DeleteOptions::because(message))
            .await
            .map(|_| true),
        Err(e) if e.has_code(404) || e.is_obsolete() => Ok(false),
        Err(e) => Err(e),
    }
}

/// Sets the condition `DisruptionTarget`, unless it is true already.
pub(super) fn set_disruption_target(
    pod: &mut TrimmedPod,
    reason: &str,
    message: &str,
    at: Timestamp,
) {
    let conditions = pod
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    if conditions
        .iter()
        .any(|c| c.type_ == "DisruptionTarget" && c.status == "True")
    {
        return;
    }
    conditions.retain(|c| c.type_ != "DisruptionTarget");
    conditions.push(PodCondition {
        type_: "DisruptionTarget".into(),
        status: "True".into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_transition_time: Some(api_time(at)),
        observed_generation: pod.metadata.generation,
        last_probe_time: None,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_stays_for_the_shortest_of_the_first_matching_tolerations() {
        let taint = |key: &str| Taint {
            key: key.into(),
            effect: "NoExecute".into(),
            ..Default::default()
        };
        let mut node = Node::default();
        node.spec.get_or_insert_default().taints = Some(vec![taint("a"), taint("b")]);
        for (given, seconds) in [
            (&[("a", Some(300)), ("b", None)][..], Some(300)),
            (&[("a", Some(300)), ("b", Some(20))], Some(20)),
            (&[("a", Some(300))], Some(0)),
            (&[("", Some(-1))], Some(0)),
            (&[("", None), ("a", Some(5))], None),
        ] {
            let tolerations = Vec::from_iter(given.iter().map(|(key, seconds)| Toleration {
                key: Some((*key).into()),
                operator: Some("Exists".into()),
                toleration_seconds: *seconds,
                ..Default::default()
            }));
            let limit = tolerated_for(&tolerations, &node);
            assert_eq!(limit.map(|l| l.as_secs()), seconds, "{given:?}");
        }
    }
}
