//! Authorization: Kubernetes RBAC over the live objects, and the Node authorizer.
//!
//! ```
//! use luthier_apiserver::{Identity, authorization::Authorizer, request::Info, tree::Tree};
//!
//! let rbac = Authorizer::default();
//! let role = r#"{"rules":[{"apiGroups":[""],"resources":["pods"],"verbs":["get"]}]}"#;
//! let binding = r#"{"roleRef":{"kind":"Role","name":"r"},
//!     "subjects":[{"kind":"User","name":"ann"}]}"#;
//! let group = "rbac.authorization.k8s.io";
//! rbac.observe(group, "roles", "a", "r", Some(&Tree::parse(role.into()).unwrap()));
//! rbac.observe(group, "rolebindings", "a", "b", Some(&Tree::parse(binding.into()).unwrap()));
//!
//! let mut what = Info::default();
//! (what.is_resource, what.verb) = (true, "get".into());
//! (what.resource, what.namespace) = ("pods".into(), "a".into());
//! assert!(rbac.check(&Identity::new("ann"), &what).is_ok());
//! assert_eq!(
//!     rbac.check(&Identity::new("bob"), &what).unwrap_err().message,
//!     r#"pods is forbidden: User "bob" cannot get resource "pods" in API group "" in the namespace "a""#
//! );
//! ```
//!
//! # Expected flow
//! The server calls [`Authorizer::observe`] forevery object of the resources that
//! [`Authorizer::observes`] selects: for existing objects before it serves, then for each change in
//! store order. Decisions read an index of these objects and never the store, so their cost depends
//! on the user's bindings and not on all bindings.
//!
//! # Guarantees
//! - Members of `system:masters` may do everything, whatever the roles and bindings are.
//! - A user cannot grant a permission that they lack, unless a rule allows `escalate` or `bind`.

mod bootstrap;
mod grant;
mod node;
mod rbac;
mod review;
mod rule;

pub(crate) use bootstrap::{for_pod_groups, for_resource_metrics, objects as initial_objects};
pub(crate) use node::{node_of, refers_to};
pub use rule::Rule;

use crate::{
    Identity,
    request::Info,
    status::{Result, Status, go_quote},
    tree::Tree,
};
use std::sync::{LazyLock, PoisonError, RwLock, RwLockReadGuard};

const RBAC: &str = "rbac.authorization.k8s.io";

/// An authorizer over an index of the live roles, bindings and pods. See the [module
/// documentation](self).
#[derive(Debug, Default)]
pub struct Authorizer {
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    rbac: rbac::Rbac,
    nodes: node::NodeGraph,
}

/// An authorization decision and its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request is allowed.
    pub allowed: bool,
    /// The binding that allows the request, or the cause of the denial. Often empty.
    pub reason: String,
}

/// The permissions of every kubelet, besides those that depend on its pods.
static NODE_RULES: LazyLock<Vec<Rule>> = LazyLock::new(|| bootstrap::rules_of("system:node"));

impl Authorizer {
    /// Returns whether decisions depend on objects of this resource.
    pub fn observes(group: &str, resource: &str) -> bool {
        matches!(
            (group, resource),
            (
                RBAC,
                "roles" | "clusterroles" | "rolebindings" | "clusterrolebindings"
            ) | ("", "pods" | "persistentvolumes")
                | ("storage.k8s.io", "volumeattachments")
                | ("resource.k8s.io", "resourceslices")
        )
    }

    /// Updates the index with the new state of an object, or `None` if it was deleted. Resources
    /// that [`observes`](Self::observes) does not select are ignored.
    pub fn observe(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
        new: Option<&Tree>,
    ) {
        if !Self::observes(group, resource) {
            return;
        }
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        match resource {
            "roles" | "clusterroles" => state.rbac.set_role(namespace, name, new),
            "rolebindings" | "clusterrolebindings" => state.rbac.set_binding(namespace, name, new),
            _ => state.nodes.set(resource, namespace, name, new),
        }
    }

    /// Decides whether the user may make the request, and returns the reason too.
    pub fn decide(&self, who: &Identity, what: &Info) -> Decision {
        if who.is_in("system:masters") {
            return Decision {
                allowed: true,
                reason: String::new(),
            };
        }
        let state = self.state();
        let mut reasons = Vec::new();
        if let Some(node) = node::node_of(who) {
            let decision = state.nodes.decide(node, what).unwrap_or_else(|| {
                let allowed = NODE_RULES.iter().any(|rule| rule.allows(what));
                if allowed { Ok(()) } else { Err(String::new()) }
            });
            match decision {
                Ok(()) => {
                    return Decision {
                        allowed: true,
                        reason: String::new(),
                    };
                }
                Err(reason) => reasons.push(reason),
            }
        }
        match state.rbac.decide(who, what) {
            Ok(reason) => Decision {
                allowed: true,
                reason,
            },
            Err(reason) => {
                reasons.push(reason);
                reasons.retain(|r| !r.is_empty());
                Decision {
                    allowed: false,
                    reason: reasons.join("\n"),
                }
            }
        }
    }

    /// Checks that the user may make the request.
    ///
    /// # Errors
    /// 403, with Kubernetes' message.
    pub fn check(&self, who: &Identity, what: &Info) -> Result<()> {
        let decision = self.decide(who, what);
        match decision.allowed {
            true => Ok(()),
            false => Err(forbidden(who, what, &decision.reason)),
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn forbidden(who: &Identity, what: &Info, reason: &str) -> Status {
    let (user, verb) = (go_quote(&who.name), &what.verb);
    let action = if what.is_resource {
        let resource = match what.subresource.as_str() {
            "" => what.resource.clone(),
            sub => format!("{}/{sub}", what.resource),
        };
        let place = match what.namespace.as_str() {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace {}", go_quote(namespace)),
        };
        let (resource, group) = (go_quote(&resource), go_quote(&what.group));
        format!("User {user} cannot {verb} resource {resource} in API group {group} {place}")
    } else {
        format!("User {user} cannot {verb} path {}", go_quote(&what.path))
    };
    // Escaped, so that a browser cannot interpret the message as HTML.
    let mut text = action
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;");
    if !reason.is_empty() {
        text = format!("{text}: {reason}");
    }
    Status::forbidden(&what.group, &what.resource, &what.name, text)
}

#[cfg(test)]
mod tests;
