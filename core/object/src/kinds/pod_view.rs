//! A pod in a tree, as the rules of [`luthier_apimachinery::pod`] read it.

use crate::tree::{NodeId, Tree};
use luthier_apimachinery::{
    pod::{Container, Held, Requirements, Role, View},
    quantity::{self, Quantity},
};
use std::borrow::Cow;

type List = Option<NodeId>;

/// A pod, or a pod's spec, in a tree.
#[doc(hidden)]
#[derive(Debug)]
pub struct PodView<'a> {
    tree: &'a Tree,
    spec: Option<NodeId>,
    status: Option<NodeId>,
}

impl<'a> PodView<'a> {
    /// Views a whole pod.
    pub fn of(pod: &'a Tree) -> Self {
        Self {
            tree: pod,
            spec: pod.path(&["spec"]),
            status: pod.path(&["status"]),
        }
    }

    /// Views a spec alone, such as that of a template.
    pub fn of_spec(tree: &'a Tree, spec: Option<NodeId>) -> Self {
        Self {
            tree,
            spec,
            status: None,
        }
    }

    fn get(&self, parent: Option<NodeId>, field: &str) -> Option<NodeId> {
        self.tree.get(parent?, field)
    }

    fn items(&self, parent: Option<NodeId>, field: &str) -> impl Iterator<Item = NodeId> {
        self.get(parent, field)
            .into_iter()
            .flat_map(|list| self.tree.items(list))
    }

    fn requirements(&self, resources: Option<NodeId>) -> Requirements<List> {
        Requirements {
            requests: self.get(resources, "requests"),
            limits: self.get(resources, "limits"),
        }
    }

    fn container(&self, at: NodeId, role: Role) -> Container<'a, List> {
        Container {
            name: self.tree.text(at, &["name"]),
            role,
            declared: self.requirements(self.tree.get(at, "resources")),
        }
    }

    fn held(&self, status: NodeId) -> Option<Held<List>> {
        let resources = self.tree.get(status, "resources")?;
        Some(Held {
            actual: self.requirements(Some(resources)),
            allocated: self.tree.get(status, "allocatedResources"),
        })
    }
}

impl<'a> View<'a> for PodView<'a> {
    type List = List;

    fn amounts(&self, list: List) -> impl Iterator<Item = (&'a str, Quantity)> {
        let tree = self.tree;
        list.into_iter()
            .flat_map(move |list| tree.fields(list))
            .filter_map(move |(name, at)| Some((name, quantity::parse(&tree.str(at)?)?)))
    }

    fn containers(&self) -> impl Iterator<Item = Container<'a, List>> {
        let regular = self
            .items(self.spec, "containers")
            .map(|at| self.container(at, Role::Regular));
        let init = self
            .items(self.spec, "initContainers")
            .map(|at| self.container(at, init_role(self.tree, at)));
        regular.chain(init)
    }

    fn pod_level(&self) -> Option<Requirements<List>> {
        let resources = self.get(self.spec, "resources")?;
        Some(self.requirements(Some(resources)))
    }

    fn overhead(&self) -> List {
        self.get(self.spec, "overhead")
    }

    fn held_by_containers(&self) -> impl Iterator<Item = (Cow<'a, str>, Held<List>)> {
        self.items(self.status, "containerStatuses")
            .chain(self.items(self.status, "initContainerStatuses"))
            .filter_map(|at| Some((self.tree.text(at, &["name"]), self.held(at)?)))
    }

    fn held_by_pod(&self) -> Option<Held<List>> {
        self.held(self.status?)
    }

    fn condition_reason(&self, condition: &str) -> Option<Cow<'a, str>> {
        self.items(self.status, "conditions")
            .find(|at| self.tree.text(*at, &["type"]) == condition)
            .map(|at| self.tree.text(at, &["reason"]))
    }
}

/// Returns whether an init container is a sidecar.
#[doc(hidden)]
pub fn is_sidecar(tree: &Tree, init_container: NodeId) -> bool {
    init_role(tree, init_container) == Role::Sidecar
}

fn init_role(tree: &Tree, init_container: NodeId) -> Role {
    Role::of_init_container(&tree.text(init_container, &["restartPolicy"]))
}
