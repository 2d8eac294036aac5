//! RBAC roles and bindings, indexed by subject.
//!
//! Source: `plugin/pkg/auth/authorizer/rbac/rbac.go`.

use super::rule::Rule;
use crate::request::{Identity, Info};
use luthier_object::{
    status::{aggregate, go_quote},
    tree::{NodeId, Tree},
};
use std::{collections::BTreeMap, sync::Arc};

/// Namespace and name; the namespace of cluster roles and their bindings is empty.
type Key = (String, String);
/// Bindings by subject, namespace and name.
type Index = BTreeMap<String, BTreeMap<String, BTreeMap<String, Arc<Binding>>>>;

#[derive(Debug, Default)]
pub(super) struct Rbac {
    roles: BTreeMap<Key, Arc<[Rule]>>,
    bindings: BTreeMap<Key, Arc<Binding>>,
    for_user: Index,
    for_group: Index,
}

#[derive(Debug)]
struct Binding {
    key: Key,
    /// Key of the role; without a namespace a ClusterRole.
    role: Key,
    subjects: Vec<Subject>,
}

#[derive(Debug)]
struct Subject {
    kind: String,
    namespace: String,
    name: String,
}

impl Subject {
    fn read(tree: &Tree, at: NodeId, binding_namespace: &str) -> Self {
        let text = |name| tree.field_str(at, name).unwrap_or_default().into_owned();
        let mut subject = Self {
            kind: text("kind"),
            namespace: text("namespace"),
            name: text("name"),
        };
        if subject.namespace.is_empty() {
            binding_namespace.clone_into(&mut subject.namespace);
        }
        subject
    }

    /// Returns the user name that the subject matches.
    fn user(&self) -> Option<String> {
        match self.kind.as_str() {
            "User" => Some(self.name.clone()),
            "ServiceAccount" if !self.namespace.is_empty() => Some(format!(
                "system:serviceaccount:{}:{}",
                self.namespace, self.name
            )),
            _ => None,
        }
    }

    fn is(&self, who: &Identity) -> bool {
        match self.kind.as_str() {
            "Group" => who.is_in(&self.name),
            _ => self.user().is_some_and(|user| user == who.name),
        }
    }
}

impl Rbac {
    pub(super) fn set_role(&mut self, namespace: &str, name: &str, role: Option<&Tree>) {
        let key = (namespace.to_owned(), name.to_owned());
        match role {
            Some(tree) => self.roles.insert(key, Rule::all(tree).into()),
            None => self.roles.remove(&key),
        };
    }

    pub(super) fn set_binding(&mut self, namespace: &str, name: &str, binding: Option<&Tree>) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(old) = self.bindings.remove(&key) {
            for subject in &old.subjects {
                let (index, subject) = self.index(subject);
                let namespaces = index.entry(subject.clone()).or_default();
                let names = namespaces.entry(namespace.to_owned()).or_default();
                names.remove(name);
                if names.is_empty() {
                    namespaces.remove(namespace);
                }
                if namespaces.is_empty() {
                    index.remove(&subject);
                }
            }
        }
        let Some(tree) = binding else { return };
        let root = tree.root();
        let reference = |field| {
            let role = tree.get(root, "roleRef")?;
            Some(tree.field_str(role, field)?.into_owned())
        };
        let of_namespace = reference("kind").as_deref() == Some("Role");
        let role_namespace = if of_namespace { namespace } else { "" };
        let subjects = tree.get(root, "subjects");
        let binding = Arc::new(Binding {
            key: key.clone(),
            role: (
                role_namespace.to_owned(),
                reference("name").unwrap_or_default(),
            ),
            subjects: subjects
                .into_iter()
                .flat_map(|s| tree.items(s))
                .map(|s| Subject::read(tree, s, namespace))
                .collect(),
        });
        for subject in &binding.subjects {
            let (index, subject) = self.index(subject);
            let names = index
                .entry(subject)
                .or_default()
                .entry(namespace.to_owned());
            names.or_default().insert(name.to_owned(), binding.clone());
        }
        self.bindings.insert(key, binding);
    }

    fn index(&mut self, subject: &Subject) -> (&mut Index, String) {
        match subject.user() {
            Some(user) => (&mut self.for_user, user),
            None => (&mut self.for_group, subject.name.clone()),
        }
    }

    /// Returns the bindings of `who` in a namespace and for the whole cluster, some more than once.
    fn matching<'a>(
        &'a self,
        who: &'a Identity,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a Binding> {
        let of_groups = who
            .groups
            .iter()
            .filter_map(|group| self.for_group.get(group));
        let subjects = self.for_user.get(&who.name).into_iter().chain(of_groups);
        let scopes = subjects.flat_map(move |all| {
            [
                all.get(""),
                all.get(namespace).filter(|_| !namespace.is_empty()),
            ]
        });
        scopes.flatten().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    /// Returns the same bindings in a fixed order, each once.
    fn bindings_of<'a>(
        &'a self,
        who: &'a Identity,
        namespace: &'a str,
    ) -> BTreeMap<&'a Key, &'a Binding> {
        self.matching(who, namespace)
            .map(|binding| (&binding.key, binding))
            .collect()
    }

    /// Returns whether a rule allows the request, without allocating.
    pub(super) fn allows(&self, who: &Identity, what: &Info) -> bool {
        let mut roles = self
            .matching(who, &what.namespace)
            .filter_map(|binding| self.roles.get(&binding.role));
        roles.any(|rules| rules.iter().any(|rule| rule.allows(what)))
    }

    /// Returns the reason for allowing the request, or as an error the reason (usually empty) for
    /// having no opinion.
    pub(super) fn decide(&self, who: &Identity, what: &Info) -> Result<String, String> {
        let mut missing = Vec::new();
        for (key, binding) in self.bindings_of(who, &what.namespace) {
            match self.roles.get(&binding.role) {
                None => missing.push(no_role(&binding.role)),
                Some(rules) if rules.iter().any(|r| r.allows(what)) => {
                    return Ok(self.describe(who, key, binding));
                }
                Some(_) => {}
            }
        }
        if missing.is_empty() {
            Err(String::new())
        } else {
            Err(format!("RBAC: {}", aggregate(missing)))
        }
    }

    /// Returns all rules that apply to `who` in a namespace, and errors for the roles that are
    /// missing.
    pub(super) fn rules_of(&self, who: &Identity, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for binding in self.bindings_of(who, namespace).into_values() {
            match self.roles.get(&binding.role) {
                Some(rules) => found.extend(rules.iter().cloned()),
                None => missing.push(no_role(&binding.role)),
            }
        }
        (found, missing)
    }

    /// Returns the rules of a role; the namespace is empty for a ClusterRole.
    pub(super) fn role(&self, namespace: &str, name: &str) -> Option<Arc<[Rule]>> {
        let key = (namespace.to_owned(), name.to_owned());
        self.roles.get(&key).cloned()
    }

    fn describe(&self, who: &Identity, key: &Key, binding: &Binding) -> String {
        let kind = |namespace: &str, of_cluster: &'static str, of_namespace: &'static str| {
            if namespace.is_empty() {
                of_cluster
            } else {
                of_namespace
            }
        };
        let full = |(namespace, name): &Key| match namespace.as_str() {
            "" => go_quote(name),
            _ => go_quote(&format!("{name}/{namespace}")),
        };
        let subject = binding.subjects.iter().find(|s| s.is(who));
        let subject = subject.map_or_else(String::new, |s| match s.kind.as_str() {
            "ServiceAccount" => {
                let name = full(&(s.namespace.clone(), s.name.clone()));
                format!("{} {name}", s.kind)
            }
            _ => format!("{} {}", s.kind, go_quote(&s.name)),
        });
        format!(
            "RBAC: allowed by {} {} of {} {} to {subject}",
            kind(&key.0, "ClusterRoleBinding", "RoleBinding"),
            full(key),
            kind(&binding.role.0, "ClusterRole", "Role"),
            go_quote(&binding.role.1),
        )
    }
}

fn no_role((namespace, name): &Key) -> String {
    let kind = if namespace.is_empty() {
        "clusterrole"
    } else {
        "role"
    };
    format!(
        "{kind}.rbac.authorization.k8s.io {} not found",
        go_quote(name)
    )
}
