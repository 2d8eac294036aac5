//! Reports that a node does not enforce NetworkPolicies.

use super::PolicyKey;
use crate::conditions::{Fault, NodeConditions};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, lock};
use luthier_kube::{Informers, ObjectKey, Objects, Recorder, key_of};
use luthier_macros::async_impl;
use luthier_net::Error;
use std::{collections::BTreeSet, fmt, sync::Mutex, time::Duration};

/// The type of the node condition, and the reason of the events.
const UNENFORCED: &str = "NetworkPolicyUnenforced";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The knowledge of a node about the policies that it does not enforce itself, with the reason.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enforcement {
    /// No part of its network enforces them.
    Missing(String),
    /// Its network may enforce them.
    Unknown(String),
    /// Its network implements them.
    Delegated(String),
}

impl Enforcement {
    fn fault(self) -> Option<Fault> {
        let (status, reason, message) = match self {
            Self::Missing(why) => ("True", "NoPolicyDataplane", why),
            Self::Unknown(why) => ("Unknown", "UnknownNetworkPlugin", why),
            Self::Delegated(_) => return None,
        };
        Some(Fault {
            status,
            reason,
            message,
        })
    }
}

struct Probe(Box<dyn Fn() -> Enforcement + Send + Sync>);

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probe").finish_non_exhaustive()
    }
}

/// A control loop for a node whose network cannot enforce NetworkPolicies.
///
/// It keeps the node condition `NetworkPolicyUnenforced` true, and records a warning event with
/// that reason for each generation of each policy.
#[derive(Debug)]
pub struct UnenforcedPolicies {
    condition: NodeConditions,
    policies: Objects<NetworkPolicy>,
    recorder: Recorder,
    node: String,
    enforcement: Mutex<Enforcement>,
    probe: Option<Probe>,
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
            enforcement: Mutex::new(Enforcement::Missing(why.clone())),
            probe: None,
            condition: condition(informers, &node, Some(why)),
            reported: Mutex::default(),
            node,
        }
    }

    /// Reports the result of `probe` instead, which is called every 2 seconds and must not block.
    /// After a change, each policy gets a new event.
    #[doc(hidden)]
    pub fn with_probe(mut self, probe: impl Fn() -> Enforcement + Send + Sync + 'static) -> Self {
        self.update(probe());
        self.probe = Some(Probe(Box::new(probe)));
        self
    }

    /// Returns whether `current` is a change.
    fn update(&self, current: Enforcement) -> bool {
        let before = std::mem::replace(&mut *lock(&self.enforcement), current.clone());
        if before == current {
            return false;
        }
        self.condition.set(UNENFORCED, current.fault());
        lock(&self.reported).clear();
        true
    }

    fn record_new_events(&self) {
        let mut reported = lock(&self.reported);
        let before = std::mem::take(&mut *reported);
        for policy in self.policies.list() {
            let meta = &policy.metadata;
            let id = (key_of(&*policy), meta.uid.clone(), meta.generation);
            if !before.contains(&id) {
                self.record_event(&policy);
            }
            reported.insert(id);
        }
    }

    fn record_event(&self, policy: &NetworkPolicy) {
        let node = &self.node;
        match &*lock(&self.enforcement) {
            Enforcement::Missing(why) => {
                let note = format!("Node {node} does not enforce this policy: {why}");
                self.recorder.warning(policy, UNENFORCED, note);
            }
            Enforcement::Unknown(why) => {
                let note = format!("Test whether this policy holds on Node {node}: {why}");
                self.recorder
                    .warning(policy, "NetworkPolicyUnverified", note);
            }
            Enforcement::Delegated(why) => {
                let note = format!("Node {node} leaves this policy to its network: {why}");
                self.recorder.normal(policy, "NetworkPolicyDelegated", note);
            }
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
        if *key != PolicyKey::Condition {
            self.record_new_events();
            return Ok(Next::Done);
        }
        let Some(Probe(probe)) = &self.probe else {
            return self.condition.write(&cx.env).await;
        };

        if self.update(probe()) {
            self.record_new_events();
        }
        let written = self.condition.write(&cx.env).await;
        written.map(|_| Next::After(POLL_INTERVAL))
    }
}

/// Returns the condition, which is true with the message `why`, or absent without one.
pub(super) fn condition(informers: &Informers, node: &str, why: Option<String>) -> NodeConditions {
    let conditions = NodeConditions::new(informers, node);
    conditions.report(UNENFORCED, "NoPolicyDataplane", why);
    conditions
}
