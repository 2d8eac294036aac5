//! Node failure detection: each node sends heartbeats, and the control plane monitors them.
//!
//! The example's store has no leases. With one that has, `luthier::fleet::parts::LeasedKey`
//! replaces this file.

use crate::Node;
use async_trait::async_trait;
use luthier::{
    core::{ControlLoop, Ctx, Next, Sources},
    env::MonotonicTime,
    fleet::{Mirror, Record},
    store::Revision,
};
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The time between two heartbeats of a node.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a heartbeat after which a node is deleted.
const NODE_TIMEOUT: Duration = Duration::from_secs(4);

/// A control loop that runs on each node and rewrites the node's record periodically.
#[derive(Debug)]
pub struct Heartbeat {
    /// The mirror to write through.
    pub nodes: Mirror<Node>,
    /// The name of the local node.
    pub name: String,
    /// The record of the local node.
    pub node: Node,
}

#[async_trait]
impl ControlLoop for Heartbeat {
    type Key = ();
    type Error = luthier::store::Error;

    fn name(&self) -> &'static str {
        "heartbeat"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        // There is a single key, which requeues itself after each reconcile.
        sources.once(());
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next, Self::Error> {
        match self.nodes.get(&self.name) {
            Some(seen) => self.nodes.update(&seen, &self.node).await?,
            None => self.nodes.create(&self.name, &self.node).await?,
        };
        Ok(Next::After(HEARTBEAT_INTERVAL))
    }
}

/// A control loop that runs on the control plane and deletes nodes whose heartbeats stop.
#[derive(Debug)]
pub struct NodeMonitor {
    nodes: Mirror<Node>,
    last_heartbeats: Mutex<BTreeMap<String, LastHeartbeat>>,
}

#[derive(Copy, Clone, Debug)]
struct LastHeartbeat {
    revision: Revision,
    /// The local time of the observation. The nodes' own clocks are not trusted.
    observed_at: MonotonicTime,
}

impl NodeMonitor {
    /// Creates a monitor for the nodes in the mirror.
    pub fn new(nodes: Mirror<Node>) -> Self {
        Self {
            nodes,
            last_heartbeats: Mutex::default(),
        }
    }

    fn last_heartbeats(&self) -> MutexGuard<'_, BTreeMap<String, LastHeartbeat>> {
        self.last_heartbeats
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the node's heartbeat if it is new, and returns the time since its last one.
    fn observe(&self, node: &Record<Node>, now: MonotonicTime) -> Duration {
        let current = LastHeartbeat {
            revision: node.revision(),
            observed_at: now,
        };
        let mut heartbeats = self.last_heartbeats();
        let last = heartbeats.entry(node.name().to_owned()).or_insert(current);
        if last.revision != node.revision() {
            *last = current;
        }
        now - last.observed_at
    }
}

#[async_trait]
impl ControlLoop for NodeMonitor {
    type Key = String;
    type Error = luthier::store::Error;

    fn name(&self) -> &'static str {
        "node-monitor"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.nodes, |node| vec![node.name().to_owned()]);
    }

    async fn reconcile(&self, cx: &Ctx, name: &String) -> Result<Next, Self::Error> {
        let Some(node) = self.nodes.get(name) else {
            self.last_heartbeats().remove(name);
            return Ok(Next::Done);
        };
        let elapsed = self.observe(&node, cx.env.now());
        if elapsed < NODE_TIMEOUT {
            return Ok(Next::After(NODE_TIMEOUT - elapsed));
        }
        // This has no effect if the mirror is stale and the node has sent a newer heartbeat.
        self.nodes.delete(&node).await?;
        Ok(Next::Done)
    }
}
