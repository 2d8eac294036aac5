//! Authorization: Kubernetes RBAC over the live objects, and the Node authorizer.
//!
//! The chain is: `system:masters`, the embedder's authorizers, Node, RBAC, the webhook. Node and RBAC
//! read an index that follows the store, so their cost depends on the user's bindings and not on
//! all bindings.
//!
//! Sources: `plugin/pkg/auth/authorizer/rbac/rbac.go` and
//! `plugin/pkg/auth/authorizer/node/node_authorizer.go`.
//!
//! # Guarantees
//! - Members of `system:masters` may do everything, whatever the roles and bindings are.
//! - A component of the control plane may do what its roles allow, whatever the embedder's
//!   authorizers decide.
//! - A user cannot grant a permission that they lack, unless a rule allows `escalate` or `bind`.

mod bootstrap;
pub(crate) mod grant;
mod node;
mod rbac;
mod reconcile;
mod references;
pub(crate) mod review;
mod rule;
mod selectors;
mod webhook;

pub(crate) use bootstrap::initial_objects;
pub(crate) use node::node_of;
pub(crate) use reconcile::reconcile;
pub(crate) use references::refers_to;
pub use rule::Rule;
pub(crate) use rule::path_covers;
pub(crate) use webhook::{AccessWebhook, Reviewer};

use crate::{
    extend::{self, Attributes, Context, Extensions, Resource},
    plugins::delegation::Host,
    request::{Identity, Info},
    storage::{Object, Observer},
};
use luthier_macros::async_impl;
use luthier_object::{kinds::Table, status::Result, tree::Tree};
use std::sync::{Arc, LazyLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

const MASTERS: &str = "system:masters";
/// The length of the chain without a webhook or an embedder's authorizer.
const BUILTIN_AUTHORIZERS: usize = 2;
const RBAC: &str = "rbac.authorization.k8s.io";

/// Adds the authorizers, with `first` before Node and RBAC, and serves the access reviews. A `host`
/// takes the place of Node and RBAC: its users must get nothing from this server's default roles.
pub(crate) fn install(
    extensions: &mut Extensions,
    authorizer: &Authorizer,
    first: Vec<Arc<dyn extend::Authorizer>>,
    host: Option<&Host>,
) {
    let served = extensions.catalog.kinds();
    let is_served = |plural| served.versions(RBAC, plural).next().is_some();
    let roles = if is_served("clusterroles") && is_served("clusterrolebindings") {
        authorizer.clone()
    } else {
        Authorizer::with_default_roles(&served)
    };
    extensions.add_authorizer(Arc::new(move |attributes: &Attributes<'_>| {
        allow_control_plane(&roles, attributes)
    }));

    first
        .into_iter()
        .for_each(|other| extensions.add_authorizer(other));
    match host {
        Some(host) => extensions.add_authorizer(Arc::new(host.authorizer())),
        None => extensions.add_authorizer(Arc::new(authorizer.clone())),
    }
    extensions.add_observer(Arc::new(authorizer.clone()));
    for plural in [
        "subjectaccessreviews",
        "selfsubjectaccessreviews",
        "localsubjectaccessreviews",
    ] {
        extensions.add_builtin(review::GROUP, plural, &|kind| {
            Resource::computed(kind.clone(), review::AccessReviews(kind))
        });
    }
    extensions.add_builtin(review::GROUP, "selfsubjectrulesreviews", &|kind| {
        Resource::computed(kind, review::RulesReviews(authorizer.clone()))
    });
}

/// Allows everything to `system:masters`, and to a component what `roles` allows it.
fn allow_control_plane(roles: &Authorizer, attributes: &Attributes<'_>) -> extend::Decision {
    if attributes.user.is_in(MASTERS) {
        return extend::Decision::Allow(String::new());
    }
    if attributes.user.is_component
        && let allowed @ extend::Decision::Allow(_) = roles.evaluate(attributes)
    {
        return allowed;
    }
    extend::Decision::ABSTAIN
}

/// The Node and RBAC authorizers, over an index of the live roles, bindings and pods. Clones share
/// the index.
#[derive(Clone, Debug, Default)]
pub struct Authorizer {
    state: Arc<RwLock<State>>,
    /// Whether kubelets have only what RBAC gives them.
    ignores_nodes: bool,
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
    pub(crate) fn new(ignores_nodes: bool) -> Self {
        Self {
            ignores_nodes,
            ..Self::default()
        }
    }

    /// Returns the node for which the Node authorizer decides the requests of `user`.
    fn node_of<'a>(&self, user: &'a Identity) -> Option<&'a str> {
        node_of(user).filter(|_| !self.ignores_nodes)
    }

    /// Returns an authorizer that knows the default roles and bindings.
    fn with_default_roles(served: &Table) -> Self {
        let authorizer = Self::default();
        for initial in initial_objects(served) {
            let tree = Tree::from_serialize(&initial.object).expect("a default role is valid JSON");
            let name = tree.text(tree.root(), &["metadata", "name"]);
            authorizer.observe(
                RBAC,
                initial.resource,
                &initial.namespace,
                &name,
                Some(&tree),
            );
        }
        authorizer
    }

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
        let mut state = self.state_mut();
        match resource {
            "roles" | "clusterroles" => state.rbac.set_role(namespace, name, new),
            "rolebindings" | "clusterrolebindings" => state.rbac.set_binding(namespace, name, new),
            _ => state.nodes.set(resource, namespace, name, new),
        }
    }

    /// Decides whether the user may make the request, and returns the reason too.
    pub fn decide(&self, who: &Identity, what: &Info) -> Decision {
        let decision = if who.is_in(MASTERS) {
            extend::Decision::Allow(String::new())
        } else {
            self.evaluate(&Attributes::new(who, what))
        };
        Decision {
            allowed: decision.is_allowed(),
            reason: decision.reason().to_owned(),
        }
    }

    /// Checks that the user may make the request.
    ///
    /// # Errors
    /// 403, with Kubernetes' message.
    pub fn check(&self, who: &Identity, what: &Info) -> Result<()> {
        let decision = self.decide(who, what);
        if decision.allowed {
            Ok(())
        } else {
            Err(Attributes::new(who, what).forbidden(&decision.reason))
        }
    }

    fn evaluate(&self, attributes: &Attributes<'_>) -> extend::Decision {
        let user = attributes.user;
        let info = attributes.info;
        let state = self.state();
        let mut reasons = Vec::new();
        let is_allowed_as_node =
            self.node_of(user)
                .is_some_and(|node| match state.nodes.decide(node, info) {
                    Some(decided) => decided.map_err(|reason| reasons.push(reason)).is_ok(),
                    None => NODE_RULES.iter().any(|rule| rule.allows(info)),
                });
        if is_allowed_as_node || !attributes.wants_reason && state.rbac.allows(user, info) {
            return extend::Decision::Allow(String::new());
        }
        match state.rbac.decide(user, info) {
            Ok(reason) => extend::Decision::Allow(reason),
            Err(reason) => {
                reasons.push(reason);
                reasons.retain(|reason| !reason.is_empty());
                extend::Decision::NoOpinion(reasons.join("\n"))
            }
        }
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_impl]
impl extend::Authorizer for Authorizer {
    fn try_now(&self, attributes: &Attributes<'_>) -> Option<extend::Decision> {
        Some(self.evaluate(attributes))
    }

    async fn authorize(&self, _: &Context, attributes: &Attributes<'_>) -> extend::Decision {
        self.evaluate(attributes)
    }
}

impl Observer for Authorizer {
    fn observes(&self, resource: &str) -> bool {
        resource
            .split_once('/')
            .is_some_and(|(group, plural)| Self::observes(group, plural))
    }

    fn observe(
        &self,
        resource: &str,
        key: &str,
        old: Option<&Arc<Object>>,
        new: Option<&Arc<Object>>,
    ) {
        if resource == "/pods" {
            return self.state_mut().nodes.set_pod(old, new);
        }
        let (group, plural) = resource.split_once('/').unwrap_or_default();
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        Self::observe(
            self,
            group,
            plural,
            namespace,
            name,
            new.map(|new| new.tree()).as_ref(),
        );
    }
}

#[cfg(test)]
mod tests;
