//! Policies of both kinds, and the bindings and parameters with which they apply to a write.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/generic`.

use super::{
    Compiled, GROUP,
    expression::{Compiler, Conditions, Expression, Variables},
    is_hidden,
    matching::Criteria,
    subject::namespace_of,
};
use crate::{
    builtin::admissionregistration::Role,
    extend::{Context, Review},
    offload,
    plugins::{
        access::{lookup, strings},
        admission::{items, served},
    },
    request::Selector,
    storage::Object,
};
use luthier_object::{
    kinds::Kind,
    tree::{NodeId, Tree},
};
use std::sync::Arc;

/// The groups of the reviews, on which authentication and authorization depend.
const EXEMPT_GROUPS: [&str; 2] = ["authentication.k8s.io", "authorization.k8s.io"];

pub(super) struct Policy {
    pub(super) name: String,
    pub(super) fails_open: bool,
    pub(super) is_reinvoked: bool,
    criteria: Criteria,
    /// The `apiVersion` and `kind` of its parameters.
    parameter_kind: Option<[String; 2]>,
    pub(super) variables: Variables,
    pub(super) conditions: Conditions,
    pub(super) validations: Vec<Validation>,
    pub(super) annotations: Vec<(String, Expression)>,
    pub(super) mutations: Vec<Expression>,
}

pub(super) struct Validation {
    pub(super) expression: Expression,
    pub(super) message: String,
    pub(super) message_expression: Option<Expression>,
    pub(super) reason: String,
}

pub(super) struct Binding {
    pub(super) name: String,
    pub(super) actions: Vec<String>,
    policy: String,
    criteria: Criteria,
    parameters: Option<ParameterRef>,
}

struct ParameterRef {
    name: String,
    namespace: String,
    selector: Selector,
    is_required: bool,
}

/// One evaluation of a policy.
pub(super) struct Invocation {
    pub(super) policy: Arc<Policy>,
    pub(super) binding: Arc<Binding>,
    pub(super) resource: Arc<Kind>,
    pub(super) parameter: Option<Tree>,
}

/// The rejection of a write by a policy.
pub(super) struct Denial {
    pub(super) policy: String,
    pub(super) binding: Option<String>,
    pub(super) message: String,
    /// The reason of the Status; empty for the plugin's default.
    pub(super) reason: String,
}

impl Invocation {
    pub(super) fn denial(&self, message: String, reason: &str) -> Denial {
        Denial {
            policy: self.policy.name.clone(),
            binding: Some(self.binding.name.clone()),
            message,
            reason: reason.to_owned(),
        }
    }
}

pub(super) struct Policies {
    policies: Compiled<Policy>,
    bindings: Compiled<Binding>,
}

impl Policies {
    pub(super) fn new(policies: &str, bindings: &str) -> Self {
        Self {
            policies: Compiled::new(policies, Policy::read),
            bindings: Compiled::new(bindings, Binding::read),
        }
    }

    /// Policies and bindings are exempt, so that a broken one can always be removed.
    pub(super) fn apply_to(&self, cx: &Context, review: &Review<'_>) -> bool {
        let kind = review.kind;
        let is_exempt = || {
            EXEMPT_GROUPS.contains(&&*kind.group)
                || kind.group == GROUP && kind.plural.contains("admissionpolic")
        };
        !self.bindings.is_empty(cx) && !is_exempt() && !is_hidden(cx, review)
    }

    /// Returns the evaluations that a write needs, and the denials by policies that are misconfigured.
    pub(super) async fn select(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
    ) -> (Vec<Invocation>, Vec<Denial>) {
        let policies = self.policies.get(cx).await;
        let bindings = self.bindings.get(cx).await;
        let (mut invocations, mut denials) = (Vec::new(), Vec::new());
        for (_, binding) in bindings.values() {
            let Some((_, policy)) = policies.get(&*binding.policy) else {
                continue;
            };
            let (binding, message) = match policy.select(cx, review, new).await {
                Ok(None) => continue,
                Err(why) => (None, format!("failed to configure policy: {why}")),
                Ok(Some((resource, kind))) => match binding
                    .select(cx, review, new, kind.as_deref())
                    .await
                {
                    Ok(parameters) => {
                        invocations.extend(parameters.into_iter().map(|parameter| Invocation {
                            policy: policy.clone(),
                            binding: binding.clone(),
                            resource: resource.clone(),
                            parameter,
                        }));
                        continue;
                    }
                    Err(why) => (
                        Some(binding.name.clone()),
                        format!("failed to configure binding: {why}"),
                    ),
                },
            };
            if !policy.fails_open {
                denials.push(Denial {
                    policy: policy.name.clone(),
                    binding,
                    message,
                    reason: String::new(),
                });
            }
        }
        invocations.sort_by(|a, b| a.policy.name.cmp(&b.policy.name));
        (invocations, denials)
    }
}

impl Policy {
    fn read(_: &Context, object: &Object) -> Self {
        let tree = object.tree();
        let spec = tree.path(&["spec"]).unwrap_or(tree.root());
        let text = |at: NodeId, field: &str| tree.text(at, &[field]).into_owned();
        let compiler = Compiler::new(&tree, spec);
        let compile = |at, path: &[&str], role| compiler.compile(&tree.text(at, path), role);
        let validation = |at| Validation {
            expression: compile(at, &["expression"], Role::Condition),
            message: text(at, "message").trim().to_owned(),
            message_expression: tree
                .get(at, "messageExpression")
                .map(|at| compile(at, &[], Role::Message)),
            reason: text(at, "reason"),
        };
        let annotation = |at| {
            (
                text(at, "key"),
                compile(at, &["valueExpression"], Role::Annotation),
            )
        };
        let mutation = |at| match &*text(at, "patchType") {
            "JSONPatch" => compile(at, &["jsonPatch", "expression"], Role::JsonPatch),
            _ => compile(
                at,
                &["applyConfiguration", "expression"],
                Role::ApplyConfiguration,
            ),
        };
        Self {
            name: object.name().to_owned(),
            fails_open: text(spec, "failurePolicy") == "Ignore",
            is_reinvoked: text(spec, "reinvocationPolicy") == "IfNeeded",
            criteria: Criteria::of_resources(&tree, tree.get(spec, "matchConstraints")),
            parameter_kind: parameter_kind(&tree),
            conditions: compiler.conditions(&tree, spec),
            validations: items(&tree, spec, &["validations"])
                .map(validation)
                .collect(),
            annotations: items(&tree, spec, &["auditAnnotations"])
                .map(annotation)
                .collect(),
            mutations: items(&tree, spec, &["mutations"]).map(mutation).collect(),
            variables: compiler.variables(),
        }
    }

    /// Returns the version under which the policy selects a write, and the kind of its parameters.
    async fn select(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
    ) -> Result<Option<(Arc<Kind>, Option<Arc<Kind>>)>, String> {
        let Some(resource) = self
            .criteria
            .select(cx, review, new)
            .await
            .map_err(|status| status.message)?
        else {
            return Ok(None);
        };
        let kind = self
            .parameter_kind
            .as_ref()
            .map(|names| find_kind(cx, names))
            .transpose()?;
        Ok(Some((resource, kind)))
    }
}

pub(super) fn parameter_kind(policy: &Tree) -> Option<[String; 2]> {
    let at = policy.path(&["spec", "paramKind"])?;
    Some(["apiVersion", "kind"].map(|field| policy.text(at, &[field]).into_owned()))
}

pub(super) fn find_kind(cx: &Context, [version, kind]: &[String; 2]) -> Result<Arc<Kind>, String> {
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    let found = cx.kinds().kind(group, version, kind).cloned();
    found.ok_or_else(|| {
        format!("failed to find resource referenced by paramKind: '{group}/{version}, Kind={kind}'")
    })
}

impl Binding {
    fn read(_: &Context, object: &Object) -> Self {
        let tree = object.tree();
        let spec = tree.path(&["spec"]).unwrap_or(tree.root());
        let text = |at: NodeId, field: &str| tree.text(at, &[field]).into_owned();
        Self {
            name: object.name().to_owned(),
            actions: strings(&tree, spec, "validationActions"),
            policy: text(spec, "policyName"),
            criteria: Criteria::of_resources(&tree, tree.get(spec, "matchResources")),
            parameters: tree.get(spec, "paramRef").map(|at| ParameterRef {
                name: text(at, "name"),
                namespace: text(at, "namespace"),
                selector: tree
                    .get(at, "selector")
                    .map(|at| Selector::of_labels(&tree, at))
                    .unwrap_or_default(),
                is_required: text(at, "parameterNotFoundAction") == "Deny",
            }),
        }
    }

    /// Returns the parameter of each evaluation.
    async fn select(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&Tree>,
        kind: Option<&Kind>,
    ) -> Result<Vec<Option<Tree>>, String> {
        if self
            .criteria
            .select(cx, review, new)
            .await
            .map_err(|status| status.message)?
            .is_none()
        {
            return Ok(Vec::new());
        }
        let Some((kind, reference)) = kind.zip(self.parameters.as_ref()) else {
            return Ok(vec![None]);
        };
        let namespace = match (kind.namespaced, &*reference.namespace, namespace_of(review)) {
            (false, "", _) => "",
            (false, ..) => {
                return Err(
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`"
                        .into(),
                );
            }
            (true, "", "") => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches \
                            cluster-scoped resources"
                        .into(),
                );
            }
            (true, "", namespace) | (true, namespace, _) => namespace,
        };
        let found = Box::pin(reference.find(cx, kind, namespace))
            .await
            .map_err(|status| status.message)?;
        if found.is_empty() && reference.is_required {
            return Err(
                "no params found for policy binding with `Deny` parameterNotFoundAction".into(),
            );
        }
        Ok(found.into_iter().map(Some).collect())
    }
}

impl ParameterRef {
    async fn find(
        &self,
        cx: &Context,
        kind: &Kind,
        namespace: &str,
    ) -> crate::extend::Result<Vec<Tree>> {
        let resource = served(cx, kind)?;
        let view = cx.view();
        let collection = view.collection(&resource.collection);
        let mut found = match (&*self.name, namespace) {
            ("", "") => Vec::from_iter(collection.iter().cloned()),
            ("", _) => Vec::from_iter(collection.namespace(namespace).cloned()),
            (name, _) => Vec::from_iter(lookup(cx, &resource.collection, namespace, name).await?),
        };
        found.retain(|object| self.selector.matches_labels(|key| object.label(key)));
        let bytes = found.iter().map(|object| object.stored().len()).sum();
        offload::stage_of(bytes).await;
        let mut trees = Vec::from_iter(found.iter().map(|object| object.tree()));
        if kind.custom || !resource.is_storage_version() {
            resource.convert_stored(cx, &mut trees).await?;
        }
        Ok(trees)
    }
}
