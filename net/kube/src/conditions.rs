//! The conditions by which a Node reports the faults of its network.

use futures::stream;
use k8s_openapi::{
    api::core::v1::Node,
    serde_json::{Value, json},
};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier_core::{ControlLoop, Ctx, Key, Next, Sources};
use luthier_env::{Env, lock};
use luthier_kube::{Informers, ObjectKey, Objects, time};
use luthier_macros::async_impl;
use luthier_net::{Error, ErrorKind};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

const PATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A control loop that keeps conditions on a Node, each of which exists only while its fault does.
///
/// Clones share the conditions: add one to a runner, and [`report`](Self::report) through others.
/// It needs the permission to patch `nodes/status`.
///
/// # Examples
///
/// ```
/// use luthier_core::{Options, Runner};
/// use luthier_net_kube::NodeConditions;
///
/// # fn start(informers: &luthier_kube::Informers, runner: &mut Runner) {
/// let conditions = NodeConditions::new(informers, "node-a");
/// runner.add(conditions.clone(), Options::default());
/// conditions.report("UplinkDown", "NoCarrier", Some("eth0 has no carrier".into()));
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct NodeConditions(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    api: Api<Node>,
    nodes: Objects<Node>,
    node: ObjectKey,
    /// The state of each type. `None`: the Node should not have it.
    wanted: Mutex<BTreeMap<&'static str, Option<Fault>>>,
    changed: Notify,
    /// Keeps the cache alive.
    _informers: Informers,
}

/// The fields of a condition that a Node should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) status: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl NodeConditions {
    /// Creates the loop for the node called `node`.
    pub fn new(informers: &Informers, node: &str) -> Self {
        Self(Arc::new(Shared {
            api: Api::all(informers.client().clone()),
            nodes: informers.all(),
            node: ObjectKey::new("", node),
            wanted: Mutex::default(),
            changed: Notify::new(),
            _informers: informers.clone(),
        }))
    }

    /// Makes the condition of the type `kind` true with `message`, or removes it if there is none.
    /// Returns whether that differs from the last report. Types that were never reported are left
    /// as they are.
    pub fn report(
        &self,
        kind: &'static str,
        reason: &'static str,
        message: Option<String>,
    ) -> bool {
        let fault = message.map(|message| Fault {
            status: "True",
            reason,
            message,
        });
        self.set(kind, fault)
    }

    /// As [`report`](Self::report), with any status.
    pub(crate) fn set(&self, kind: &'static str, fault: Option<Fault>) -> bool {
        let before = lock(&self.0.wanted).insert(kind, fault.clone());
        let has_changed = before != Some(fault);
        if has_changed {
            self.0.changed.notify_one();
        }
        has_changed
    }

    /// Enqueues `key` whenever the Node changes.
    pub(crate) fn watch<K: Key + Copy>(&self, sources: &mut Sources<K>, key: K) {
        let name = self.0.node.name.clone();
        sources.watch(&*self.0.nodes, move |node: &Node| {
            let is_own = node.metadata.name.as_ref() == Some(&name);
            Vec::from_iter(is_own.then_some(key))
        });
    }

    pub(crate) async fn write(&self, env: &Env) -> Result<Next, Error> {
        let Some(node) = self.0.nodes.get(&self.0.node) else {
            return Ok(Next::Done);
        };
        let changes = self.changes(env, &node);
        if changes.is_empty() {
            return Ok(Next::Done);
        }

        let patch = Patch::Strategic(json!({ "status": { "conditions": changes } }));
        let (name, params) = (&self.0.node.name, PatchParams::default());
        let patched = self.0.api.patch_status(name, &params, &patch);
        let why = match env.timeout(PATCH_TIMEOUT, patched).await {
            Ok(Ok(_)) => return Ok(Next::Done),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {PATCH_TIMEOUT:?}"),
        };
        let subject = format!("conditions of node {name}");
        Err(Error::new(ErrorKind::Failed(why), "write", subject))
    }

    /// Returns the elements of a strategic merge patch of the conditions.
    fn changes(&self, env: &Env, node: &Node) -> Vec<Value> {
        let mut changes = vec![];
        for (kind, fault) in lock(&self.0.wanted).iter() {
            let all = node.status.iter().flat_map(|status| &status.conditions);
            let current = all.flatten().find(|condition| condition.type_ == *kind);
            let Some(Fault {
                status,
                reason,
                message,
            }) = fault
            else {
                changes.extend(current.map(|_| json!({ "type": kind, "$patch": "delete" })));
                continue;
            };

            let current = current.filter(|condition| condition.status == *status);
            if current.is_some_and(|condition| condition.message.as_ref() == Some(message)) {
                continue;
            }
            let since = current.and_then(|condition| condition.last_transition_time.clone());
            changes.push(json!({
                "type": kind,
                "status": status,
                "reason": reason,
                "message": message,
                "lastHeartbeatTime": time(env.wall()),
                "lastTransitionTime": since.unwrap_or_else(|| time(env.wall())),
            }));
        }
        changes
    }
}

#[async_impl]
impl ControlLoop for NodeConditions {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "node-conditions"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        self.watch(sources, ());
        sources.stream(stream::unfold(self.0.clone(), |shared| async move {
            shared.changed.notified().await;
            Some((vec![()], shared))
        }));
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next, Error> {
        self.write(&cx.env).await
    }
}
