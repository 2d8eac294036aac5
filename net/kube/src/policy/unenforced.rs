//! Reports that a node does not enforce NetworkPolicies.

use super::PolicyKey;
use crate::conditions::NodeConditions;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, lock};
use luthier_kube::{Informers, ObjectKey, Objects, Recorder, key_of};
use luthier_macros::async_impl;
use luthier_net::Error;
use std::{collections::BTreeSet, sync::Mutex};

/// The type of the node condition, and the reason of the events.
const UNENFORCED: &str = "NetworkPolicyUnenforced";

/// A control loop for a node whose network cannot enforce NetworkPolicies.
///
/// It keeps the node condition `NetworkPolicyUnenforced` true, and records a warning event with
/// that reason for each generation of each policy.
#[derive(Debug)]
pub struct UnenforcedPolicies {
    condition: NodeConditions,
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
            condition: condition(informers, &node, Some(why)),
            reported: Mutex::default(),
        }
    }
}

#[async_impl]
impl ControlLoop for UnenforcedPolicies {
    type Key = PolicyKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "unenforced-network-policies"
    }

    fn sources(&self, sources: &mut Sources<PolicyKey>) {
        sources.watch(&*self.policies, |_| vec![PolicyKey::Policies]);
        self.condition.watch(sources, PolicyKey::Condition);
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

/// Returns the condition, which is true with the message `why`, or absent without one.
pub(super) fn condition(informers: &Informers, node: &str, why: Option<String>) -> NodeConditions {
    let conditions = NodeConditions::new(informers, node);
    conditions.report(UNENFORCED, "NoPolicyDataplane", why);
    conditions
}
