//! The pod garbage collector: deletes pods on missing or out-of-service nodes, terminating pods
//! that were never scheduled, and terminal pods above a threshold.
//!
//! Source: `pkg/controller/podgc/gc_controller.go`.

use super::{
    eviction::set_disruption_target,
    taints::{OUT_OF_SERVICE, readiness, taints_of},
};
use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    live::concurrently,
    pod_status::{is_terminal, node},
    source_index::SourceIndex,
    time::now,
    writer::{DeleteOptions, Writer},
};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::{ObjectKey, Objects, ObjectsExt, TrimmedPod, key_of};
use luthier_macros::async_impl;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time for which a node may be missing before its pods are deleted.
const QUARANTINE_TIME: Duration = Duration::from_secs(40);
/// The retry delay when the API server contradicts the cache.
const CACHE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The interval at which terminal pods are counted.
const GC_INTERVAL: Duration = Duration::from_secs(20);
/// A reconcile starts no further deletion of a terminal pod after this time.
const STEP_TIME: Duration = Duration::from_secs(10);
/// The pause after such a step, in which the cache catches up with it.
const STEP_PAUSE: Duration = Duration::from_secs(1);
/// The only value in the index of terminal pods.
const TERMINAL: &str = "terminal";

/// A key in the work queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// The periodic check of the number of terminal pods.
    Over,
    /// A single pod that may need to be force-deleted.
    Pod(ObjectKey),
}

/// The controller that force-deletes pods that no kubelet will remove.
#[derive(Debug)]
pub(crate) struct PodGcController {
    pods: Objects<TrimmedPod>,
    terminal: SourceIndex<TrimmedPod>,
    nodes: Objects<Node>,
    /// The number of terminal pods to keep. 0 keeps all.
    terminated_threshold: usize,
    writer: Writer,
    /// The time at which each node that a pod refers to was first found missing.
    missing: Arc<Mutex<BTreeMap<String, MonotonicTime>>>,
    /// The terminal pods whose deletion has begun and not succeeded.
    undeleted: Mutex<BTreeSet<ObjectKey>>,
}

#[async_impl]
impl ControlLoop for PodGcController {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "pod-garbage-collector-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.once(Key::Over);

        // Before the nodes are cached, every pod would seem to be on a missing one.
        let pods = self.terminal.clone();
        let changes = stream::once(self.nodes.ready()).flat_map(move |()| pods.subscribe());
        let nodes = self.nodes.clone();
        s.deltas(changes.boxed(), move |p: &TrimmedPod| {
            let host = node(p).map(|n| nodes.get(&ObjectKey::new("", n)));
            let suspect = match host {
                None => p.metadata.deletion_timestamp.is_some(),
                Some(None) => true,
                Some(Some(n)) => p.metadata.deletion_timestamp.is_some() && is_out_of_service(&n),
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
                Delta::Upsert { new, .. } if is_out_of_service(&new) => new,
                _ => return vec![],
            };
            let on_node = pods.by_index("node", &node.name_any());
            on_node.iter().map(|p| Key::Pod(key_of(&**p))).collect()
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        self.nodes.ready().await;
        let at = now(&cx.env);
        let Key::Pod(key) = key else {
            lock(&self.missing).retain(|name, _| self.pods.count("node", name) > 0);
            return self.delete_excess(&cx.env).await.map(Next::After);
        };
        let Some(pod) = self.pods.get(key) else {
            return Ok(Next::Done);
        };
        let terminating = pod.metadata.deletion_timestamp.is_some();
        let Some(name) = node(&pod) else {
            return if terminating {
                self.force_delete(&pod, "it is terminating without a node", None, at)
                    .await
            } else {
                Ok(Next::Done)
            };
        };
        match self.nodes.get(&ObjectKey::new("", name)) {
            Some(n) if terminating && is_out_of_service(&n) => {
                match self.writer.get_live(&*n).await? {
                    Some(n) if is_out_of_service(&n) => {
                        self.force_delete(&pod, "its node is out of service", None, at)
                            .await
                    }
                    _ => Ok(Next::After(CACHE_RETRY_DELAY)),
                }
            }
            Some(_) => Ok(Next::Done),
            None => {
                // The cache may lag behind a new node, and a deleted node may register again.
                let now = cx.env.now();
                let due =
                    *lock(&self.missing).entry(name.to_owned()).or_insert(now) + QUARANTINE_TIME;
                if now < due {
                    return Ok(Next::After(due - now));
                }
                if self.writer.get::<Node>(None, name).await?.is_some() {
                    return Ok(Next::After(CACHE_RETRY_DELAY));
                }
                let disruption = Some(("DeletionByPodGC", "PodGC: node no longer exists"));
                self.force_delete(&pod, "its node is gone", disruption, at)
                    .await
            }
        }
    }
}

impl PodGcController {
    pub(crate) fn new(
        pods: Objects<TrimmedPod>,
        nodes: Objects<Node>,
        terminated_threshold: usize,
        writer: Writer,
    ) -> Self {
        // The index's subscription is also the loop's source of pods.
        let changes =
            pods.when(|old, new| node(old) != node(new) || is_terminal(old) != is_terminal(new));
        let terminal = SourceIndex::new(changes, |pod: &TrimmedPod| {
            Vec::from_iter(is_terminal(pod).then(|| TERMINAL.to_owned()))
        });
        Self {
            pods,
            terminal,
            nodes,
            terminated_threshold,
            writer,
            missing: Arc::default(),
            undeleted: Mutex::default(),
        }
    }

    /// Deletes terminal pods above the threshold for one step. Returns the time until the next.
    async fn delete_excess(&self, env: &Env) -> Result<Duration> {
        lock(&self.undeleted).retain(|key| self.pods.get(key).is_some());

        let threshold = self.terminated_threshold;
        if threshold == 0 || self.terminal.count(TERMINAL) <= threshold {
            return Ok(GC_INTERVAL);
        }

        let mut excess = excess_terminal_pods(self.terminal.get(TERMINAL), threshold);
        // Deleting these again changes nothing, and could use up every step.
        excess.retain(|pod| {
            pod.metadata.deletion_grace_period_seconds != Some(0) || pod.finalizers().is_empty()
        });
        // So could deletions that time out, as under a webhook that is unreachable.
        excess.sort_by_cached_key(|pod| lock(&self.undeleted).contains(&key_of(&**pod)));

        let until = env.now() + STEP_TIME;
        let deletions = Vec::from_iter(excess.iter().map(|p| self.delete_before(env, until, p)));
        for done in concurrently(deletions).await {
            done?;
        }
        let is_finished = env.now() < until;
        Ok(if is_finished { GC_INTERVAL } else { STEP_PAUSE })
    }

    /// Deletes a terminal pod, unless the step is over or the pod has gone in the meantime.
    async fn delete_before(&self, env: &Env, until: MonotonicTime, pod: &TrimmedPod) -> Result<()> {
        let key = key_of(pod);
        if env.now() < until && self.pods.get(&key).is_some() {
            // The record comes first, because the reconcile's time limit may cancel the request.
            lock(&self.undeleted).insert(key.clone());
            self.force_delete(pod, "too many pods have ended", None, now(env))
                .await?;
            lock(&self.undeleted).remove(&key);
        }
        Ok(())
    }

    /// Marks a pod as failed, unless it is already terminal, and deletes it without a grace period.
    async fn force_delete(
        &self,
        pod: &TrimmedPod,
        why: &str,
        disruption: Option<(&str, &str)>,
        at: Timestamp,
    ) -> Result<Next> {
        if !is_terminal(pod) {
            let marked = self.writer.update_status_if(pod, |p| {
                let was_running = !is_terminal(p);
                let status = p.status.get_or_insert_default();
                status.phase = Some("Failed".into());
                status.observed_generation = p.metadata.generation;
                if let Some((reason, message)) = disruption {
                    set_disruption_target(p, reason, message, at);
                }
                was_running
            });
            ignore_obsolete(marked.await)?;
        }
        let now = DeleteOptions {
            grace_period_seconds: Some(0),
            ..DeleteOptions::because(why)
        };
        self.writer.delete(pod, now).await?;
        Ok(Next::Done)
    }
}

/// Returns whether a node is not ready and has the `out-of-service` taint.
fn is_out_of_service(node: &Node) -> bool {
    readiness(node) != Some("True") && taints_of(node).iter().any(|t| t.key == OUT_OF_SERVICE)
}

/// Returns the terminal pods that exceed `threshold`: evicted pods first, then the oldest.
fn excess_terminal_pods(
    mut pods: Vec<Arc<TrimmedPod>>,
    terminated_threshold: usize,
) -> Vec<Arc<TrimmedPod>> {
    pods.retain(|p| is_terminal(p));
    let evicted =
        |p: &TrimmedPod| p.status.as_ref().and_then(|s| s.reason.as_deref()) == Some("Evicted");
    pods.sort_by_cached_key(|p| {
        (
            !evicted(p),
            p.metadata.creation_timestamp.clone(),
            p.name_any(),
        )
    });
    let excess = pods.len().saturating_sub(terminated_threshold);
    pods.truncate(excess);
    pods
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time::at};
    use futures::FutureExt;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use kube::client::Body;
    use luthier_core::MemoryCache;
    use std::convert::Infallible;

    /// Returns a collector that keeps 10 of the terminal pods `p000` to `p199`. `answer` gives the
    /// time that the deletion of a pod takes, and whether it succeeds.
    fn collector(env: &Env, answer: fn(&str) -> (Duration, bool)) -> PodGcController {
        let pods = Arc::new(MemoryCache::<ObjectKey, TrimmedPod>::synced());
        for number in 0..200 {
            let mut pod = pod(&format!("p{number:03}"), "n", None);
            pod.status.get_or_insert_default().phase = Some("Succeeded".into());
            pods.put(key_of(&pod), pod);
        }

        let shared = (env.clone(), pods.clone());
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let (env, pods) = shared.clone();
            let name = request.uri().path().rsplit('/').next().unwrap().to_owned();
            async move {
                let (delay, succeeds) = answer(&name);
                env.sleep(delay).await;

                let status = Body::from(br#"{"kind":"Status"}"#.to_vec());
                let mut response = http::Response::new(status);
                if succeeds {
                    pods.remove(&ObjectKey::new("default", name));
                } else {
                    *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
                }
                Ok::<_, Infallible>(response)
            }
        });
        let writer = Writer::new(kube::Client::new(server, "default"));
        let gc = PodGcController::new(pods, Arc::new(()), 10, writer);
        let mut events = gc.terminal.subscribe();
        while events.next().now_or_never().is_some() {}
        gc
    }

    #[tokio::test(start_paused = true)]
    async fn deletions_that_time_out_do_not_hold_up_the_others() {
        let env = Env::simulated(1);
        let gc = collector(&env, |name| {
            if name < "p020" {
                (STEP_TIME, false)
            } else {
                (Duration::from_millis(1), true)
            }
        });

        // Two steps try each of the 20 pods once.
        for _ in 0..3 {
            gc.delete_excess(&env).await.unwrap_err();
        }
        assert_eq!(gc.pods.list().len(), 20 + 10);
    }

    #[tokio::test(start_paused = true)]
    async fn terminal_pods_are_deleted_in_steps_of_bounded_time() {
        let env = Env::simulated(1);
        let gc = collector(&env, |_| (Duration::from_secs(4), true));

        let mut steps = 0;
        let mut pause = STEP_PAUSE;
        while pause == STEP_PAUSE {
            let start = env.now();
            pause = gc.delete_excess(&env).await.unwrap();
            assert!(env.now() - start < 2 * STEP_TIME);
            steps += 1;
        }
        assert!(steps > 1);
        assert_eq!(gc.pods.list().len(), 10);
    }

    #[test]
    fn evicted_and_oldest_terminal_pods_are_deleted_first() {
        let terminal = |name: &str, created: i64, reason: &str| {
            let mut p = pod(name, "n", None);
            p.metadata.creation_timestamp = Some(Time(at(created)));
            let status = p.status.as_mut().unwrap();
            (status.phase, status.reason) = (Some("Failed".into()), Some(reason.into()));
            Arc::new(p)
        };
        let pods = vec![
            terminal("a", 3, ""),
            terminal("b", 1, ""),
            terminal("c", 9, "Evicted"),
            Arc::new(pod("d", "n", None)),
        ];
        let names: Vec<_> = excess_terminal_pods(pods, 1)
            .iter()
            .map(|p| p.name_any())
            .collect();
        assert_eq!(names, ["c", "b"]);
    }
}
