//! The rules and selectors by which a webhook, a policy or a binding selects writes.
//!
//! Sources: `k8s.io/apiserver/pkg/admission/plugin/webhook/predicates` and
//! `k8s.io/apiserver/pkg/admission/plugin/policy/matching`.

use super::subject::{is_namespace, namespace_of, operation_name};
use crate::{
    extend::{Context, Review},
    plugins::{
        access::{lookup, strings},
        admission::items,
    },
    request::{Operation, Selector},
};
use luthier_object::{
    kinds::Kind,
    status::{Result, Status},
    tree::{NodeId, Tree},
};
use std::sync::Arc;

/// The groups that serve the same Events.
const EVENT_GROUPS: [&str; 2] = ["", "events.k8s.io"];

#[derive(Default)]
pub(super) struct Criteria {
    /// `None` selects every resource.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Whether a rule also selects the other versions of its resources.
    is_equivalent: bool,
    namespaces: Selector,
    objects: Selector,
}

struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    scope: String,
}

impl Criteria {
    pub(super) fn of_webhook(tree: &Tree, at: NodeId) -> Self {
        Self {
            rules: Some(Rule::all(tree, at, "rules")),
            ..Self::of_resources(tree, Some(at))
        }
    }

    /// Reads `matchConstraints` or `matchResources`.
    pub(super) fn of_resources(tree: &Tree, at: Option<NodeId>) -> Self {
        let Some(at) = at else { return Self::default() };
        let selector = |field| {
            tree.get(at, field)
                .map(|at| Selector::of_labels(tree, at))
                .unwrap_or_default()
        };
        Self {
            rules: Some(Rule::all(tree, at, "resourceRules")).filter(|rules| !rules.is_empty()),
            excluded: Rule::all(tree, at, "excludeResourceRules"),
            is_equivalent: tree.text(at, &["matchPolicy"]) != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// Returns the version of the resource under which the write is selected.
    pub(super) async fn select(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
    ) -> Result<Option<Arc<Kind>>> {
        let in_version = |own: &Arc<Kind>| {
            let kind = match &self.rules {
                Some(rules) => self.find(rules, own, cx, review),
                None => Some(own.clone()),
            };
            kind.filter(|_| self.find(&self.excluded, own, cx, review).is_none())
        };
        let kind = in_version(review.kind).or_else(|| in_version(&replaced_version(cx, review)?));
        let is_selected = kind.is_some()
            && self.selects_object(review, new)
            && self.selects_namespace(cx, review, new).await?;
        Ok(kind.filter(|_| is_selected))
    }

    fn find(
        &self,
        rules: &[Rule],
        own: &Arc<Kind>,
        cx: &Context,
        review: &Review<'_>,
    ) -> Option<Arc<Kind>> {
        let mut rules = rules.iter().filter(|rule| rule.selects_target(review));
        if rules.clone().any(|rule| rule.selects_version(own)) {
            return Some(own.clone());
        }
        if !self.is_equivalent {
            return None;
        }
        let own_group = [&*own.group];
        let is_event = own.plural == "events" && EVENT_GROUPS.contains(&own_group[0]);
        let groups = if is_event {
            &EVENT_GROUPS[..]
        } else {
            &own_group
        };
        rules.find_map(|rule| {
            let mut others = groups
                .iter()
                .flat_map(|group| cx.catalog.defined_versions(group, &own.plural));
            let found = others.find(|other| {
                rule.selects_version(&other.kind)
                    && (review.subresource.is_empty()
                        || other.subresource(review.subresource).is_some())
            });
            found.map(|other| other.kind.clone())
        })
    }

    fn selects_object(&self, review: &Review<'_>, new: Option<&Tree>) -> bool {
        self.objects.is_empty()
            || match review.operation {
                // Its options have no metadata.
                Operation::Connect => false,
                // A Scale has no labels.
                _ if review.projection.is_some() => self.objects.matches_labels(|_| None::<&str>),
                _ => new
                    .into_iter()
                    .chain(review.old)
                    .any(|object| selects(&self.objects, object)),
            }
    }

    async fn selects_namespace(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
    ) -> Result<bool> {
        if let Some(own) = new.filter(|_| is_namespace(review) && review.subresource.is_empty()) {
            return Ok(selects(&self.namespaces, own));
        }
        let name = namespace_of(review);
        if name.is_empty() || self.namespaces.is_empty() {
            return Ok(true);
        }
        let namespace = lookup(cx, "/namespaces", "", name)
            .await?
            .ok_or_else(|| Status::not_found("", "namespaces", name))?;
        Ok(self.namespaces.matches_labels(|key| namespace.label(key)))
    }
}

/// Returns the version in the request's path, if a failing converter has moved the write to another.
fn replaced_version(cx: &Context, review: &Review<'_>) -> Option<Arc<Kind>> {
    let version = review.request.original_version.as_deref()?;
    let resource = cx
        .catalog
        .get(&review.kind.group, version, &review.kind.plural)?;
    Some(resource.kind.clone())
}

fn selects(selector: &Selector, object: &Tree) -> bool {
    let labels = object.path(&["metadata", "labels"]);
    selector.matches_labels(|key| object.field_str(labels?, key))
}

impl Rule {
    fn all(tree: &Tree, at: NodeId, field: &str) -> Vec<Self> {
        let read = |at| Self {
            operations: strings(tree, at, "operations"),
            groups: strings(tree, at, "apiGroups"),
            versions: strings(tree, at, "apiVersions"),
            resources: strings(tree, at, "resources"),
            names: strings(tree, at, "resourceNames"),
            scope: tree.text(at, &["scope"]).into_owned(),
        };
        items(tree, at, &[field]).map(read).collect()
    }

    fn selects_target(&self, review: &Review<'_>) -> bool {
        let covers = |pattern: &String| {
            let (resource, part) = pattern.split_once('/').unwrap_or((pattern, ""));
            (resource == "*" || resource == review.kind.plural)
                && (part == "*" || part == review.subresource)
        };
        let other_scope = if review.namespace.is_empty() {
            "Namespaced"
        } else {
            "Cluster"
        };
        self.resources.iter().any(covers)
            && self.scope != other_scope
            && has(&self.operations, operation_name(review))
            && (self.names.is_empty() || self.names.iter().any(|name| name == review.name))
    }

    fn selects_version(&self, kind: &Kind) -> bool {
        has(&self.groups, &kind.group) && has(&self.versions, &kind.version)
    }
}

fn has(patterns: &[String], text: &str) -> bool {
    patterns
        .iter()
        .any(|pattern| pattern == "*" || pattern == text)
}
