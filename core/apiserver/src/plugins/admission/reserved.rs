//! Annotations and objects that have an effect in Luthier and none in Kubernetes.
//!
//! Roles are written for Kubernetes, where the right to patch Nodes reaches no volume and the right
//! to write ConfigMaps reaches no etcd member. So each of these also needs a right that matches its
//! effect. `docs/reference/annotations.md` lists them.

use super::{forbidden, is_own};
use crate::{
    extend::{Admission, Context, Review},
    plugins::authorization::node_of,
    request::{Info, Operation, Write},
};
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};
use std::{collections::BTreeMap, fmt};

/// A cluster-wide permission.
pub(super) struct Right {
    verb: &'static str,
    group: &'static str,
    resource: &'static str,
    subresource: &'static str,
}

/// An annotation that only the holders of a right, and a node on its own Node, may set or change.
/// Removing one causes nothing, and stays possible for clients that replace whole objects.
struct Annotation {
    /// The group and the resource of the objects.
    on: (&'static str, &'static str),
    /// The key, or a prefix that ends in `/`.
    key: &'static str,
    right: Right,
}

static ANNOTATIONS: [Annotation; 3] = [
    // A task's outcome becomes the path of a volume.
    Annotation {
        on: ("", "nodes"),
        key: "local-path.luthier.dev/",
        right: Right::new("create", "", "persistentvolumes"),
    },
    // Any other value keeps the node's agent from starting.
    Annotation {
        on: ("", "nodes"),
        key: "luthier/agent",
        right: Right::new("create", "", "nodes"),
    },
    // A request that has it from the start would let two machines join under one name.
    Annotation {
        on: ("certificates.k8s.io", "certificatesigningrequests"),
        key: "luthier.dev/node-registered",
        right: Right {
            subresource: "approval",
            ..Right::new(
                "update",
                "certificates.k8s.io",
                "certificatesigningrequests",
            )
        },
    },
];

/// The right to change the lists of the cluster's servers. The resource exists only in RBAC rules.
pub(super) static UPDATE_SERVERS: Right = Right::new("update", "luthier.dev", "servers");
/// The right to admit a machine to the cluster.
pub(super) static CREATE_NODES: Right = Right::new("create", "", "nodes");
/// The namespace and the name of the ConfigMap from which nodes learn whether to encrypt.
pub(super) const SETTINGS_MAP: (&str, &str) = ("kube-public", "luthier-settings");
const MEMBER_LABEL: &str = "luthier.dev/master";
/// The only member whose ID is not random, so that its ConfigMap could be prepared in advance.
const FIRST_MEMBER: &str = "master-1";

pub(super) struct ReservedMetadata;

#[async_impl]
impl Admission for ReservedMetadata {
    fn name(&self) -> &str {
        "ReservedMetadata"
    }

    fn mutates(&self) -> bool {
        false
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        let resource = resource_of(review);
        let is_concerned = ANNOTATIONS.iter().any(|reserved| reserved.on == resource)
            || is_system_config_map(review)
            || is_public_config_map(review)
            || is_default_slice(review);
        is_concerned && review.operation != Operation::Connect && !is_own(review)
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        for (action, right) in needed_rights(review, new) {
            if !cx.allows(&review.request.identity, &right.info()).await {
                let why = format!("{action} needs the right to {right}");
                return Err(forbidden(review, new, why));
            }
        }
        Ok(())
    }
}

/// Returns each reserved action of a write, with the right that it needs.
fn needed_rights(write: &Write<'_>, new: Option<&Tree>) -> Vec<(String, &'static Right)> {
    if changes_servers(write, new) {
        return vec![("changing the list of servers".into(), &UPDATE_SERVERS)];
    }
    let is_settings = |map: &Tree| is_named(map, SETTINGS_MAP.1);
    if is_public_config_map(write) && write.old.or(new).is_some_and(is_settings) {
        return vec![("changing the cluster's settings".into(), &UPDATE_SERVERS)];
    }
    let Some(new) = new else { return vec![] };

    let resource = resource_of(write);
    let node = node_of(&write.request.identity);
    if resource == ("", "nodes") && node.is_some_and(|node| is_named(new, node)) {
        return vec![];
    }

    let of_resource = ANNOTATIONS
        .iter()
        .filter(|reserved| reserved.on == resource);
    of_resource
        .filter_map(|reserved| {
            let key = reserved.written_key(write.old, new)?;
            Some((format!("setting the annotation {key}"), &reserved.right))
        })
        .collect()
}

/// Returns whether the write is to the ConfigMap of a Raft member, or to the EndpointSlice whose
/// addresses and ports the nodes' firewalls admit. Any change of a member counts, because an owner
/// reference is enough to have it deleted.
fn changes_servers(write: &Write<'_>, new: Option<&Tree>) -> bool {
    if is_default_slice(write) {
        return new.is_some_and(lists_servers);
    }
    is_system_config_map(write) && (write.old.is_some_and(is_member) || new.is_some_and(is_member))
}

/// Servers on a further port are in a slice `kubernetes-PORT`.
fn lists_servers(slice: &Tree) -> bool {
    let name = slice.text(slice.root(), &["metadata", "name"]);
    let port = name.strip_prefix("kubernetes-");
    name == "kubernetes" || port.is_some_and(|port| port.parse::<u16>().is_ok())
}

fn is_member(map: &Tree) -> bool {
    map.path(&["metadata", "labels", MEMBER_LABEL]).is_some() || is_named(map, FIRST_MEMBER)
}

fn is_named(object: &Tree, name: &str) -> bool {
    object.text(object.root(), &["metadata", "name"]) == name
}

fn is_system_config_map(write: &Write<'_>) -> bool {
    write.namespace == "kube-system" && resource_of(write) == ("", "configmaps")
}

fn is_public_config_map(write: &Write<'_>) -> bool {
    write.namespace == SETTINGS_MAP.0 && resource_of(write) == ("", "configmaps")
}

fn is_default_slice(write: &Write<'_>) -> bool {
    write.namespace == "default" && resource_of(write) == ("discovery.k8s.io", "endpointslices")
}

/// Returns the group and the resource. Subresources count, because `status` can change annotations.
fn resource_of<'a>(write: &Write<'a>) -> (&'a str, &'a str) {
    (&write.kind.group, &write.kind.plural)
}

impl Annotation {
    /// Returns a key of this annotation that `new` adds or gives another value.
    fn written_key<'a>(&self, old: Option<&Tree>, new: &'a Tree) -> Option<&'a str> {
        let before = old.map(|old| self.values(old)).unwrap_or_default();
        let mut after = self.values(new).into_iter();
        after.find_map(|(key, value)| (before.get(key) != Some(&value)).then_some(key))
    }

    fn values<'a>(&self, object: &'a Tree) -> BTreeMap<&'a str, String> {
        let is_prefix = self.key.ends_with('/');
        let annotations = object.path(&["metadata", "annotations"]).into_iter();
        annotations
            .flat_map(|at| object.fields(at))
            .filter(|(key, _)| *key == self.key || is_prefix && key.starts_with(self.key))
            .map(|(key, at)| (key, object.text(at, &[]).into_owned()))
            .collect()
    }
}

impl Right {
    const fn new(verb: &'static str, group: &'static str, resource: &'static str) -> Self {
        Self {
            verb,
            group,
            resource,
            subresource: "",
        }
    }

    pub(super) fn info(&self) -> Info {
        Info {
            verb: self.verb.into(),
            is_resource: true,
            group: self.group.into(),
            version: "*".into(),
            resource: self.resource.into(),
            subresource: self.subresource.into(),
            ..Info::default()
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.verb, self.resource)?;
        if !self.subresource.is_empty() {
            write!(f, "/{}", self.subresource)?;
        }
        write!(f, " in API group {:?}", self.group)
    }
}
