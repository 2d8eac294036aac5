//! The node lifecycle controller: marks nodes without heartbeats as `Unknown` and taints unready
//! ones. See `pkg/controller/nodelifecycle` in Kubernetes.

use super::{
    heartbeats::{Heartbeats, heartbeat},
    taints::{self, NOT_READY, desired_taints, is_evicting, readiness},
    zones::{Zone, ZoneCounts, ZoneRateLimiter, zone_of},
};
use crate::{
    conditions,
    error::{Error, ErrorKind, Result},
    finalizers::ignore_obsolete,
    live::concurrently,
    pod_status::{self, is_ready},
    time::{api_time, now},
    writer::Writer,
};
use futures::{StreamExt, future::ready};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{Node, NodeCondition, Taint},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::{Informers, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod};
use luthier_macros::async_impl;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The least time between two passes over all nodes. Each node that joins asks for several.
const ZONE_PASS_INTERVAL: Duration = Duration::from_millis(100);
/// The number of nodes for which that time is extended by itself.
const NODES_PER_ZONE_PASS_INTERVAL: usize = 500;
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// The time that a new node has to post its first status.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(60);
const MAX_MONITOR_PERIOD: Duration = Duration::from_secs(5);
const MIN_MONITOR_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// A node's conditions, its pods' readiness, and all taint changes that start no eviction.
    Node(String),
    /// The rate-limited choice of the nodes that get a `NoExecute` taint.
    Zones,
    /// The timer with which the controller detects that it was paused, or the API is unavailable.
    Tick,
}

#[derive(Debug)]
pub(crate) struct NodeLifecycleController {
    nodes: Objects<Node>,
    pods: Objects<TrimmedPod>,
    leases: Objects<Lease>,
    grace: Duration,
    writer: Writer,
    lease_writer: Writer,
    recorder: Recorder,
    env: Env,
    heartbeats: Arc<Mutex<Heartbeats>>,
    /// For each unready node, the time at which its pods were last marked as not ready.
    marked: Mutex<BTreeMap<String, MonotonicTime>>,
    /// The rate limiter of each zone, or `None` before the first pass over the zones.
    limiters: Mutex<Option<BTreeMap<Zone, ZoneRateLimiter>>>,
    next_zone_pass: Mutex<MonotonicTime>,
    started: Time,
}

#[async_impl]
impl ControlLoop for NodeLifecycleController {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-lifecycle-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.once(Key::Tick).once(Key::Zones);
        let heartbeats = self.heartbeats.clone();
        s.watch(&*self.nodes, move |node: &Node| {
            lock(&heartbeats).require_check(&node.name_any());
            let zones = (!is_up(node)).then_some(Key::Zones);
            zones
                .into_iter()
                .chain([Key::Node(node.name_any())])
                .collect()
        });
        self.watch_leases(s);
        let nodes = self.nodes.clone();
        let pods = self.pods.when(|old, new| is_ready(old) || is_ready(new));
        s.watch(&*pods, move |pod: &TrimmedPod| {
            let name = pod_status::node(pod).filter(|_| is_ready(pod));
            let node = name.and_then(|name| nodes.get(&ObjectKey::new("", name)));
            let unknown = node.filter(|node| readiness(node) == Some("Unknown"));
            Vec::from_iter(unknown.map(|node| Key::Node(node.name_any())))
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::Node(name) => self.monitor(cx, name).await,
            Key::Zones => self.taint_for_eviction(cx).await,
            Key::Tick => {
                self.tick(cx).await;
                Ok(Next::After(self.period()))
            }
        }
    }

    fn priority(&self, key: &Key) -> i32 {
        // A tick that waits behind thousands of nodes would look like a pause.
        if *key == Key::Tick { 100 } else { 0 }
    }
}

impl NodeLifecycleController {
    pub(crate) fn new(
        informers: &Informers,
        grace: Duration,
        writer: Writer,
        lease_writer: Writer,
        recorder: Recorder,
        env: Env,
    ) -> Self {
        Self {
            nodes: informers.all(),
            pods: informers.all(),
            leases: informers.fields(&format!("metadata.namespace={LEASE_NAMESPACE}")),
            grace,
            writer,
            lease_writer,
            recorder,
            heartbeats: Arc::new(Mutex::new(Heartbeats::new(grace))),
            next_zone_pass: Mutex::default(),
            started: api_time(now(&env)),
            env,
            marked: Mutex::default(),
            limiters: Mutex::default(),
        }
    }

    /// Enqueues the node of a changed lease. The renewal of a healthy node's is only noted.
    fn watch_leases(&self, s: &mut Sources<Key>) {
        let heartbeats = self.heartbeats.clone();
        let env = self.env.clone();
        let max_seconds = self.max_lease_seconds();
        let changes = self.leases.subscribe().filter(move |delta| {
            ready(match delta {
                Delta::Upsert { new, .. } if lease_seconds(new) <= Some(max_seconds) => {
                    !lock(&heartbeats).note_renewal(new, env.now())
                }
                _ => true,
            })
        });

        let heartbeats = self.heartbeats.clone();
        s.deltas(changes.boxed(), move |lease: &Lease| {
            let name = lease.name_any();
            lock(&heartbeats).require_check(&name);
            vec![Key::Node(name)]
        });
    }

    fn max_lease_seconds(&self) -> i32 {
        let seconds = i32::try_from(self.grace.as_secs());
        seconds.unwrap_or(i32::MAX).max(1)
    }

    fn period(&self) -> Duration {
        (self.grace / 4).clamp(MIN_MONITOR_PERIOD, MAX_MONITOR_PERIOD)
    }

    fn lease(&self, node: &str) -> Option<Arc<Lease>> {
        self.leases.get(&ObjectKey::new(LEASE_NAMESPACE, node))
    }

    /// Returns whether no earlier leader has registered `node`. Admission gives a new node a taint,
    /// which this controller removes. Kubernetes reports every node again after each start.
    fn is_new(&self, node: &Node) -> bool {
        let is_initial = |taint: &Taint| taint.key == NOT_READY && taint.time_added.is_none();
        node.metadata.creation_timestamp.as_ref() >= Some(&self.started)
            || taints::taints_of(node).iter().any(is_initial)
    }

    fn silence(&self, cx: &Ctx, node: &Node, lease: Option<&Lease>) -> Duration {
        let mut heartbeats = lock(&self.heartbeats);
        let name = node.name_any();
        if !heartbeats.contains(&name) && self.is_new(node) {
            let note = format!("Node {name} event: Registered Node {name} in Controller");
            self.recorder.normal(node, "RegisteredNode", note);
        }
        heartbeats.record_tick(cx.env.now(), 2 * self.period());
        heartbeats.observe(node, lease, cx.env.now())
    }

    /// Records that the controller runs. While a node is overdue, it also checks that the API
    /// responds: a read at the end of the grace period would miss an outage that has just ended.
    async fn tick(&self, cx: &Ctx) {
        let max_gap = 2 * self.period();
        lock(&self.heartbeats).record_tick(cx.env.now(), max_gap);
        let overdue = lock(&self.heartbeats).any_overdue(cx.env.now());
        let Some(name) = overdue else {
            return;
        };

        let read = self.writer.get::<Lease>(Some(LEASE_NAMESPACE), &name);
        let is_available = match cx.env.timeout(self.period(), read).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => error.kind() != ErrorKind::Unavailable,
            Err(_) => false,
        };
        let mut heartbeats = lock(&self.heartbeats);
        heartbeats.record_tick(cx.env.now(), max_gap);
        if !is_available {
            tracing::warn!("cannot read the lease of node {name}; all grace periods restart");
            heartbeats.record_outage(cx.env.now());
        }
    }

    /// Returns the rest of the grace period of a healthy, unchanged node. For any other node it
    /// begins a check.
    fn time_to_next_check(&self, cx: &Ctx, name: &str) -> Option<Duration> {
        let mut heartbeats = lock(&self.heartbeats);
        heartbeats.record_tick(cx.env.now(), 2 * self.period());
        match heartbeats.silence_if_passed(name, cx.env.now()) {
            Some(silence) if silence < self.grace => Some(self.grace - silence),
            _ => {
                heartbeats.begin_check(name);
                None
            }
        }
    }

    async fn monitor(&self, cx: &Ctx, name: &str) -> Result<Next> {
        if let Some(wait) = self.time_to_next_check(cx, name) {
            return Ok(Next::After(wait));
        }

        let Some(mut node) = self.nodes.get(&ObjectKey::new("", name)) else {
            lock(&self.heartbeats).forget(name);
            lock(&self.marked).remove(name);
            return Ok(Next::Done);
        };
        let grace = match readiness(&node) {
            Some(_) => self.grace,
            None => STARTUP_GRACE_PERIOD.max(self.grace),
        };
        let mut silence = self.silence(cx, &node, self.lease(name).as_deref());
        if silence >= grace && readiness(&node) != Some("Unknown") {
            silence = self.confirmed_silence(cx, &node).await?;
            if silence >= grace {
                let reprieve = lock(&self.heartbeats).reprieve(name, cx.env.now());
                match reprieve {
                    Some(wait) => silence = grace.saturating_sub(wait),
                    None => node = Arc::new(self.mark_unknown(&node, now(&cx.env)).await?),
                }
            }
        }
        let deadline = cx.env.now() + grace.saturating_sub(silence);
        self.set_taints(cx, &node, is_evicting).await?;
        if is_up(&node) {
            lock(&self.marked).remove(name);
        } else if readiness(&node).is_some() {
            // A running kubelet reports its pods as ready again. That is overwritten only while
            // its heartbeats are missing, and once in a period, or the two would write in a loop.
            let marked = lock(&self.marked).get(name).copied();
            let wait = marked.map_or(Duration::ZERO, |at| (at + self.period()) - cx.env.now());
            if silence >= grace && !wait.is_zero() {
                return Ok(Next::After(wait));
            }
            if marked.is_none() || silence >= grace {
                self.mark_pods_unready(name, now(&cx.env)).await?;
                lock(&self.marked).insert(name.to_owned(), cx.env.now());
            }
        }
        self.shorten_lease(name).await?;
        if is_up(&node) && silence < grace {
            lock(&self.heartbeats).pass_check(name);
        }
        Ok(if silence >= grace {
            Next::Done
        } else {
            Next::After(deadline - cx.env.now())
        })
    }

    /// Measures the silence again with the lease from the API, since its watch may be stale.
    async fn confirmed_silence(&self, cx: &Ctx, node: &Node) -> Result<Duration> {
        let name = node.name_any();
        let read = self.writer.get::<Lease>(Some(LEASE_NAMESPACE), &name);
        let lease = cx.env.timeout(2 * MAX_MONITOR_PERIOD, read).await;
        match lease {
            Ok(Ok(lease)) => Ok(self.silence(cx, node, lease.as_ref())),
            Ok(Err(error)) if error.kind() != ErrorKind::Unavailable => Err(error),
            // While the API is unavailable, no node can renew its lease.
            _ => {
                tracing::warn!("cannot read the lease of node {name}; its grace period restarts");
                lock(&self.heartbeats).restart_grace_period(&name, cx.env.now());
                Ok(Duration::ZERO)
            }
        }
    }

    async fn mark_unknown(&self, node: &Node, at: Timestamp) -> Result<Node> {
        tracing::debug!(
            node = node.name_any(),
            reason = "no heartbeat within the grace period",
            "marking a node Unknown"
        );
        let written = self.writer.update_status_if(node, |n| {
            let still_silent = heartbeat(n) == heartbeat(node);
            let status = n.status.get_or_insert_default();
            let created = n.metadata.creation_timestamp.as_ref();
            set_unknown(status.conditions.get_or_insert_default(), created, at);
            still_silent
        });
        let node = written.await.inspect_err(|error| {
            // An API that serves reads but no writes, as with a full store, takes no heartbeats.
            if error.kind() == ErrorKind::Unavailable {
                lock(&self.heartbeats).restart_grace_period(&node.name_any(), self.env.now());
            }
        })?;
        let note = format!("Node {} status is now: NodeNotReady", node.name_any());
        self.recorder.normal(&node, "NodeNotReady", note);
        Ok(node)
    }

    /// Makes a node's taints follow its conditions. `evict` decides about the `NoExecute` taint.
    async fn set_taints(&self, cx: &Ctx, node: &Node, evict: fn(&Node) -> bool) -> Result<()> {
        let at = api_time(now(&cx.env));
        let change = |node: &Node| {
            let old = taints::taints_of(node);
            let new = desired_taints(node, evict(node), &at);
            let same = old.len() == new.len() && new.iter().all(|taint| old.contains(taint));
            (!same).then_some(new)
        };
        if change(node).is_none() {
            return Ok(());
        }
        let written = self
            .writer
            .update(node, "its taints do not match its conditions", |node| {
                let Some(new) = change(node) else {
                    return false;
                };
                node.spec.get_or_insert_default().taints = (!new.is_empty()).then_some(new);
                true
            });
        ignore_obsolete(written.await)
    }

    async fn taint_for_eviction(&self, cx: &Ctx) -> Result<Next> {
        let wait = *lock(&self.next_zone_pass) - cx.env.now();
        if !wait.is_zero() {
            return Ok(Next::After(wait));
        }

        let nodes = self.nodes.list();
        let intervals = u32::try_from(1 + nodes.len() / NODES_PER_ZONE_PASS_INTERVAL);
        let interval = ZONE_PASS_INTERVAL.saturating_mul(intervals.unwrap_or(u32::MAX));
        *lock(&self.next_zone_pass) = cx.env.now() + interval.min(self.period());

        let (taint, untaint) = self.choose(cx, &nodes);
        let taint = taint.iter().map(|node| self.set_taints(cx, node, |_| true));
        let mut writes = Vec::from_iter(taint);
        writes.extend(
            untaint
                .iter()
                .map(|node| self.set_taints(cx, node, |_| false)),
        );
        concurrently(writes)
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        Ok(if nodes.iter().all(|node| is_up(node)) {
            Next::Done
        } else {
            Next::After(self.period())
        })
    }

    /// Returns the nodes to give a `NoExecute` taint now, and the nodes to remove it from.
    fn choose<'a>(&self, cx: &Ctx, nodes: &'a [Arc<Node>]) -> (Vec<&'a Node>, Vec<&'a Node>) {
        // The grace periods of nodes that are partitioned together expire one after another.
        // Counting overdue nodes as unready keeps the first from being tainted before the outage is
        // detected.
        let (mut actual, mut expected) = (ZoneCounts::default(), ZoneCounts::default());
        let mut unready = BTreeMap::<Zone, Vec<&Node>>::new();
        for node in nodes {
            let silence = self.silence(cx, node, self.lease(&node.name_any()).as_deref());
            actual.count(node, is_up(node));
            expected.count(node, is_up(node) && silence < self.grace / 2);
            let zone = unready.entry(zone_of(node)).or_default();
            zone.extend(Some(&**node).filter(|n| !is_up(n) && readiness(n).is_some()));
        }
        let mut limiters = lock(&self.limiters);
        let first = limiters.is_none();
        let limiters = limiters.get_or_insert_default();
        limiters.retain(|zone, _| unready.contains_key(zone));
        let now = cx.env.now();
        let mut taint = vec![];
        let mut untaint = vec![];
        for (zone, unready) in unready {
            let (interval, expected) = (actual.interval(&zone), expected.interval(&zone));
            let limiter = limiters.entry(zone).or_default();
            let (tainted, mut waiting): (Vec<_>, Vec<_>) =
                unready.into_iter().partition(|node| is_evicting(node));
            let Some(interval) = interval else {
                let silent = waiting.iter().any(|n| readiness(n) == Some("Unknown"));
                if silent && !std::mem::replace(&mut limiter.warned, true) {
                    tracing::warn!("too many nodes are not ready; their pods are not evicted");
                }
                limiter.halted = Some(now);
                // Taints from before the controller's start did not take this outage into account.
                untaint.extend(
                    tainted
                        .into_iter()
                        .filter(|_| first || actual.is_all_down()),
                );
                continue;
            };
            limiter.warned = false;
            // After an outage, nodes return one after another.
            if limiter.halted.is_some_and(|at| now - at < self.grace) {
                waiting.retain(|node| readiness(node) == Some("False"));
            }
            let is_due = |expected: Duration| {
                (limiter.tainted).is_none_or(|at| now - at >= expected.max(interval))
            };
            if expected.is_some_and(is_due)
                && let Some(node) = waiting.into_iter().min_by_key(|node| unready_since(node))
            {
                limiter.tainted = Some(now);
                taint.push(node);
            }
        }
        (taint, untaint)
    }

    /// Shortens a lease that is longer than the grace period. Its node then renews it more often.
    async fn shorten_lease(&self, node: &str) -> Result<()> {
        let max_seconds = self.max_lease_seconds();
        let Some(lease) = self
            .lease(node)
            .filter(|l| lease_seconds(l) > Some(max_seconds))
        else {
            return Ok(());
        };
        let shorten = |lease: &mut Lease| {
            lease.spec.get_or_insert_default().lease_duration_seconds = Some(max_seconds);
            true
        };
        ignore_obsolete(
            self.lease_writer
                .update(&*lease, "it outlasts the node's grace period", shorten)
                .await,
        )
    }

    async fn mark_pods_unready(&self, node: &str, at: Timestamp) -> Result<()> {
        let mut pods = self.pods.by_index("node", node);
        pods.retain(|pod| is_ready(pod));
        let writes = Vec::from_iter(pods.iter().map(|pod| self.mark_pod_unready(pod, at)));
        concurrently(writes).await.into_iter().collect()
    }

    async fn mark_pod_unready(&self, pod: &TrimmedPod, at: Timestamp) -> Result<()> {
        tracing::debug!(
            pod = ?luthier_kube::key_of(pod),
            reason = "its node is not ready",
            "marking a pod not ready"
        );
        let written = self.writer.update_status_if(pod, |pod| {
            let was_ready = is_ready(pod);
            let all = pod
                .status
                .iter_mut()
                .flat_map(|s| &mut s.conditions)
                .flatten();
            for condition in all.filter(|c| c.type_ == "Ready") {
                condition.status = "False".into();
                condition.last_transition_time = Some(api_time(at));
            }
            was_ready
        });
        let written = written.await;
        if written.is_ok() {
            self.recorder
                .warning(pod, "NodeNotReady", "Node is not ready");
        }
        ignore_obsolete(written)
    }
}

fn lease_seconds(lease: &Lease) -> Option<i32> {
    lease.spec.as_ref()?.lease_duration_seconds
}

fn is_up(node: &Node) -> bool {
    readiness(node) == Some("True")
}

fn unready_since(node: &Node) -> Option<Timestamp> {
    let all = node.status.as_ref()?.conditions.as_deref()?;
    Some(
        conditions::find(all, "Ready")?
            .last_transition_time
            .as_ref()?
            .0,
    )
}

fn set_unknown(existing: &mut Vec<NodeCondition>, created: Option<&Time>, at: Timestamp) {
    for kind in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match existing.iter_mut().find(|c| c.type_ == kind) {
            Some(c) if c.status == "Unknown" => {}
            Some(c) => {
                c.status = "Unknown".into();
                c.reason = Some("NodeStatusUnknown".into());
                c.message = Some("Kubelet stopped posting node status.".into());
                c.last_transition_time = Some(api_time(at));
            }
            None => existing.push(NodeCondition {
                type_: kind.into(),
                status: "Unknown".into(),
                reason: Some("NodeStatusNeverUpdated".into()),
                message: Some("Kubelet never posted node status.".into()),
                last_heartbeat_time: created.cloned(),
                last_transition_time: Some(api_time(at)),
            }),
        }
    }
}
