//! Reports that a node does not enforce NetworkPolicies.

use super::PolicyKey;
use crate::sync::lock;
use async_trait::async_trait;
use k8s_openapi::{
    api::{
        core::v1::{Node, NodeCondition},
        networking::v1::NetworkPolicy,
    },
    serde_json::json,
};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::Env;
use luthier_kube::{Informers, ObjectKey, Objects, Recorder, key_of, time};
use luthier_net::{Error, ErrorKind};
use std::{collections::BTreeSet, sync::Mutex, time::Duration};

/// The type of the node condition, and the reason of the events.
const UNENFORCED: &str = "NetworkPolicyUnenforced";
const PATCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A control loop for a node whose network cannot enforce NetworkPolicies.
///
/// It keeps the node condition `NetworkPolicyUnenforced` true, and records a warning event with
/// that reason for each generation of each policy.
#[derive(Debug)]
pub struct UnenforcedPolicies {
    condition: Condition,
    policies: Objects<NetworkPolicy>,
    recorder: Recorder,
    note: String,
    /// The key, UID and generation of each current policy that has its event.
    reported: Mutex<BTreeSet<(ObjectKey, Option<String>, Option<i64>)>>,
}

impl UnenforcedPolicies {
    /// Creates the loop for the node called `node`. `why` is the message of the condition, such as
    /// `macvlan traffic does not pass the node's firewall`.
    pub fn new(
        env: &Env,
        informers: &Informers,
        node: impl Into<String>,
        why: impl Into<String>,
    ) -> Self {
        let (node, why) = (node.into(), why.into());
        Self {
            policies: informers.all(),
            recorder: Recorder::new(env, informers.client().clone(), "network-policy", &node),
            note: format!("Node {node} does not enforce this policy: {why}"),
            condition: Condition::new(informers, &node, Some(why)),
            reported: Mutex::default(),
        }
    }
}

#[async_trait]
impl ControlLoop for UnenforcedPolicies {
    type Key = PolicyKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "unenforced-network-policies"
    }

    fn sources(&self, sources: &mut Sources<PolicyKey>) {
        sources.watch(&*self.policies, |_| vec![PolicyKey::Policies]);
        self.condition.watch(sources);
    }

    async fn reconcile(&self, cx: &Ctx, key: &PolicyKey) -> Result<Next, Error> {
        if *key == PolicyKey::Condition {
            return self.condition.write(&cx.env).await;
        }
        let mut reported = lock(&self.reported);
        let before = std::mem::take(&mut *reported);
        for policy in self.policies.list() {
            let meta = &policy.metadata;
            let id = (key_of(&*policy), meta.uid.clone(), meta.generation);
            if !before.contains(&id) {
                self.recorder.warning(&*policy, UNENFORCED, &self.note);
            }
            reported.insert(id);
        }
        Ok(Next::Done)
    }
}

/// The condition that a Node should have.
#[derive(Debug)]
pub(super) struct Condition {
    api: Api<Node>,
    nodes: Objects<Node>,
    node: ObjectKey,
    /// `None` if the node should not have the condition.
    message: Option<String>,
}

impl Condition {
    pub(super) fn new(informers: &Informers, node: &str, message: Option<String>) -> Self {
        Self {
            api: Api::all(informers.client().clone()),
            nodes: informers.all(),
            node: ObjectKey::new("", node),
            message,
        }
    }

    pub(super) fn watch(&self, sources: &mut Sources<PolicyKey>) {
        let name = self.node.name.clone();
        sources.watch(&*self.nodes, move |node: &Node| {
            let is_own = node.metadata.name.as_ref() == Some(&name);
            Vec::from_iter(is_own.then_some(PolicyKey::Condition))
        });
    }

    pub(super) async fn write(&self, env: &Env) -> Result<Next, Error> {
        let Some(node) = self.nodes.get(&self.node) else {
            return Ok(Next::Done);
        };
        let all = node.status.iter().flat_map(|s| &s.conditions);
        let current = all.flatten().find(|c| c.type_ == UNENFORCED);
        let is_right = |c: &NodeCondition| c.status == "True" && c.message == self.message;
        let condition = match (&self.message, current) {
            (None, None) => return Ok(Next::Done),
            (Some(_), Some(current)) if is_right(current) => return Ok(Next::Done),
            (None, Some(_)) => json!({ "type": UNENFORCED, "$patch": "delete" }),
            (Some(message), _) => json!({
                "type": UNENFORCED,
                "status": "True",
                "reason": "NoPolicyDataplane",
                "message": message,
                "lastHeartbeatTime": time(env.wall()),
                "lastTransitionTime": time(env.wall()),
            }),
        };
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        let (name, params) = (&self.node.name, PatchParams::default());
        let patched = self.api.patch_status(name, &params, &patch);
        let why = match env.timeout(PATCH_TIMEOUT, patched).await {
            Ok(Ok(_)) => return Ok(Next::Done),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {PATCH_TIMEOUT:?}"),
        };
        let subject = format!("condition {UNENFORCED} of node {name}");
        Err(Error::new(ErrorKind::Failed(why), "write", subject))
    }
}
