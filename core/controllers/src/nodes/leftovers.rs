//! Pods that nobody ends: on nodes that are gone, never bound, or long over.

use super::{
    eviction::disrupt,
    taints::{OUT_OF_SERVICE, of, readiness},
};
use crate::{
    error::{Error, Result},
    finalizers::unless_obsolete,
    live::concurrently,
    pod_facts::{is_over, node},
    sync::lock,
    time::now,
    writer::{Delete, Writer},
};
use async_trait::async_trait;
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::Mono;
use luthier_kube::{ObjectKey, Objects, key_of};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// How long a node may be missing before its pods are given up.
const QUARANTINE: Duration = Duration::from_secs(40);
/// The wait before another look when the API contradicts the cache.
const CACHE_LAG: Duration = Duration::from_secs(5);
/// How often pods that are over are counted.
const COUNT: Duration = Duration::from_secs(60);

/// What is looked at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// All pods that are over.
    Over,
    /// One pod.
    Pod(ObjectKey),
}

/// Deletes pods by force that no kubelet will.
#[derive(Debug)]
pub(crate) struct Leftovers {
    pub(crate) pods: Objects<Pod>,
    pub(crate) nodes: Objects<Node>,
    /// Pods that are over and may stay; 0 for all.
    pub(crate) keep: usize,
    pub(crate) writer: Writer,
    /// Since when nodes that pods name have been missing.
    pub(crate) missing: Arc<Mutex<BTreeMap<String, Mono>>>,
}

#[async_trait]
impl ControlLoop for Leftovers {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "pod-garbage-collector-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.once(Key::Over);
        let nodes = self.nodes.clone();
        s.watch(&*self.pods, move |p: &Pod| {
            let host = node(p).map(|n| nodes.get(&ObjectKey::new("", n)));
            let suspect = match host {
                None => p.metadata.deletion_timestamp.is_some(),
                Some(None) => true,
                Some(Some(n)) => p.metadata.deletion_timestamp.is_some() && is_lost(&n),
            };
            suspect.then(|| Key::Pod(key_of(p))).into_iter().collect()
        });
        let (pods, missing) = (self.pods.clone(), self.missing.clone());
        s.stream(self.nodes.subscribe().map(move |change| {
            if let Delta::Upsert { new, .. } = &change {
                lock(&missing).remove(&new.name_any());
            }
            let node = match change {
                Delta::Delete(node) => node,
                Delta::Upsert { new, .. } if is_lost(&new) => new,
                _ => return vec![],
            };
            let there = pods.by_index("node", &node.name_any());
            there.iter().map(|p| Key::Pod(key_of(&**p))).collect()
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        self.nodes.ready().await;
        let at = now(&cx.env);
        let Key::Pod(key) = key else {
            lock(&self.missing).retain(|name, _| !self.pods.by_index("node", name).is_empty());
            if self.keep > 0 {
                let out = oldest_over(self.pods.list(), self.keep);
                let deletions = Vec::from_iter(out.iter().map(|p| self.end(p, None, at)));
                for done in concurrently(deletions).await {
                    done?;
                }
            }
            return Ok(Next::After(COUNT));
        };
        let Some(pod) = self.pods.get(key) else {
            return Ok(Next::Done);
        };
        let ending = pod.metadata.deletion_timestamp.is_some();
        let Some(name) = node(&pod) else {
            return if ending {
                self.end(&pod, None, at).await
            } else {
                Ok(Next::Done)
            };
        };
        match self.nodes.get(&ObjectKey::new("", name)) {
            Some(n) if ending && is_lost(&n) => match self.writer.fresh(&*n).await? {
                Some(n) if is_lost(&n) => self.end(&pod, None, at).await,
                _ => Ok(Next::After(CACHE_LAG)),
            },
            Some(_) => Ok(Next::Done),
            None => {
                // The cache may lag behind a node that has just come, and one that was deleted may register again.
                let now = cx.env.now();
                let due = *lock(&self.missing).entry(name.to_owned()).or_insert(now) + QUARANTINE;
                if now < due {
                    return Ok(Next::After(due - now));
                }
                if self.writer.get::<Node>(None, name).await?.is_some() {
                    return Ok(Next::After(CACHE_LAG));
                }
                let why = Some(("DeletionByPodGC", "PodGC: node no longer exists"));
                self.end(&pod, why, at).await
            }
        }
    }
}

impl Leftovers {
    /// Marks a pod as failed, if it is not over, and deletes it at once.
    async fn end(&self, pod: &Pod, why: Option<(&str, &str)>, at: Timestamp) -> Result<Next> {
        if !is_over(pod) {
            let marked = self.writer.amend_status_if(pod, |p| {
                let ran = !is_over(p);
                p.status.get_or_insert_default().phase = Some("Failed".into());
                if let Some((reason, message)) = why {
                    disrupt(p, reason, message, at);
                }
                ran
            });
            unless_obsolete(marked.await)?;
        }
        let now = Delete {
            grace: Some(0),
            ..Default::default()
        };
        self.writer.delete(pod, now).await?;
        Ok(Next::Done)
    }
}

/// Whether someone said that a node will not come back.
fn is_lost(node: &Node) -> bool {
    readiness(node) != Some("True") && of(node).iter().any(|t| t.key == OUT_OF_SERVICE)
}

/// The pods that are over beyond the newest `keep`, evicted ones first.
fn oldest_over(mut pods: Vec<Arc<Pod>>, keep: usize) -> Vec<Arc<Pod>> {
    pods.retain(|p| is_over(p));
    let evicted = |p: &Pod| p.status.as_ref().and_then(|s| s.reason.as_deref()) == Some("Evicted");
    pods.sort_by_cached_key(|p| {
        (
            !evicted(p),
            p.metadata.creation_timestamp.clone(),
            p.name_any(),
        )
    });
    let many = pods.len().saturating_sub(keep);
    pods.truncate(many);
    pods
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_facts::examples::pod, time::at};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    #[test]
    fn the_oldest_pods_that_are_over_go() {
        let over = |name: &str, created: i64, reason: &str| {
            let mut p = pod(name, "n", None);
            p.metadata.creation_timestamp = Some(Time(at(created)));
            let status = p.status.as_mut().unwrap();
            (status.phase, status.reason) = (Some("Failed".into()), Some(reason.into()));
            Arc::new(p)
        };
        let pods = vec![
            over("a", 3, ""),
            over("b", 1, ""),
            over("c", 9, "Evicted"),
            Arc::new(pod("d", "n", None)),
        ];
        let names: Vec<_> = oldest_over(pods, 1).iter().map(|p| p.name_any()).collect();
        assert_eq!(names, ["c", "b"]);
    }
}
