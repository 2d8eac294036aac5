//! The least RBAC roles that allow what an actor has done.

use crate::{Result, TestCluster, needed_rights::Right, report::failure};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The rights that a process has needed, from [`TestCluster::least_role`].
///
/// `Display` prints a manifest: a ClusterRole for the requests outside a namespace, and a Role for
/// each namespace with further needs. All have the name of the process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "print it, or apply its text"]
pub struct LeastRole {
    name: String,
    rights: BTreeSet<Right>,
    /// The namespace and name of each service account to bind.
    accounts: BTreeSet<(String, String)>,
}

impl TestCluster {
    /// Returns the least role that allows all requests so far of `actor`, which is a process or an
    /// actor of [`client_as`](Self::client_as). Run it as an administrator to learn all its needs.
    ///
    /// # Guarantees
    /// The role also has the rights that the server checks besides a request's own verb: `create`
    /// for an apply that creates, those of `OwnerReferencesPermissionEnforcement`, those that the
    /// actor grants in a role, `bind`, and `approve` or `sign` for a certificate's signer. A watch
    /// comes with `list`, on which informers fall back.
    ///
    /// # Caveats
    /// It allows only what this run did. Let the scenario create, change and delete objects, and
    /// leave to the operator what it does in production, such as installing its definition.
    ///
    /// # Errors
    /// Fails if `actor` has sent no request.
    pub fn least_role(&self, actor: &str) -> Result<LeastRole> {
        let mut rights = self.faults().traffic().needed_rights.by_actor();
        let Some(rights) = rights.remove(actor) else {
            let others = rights.keys();
            let message = format!("{actor:?} has sent no request; those who have are {others:?}");
            return Err(failure(message));
        };
        Ok(LeastRole {
            name: actor.replace(['/', '%'], "-"),
            rights,
            accounts: BTreeSet::new(),
        })
    }
}

impl LeastRole {
    /// Adds bindings for a service account to the manifest.
    pub fn bound_to(mut self, namespace: &str, account: &str) -> Self {
        self.accounts.insert((namespace.into(), account.into()));
        self
    }

    /// Grants in all namespaces what was needed in `namespace`. Use it for the namespace of the
    /// test's objects if the operator serves the whole cluster.
    pub fn widened_from(mut self, namespace: &str) -> Self {
        let widen = |mut right: Right| {
            if right.namespace == namespace {
                right.namespace.clear();
            }
            right
        };
        self.rights = self.rights.into_iter().map(widen).collect();
        self
    }

    /// Adds the rights of another run or replica.
    pub fn merged(mut self, other: Self) -> Self {
        self.rights.extend(other.rights);
        self.accounts.extend(other.accounts);
        self
    }

    /// Returns whether another right grants the same in all namespaces, or for all names.
    fn is_redundant(&self, right: &Right) -> bool {
        let wider = [("", ""), ("", &*right.name), (&*right.namespace, "")];
        wider.into_iter().any(|(namespace, name)| {
            let other = right.clone().within(namespace).named(name);
            other != *right && self.rights.contains(&other)
        })
    }

    fn write_head(&self, f: &mut fmt::Formatter<'_>, kind: &str, namespace: &str) -> fmt::Result {
        writeln!(f, "---\napiVersion: rbac.authorization.k8s.io/v1")?;
        writeln!(f, "kind: {kind}\nmetadata:\n  name: {}", json!(self.name))?;
        if !namespace.is_empty() {
            writeln!(f, "  namespace: {}", json!(namespace))?;
        }
        Ok(())
    }

    fn write_binding(
        &self,
        f: &mut fmt::Formatter<'_>,
        kind: &str,
        namespace: &str,
    ) -> fmt::Result {
        self.write_head(f, &format!("{kind}Binding"), namespace)?;
        writeln!(f, "roleRef:\n  apiGroup: rbac.authorization.k8s.io")?;
        writeln!(f, "  kind: {kind}\n  name: {}\nsubjects:", json!(self.name))?;
        for (namespace, name) in &self.accounts {
            let account = format!("namespace: {}, name: {}", json!(namespace), json!(name));
            writeln!(f, "- {{ kind: ServiceAccount, {account} }}")?;
        }
        Ok(())
    }
}

impl fmt::Display for LeastRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut roles = BTreeMap::<&str, BTreeMap<String, Vec<&str>>>::new();
        for right in self.rights.iter().filter(|r| !self.is_redundant(r)) {
            let rules = roles.entry(&right.namespace).or_default();
            rules.entry(target_of(right)).or_default().push(&right.verb);
        }

        for (namespace, rules) in roles {
            let kind = match namespace {
                "" => "ClusterRole",
                _ => "Role",
            };
            self.write_head(f, kind, namespace)?;
            writeln!(f, "rules:")?;
            for (target, verbs) in rules {
                writeln!(f, "- {{ {target}, verbs: {verbs:?} }}")?;
            }
            if !self.accounts.is_empty() {
                self.write_binding(f, kind, namespace)?;
            }
        }
        Ok(())
    }
}

/// Returns the fields of a rule, other than its verbs, as YAML.
fn target_of(right: &Right) -> String {
    let resources = json!([right.resource]);
    let Some(group) = &right.group else {
        return format!("nonResourceURLs: {resources}");
    };
    let target = format!("apiGroups: {}, resources: {resources}", json!([group]));
    match &*right.name {
        "" => target,
        name => format!("{target}, resourceNames: {}", json!([name])),
    }
}
