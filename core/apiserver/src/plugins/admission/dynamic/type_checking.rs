//! The controller that reports in a ValidatingAdmissionPolicy's status which of its expressions do
//! not fit the kinds that it selects. The report has no effect on admission.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/validating/typechecking.go`.

use super::{
    GROUP,
    expression::Compiler,
    policy::{find_kind, parameter_kind},
};
use crate::{
    builtin::admissionregistration,
    extend::{Context, Extensions},
    plugins::{access::strings, admission::items},
    registry::Call,
    storage::{Object, Observer, View},
};
use luthier_cel::{Declaration, Type};
use luthier_env::Impact;
use luthier_object::{
    kinds::Kind,
    schema::{Schema, Shape, TypeId},
    status::{Result, Status},
    tree::{NodeId, Tree, Value},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::Notify;

const PLURAL: &str = "validatingadmissionpolicies";
/// The number of kinds against which one policy is checked, as in Kubernetes.
const MAX_KINDS: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Adds the controller, which Kubernetes runs in its controller manager.
pub(crate) fn check_types(extensions: &mut Extensions) {
    let changes = Arc::new(Changes(Notify::new()));
    extensions.add_observer(changes.clone());
    extensions.add_task(move |cx| async move {
        let health = cx
            .env
            .check("policy-type-checking", PLURAL, Impact::Advisory);
        loop {
            changes.0.notified().await;
            while let Err(status) = check_all(&cx).await {
                health.failed(status.message);
                cx.env.sleep(RETRY_INTERVAL).await;
            }
            health.passed();
        }
    });
}

struct Changes(Notify);

impl Observer for Changes {
    fn observes(&self, resource: &str) -> bool {
        resource.split_once('/') == Some((GROUP, PLURAL))
    }

    fn observe(&self, _: &str, _: &str, _: Option<&Arc<Object>>, _: Option<&Arc<Object>>) {}

    fn settle(&self, _: &View) {
        self.0.notify_one();
    }
}

async fn check_all(cx: &Arc<Context>) -> Result<()> {
    let number =
        |policy: &Tree, path: &[&str]| policy.path(path).and_then(|at| policy.i64(at)).unwrap_or(0);
    let generation = |policy: &Tree| number(policy, &["metadata", "generation"]);
    let policies = Vec::from_iter(
        cx.storage
            .fresh()
            .await?
            .resource(GROUP, PLURAL)
            .iter()
            .cloned(),
    );
    let mut result = Ok(());
    for stored in policies {
        let policy = stored.tree();
        if generation(&policy) <= number(&policy, &["status", "observedGeneration"]) {
            continue;
        }
        let call = Call::internal(
            cx,
            "update",
            (GROUP, "v1", PLURAL),
            "status",
            "",
            stored.name(),
        )?;

        // Each expression is compiled once for each kind.
        let checked = generation(&policy);
        let context = cx.clone();
        let found = cx.env.blocking(move || warnings(&context, &policy)).await;
        let found = found.map_err(Status::internal)?;

        let report = |policy: &mut Tree| {
            // A policy that has changed meanwhile is checked in the next round.
            if generation(policy) != checked
                || policy.text(policy.root(), &["metadata", "uid"]) != stored.uid()
            {
                return Ok(());
            }
            let status = policy.object_at(policy.root(), "status");
            policy.set(status, "observedGeneration", generation(policy));
            let checking = policy.object_at(status, "typeChecking");
            policy.clear(checking);
            for (field, warning) in &found {
                let list = policy.array_at(checking, "expressionWarnings");
                let item = policy.push(list, Value::Object);
                policy.set(item, "fieldRef", field.as_str());
                policy.set(item, "warning", warning.as_str());
            }
            Ok(())
        };
        result = result.and(call.update(&report).await.map(drop));
    }
    result
}

/// Returns the path and the faults of each expression that has some.
fn warnings(cx: &Context, policy: &Tree) -> Vec<(String, String)> {
    let spec = policy.path(&["spec"]).unwrap_or(policy.root());
    let parameters = parameter_kind(policy).map(|names| {
        find_kind(cx, &names).map_or_else(|_| Declaration::of(Type::Dyn), |kind| declare(&kind))
    });
    let compilers = Vec::from_iter(selected_kinds(cx, policy).into_iter().map(|kind| {
        let name = format!("{}/{}, Kind={}", kind.group, kind.version, kind.kind);
        (
            name,
            Compiler::with(
                admissionregistration::Compiler::typed(declare(&kind), parameters.clone()),
                policy,
                spec,
            ),
        )
    }));
    let mut found = Vec::new();
    for (index, at) in items(policy, spec, &["validations"]).enumerate() {
        for field in ["expression", "messageExpression"] {
            let Some(text) = policy.field_str(at, field) else {
                continue;
            };
            let faults = Vec::from_iter(compilers.iter().filter_map(|(kind, compiler)| {
                Some(format!("{kind}: {}\n", compiler.fault(&text)?))
            }));
            if !faults.is_empty() {
                found.push((
                    format!("spec.validations[{index}].{field}"),
                    faults.join("\n"),
                ));
            }
        }
    }
    found
}

/// Returns the kinds that the policy's rules name without wildcards.
fn selected_kinds(cx: &Context, policy: &Tree) -> Vec<Arc<Kind>> {
    let rules = items(
        policy,
        policy.root(),
        &["spec", "matchConstraints", "resourceRules"],
    );
    let rules = Vec::from_iter(rules.map(|at| {
        ["apiGroups", "apiVersions", "resources"].map(|field| strings(policy, at, field))
    }));
    let is_named = |kind: &&Arc<Kind>| {
        let own = [&*kind.group, &*kind.version, &*kind.plural];
        rules.iter().any(|rule| {
            rule.iter()
                .zip(own)
                .all(|(names, own)| names.iter().any(|name| name == own))
        })
    };
    cx.kinds()
        .iter()
        .filter(is_named)
        .take(MAX_KINDS)
        .cloned()
        .collect()
}

fn declare(kind: &Kind) -> Arc<Declaration> {
    let mut tree = Tree::object();
    let root = tree.root();
    describe(&kind.schema, kind.root, &mut Vec::new(), &mut tree, root);
    Declaration::from_openapi(&tree, root, false)
}

/// Writes a type as an OpenAPI schema. One that contains itself is dynamic there.
fn describe(schema: &Schema, of: TypeId, outer: &mut Vec<TypeId>, tree: &mut Tree, at: NodeId) {
    let shape = if outer.contains(&of) {
        &Shape::Any
    } else {
        schema.shape(of)
    };
    outer.push(of);
    let mut inner = |tree: &mut Tree, at, name: &str, of| {
        let at = tree.object_at(at, name);
        describe(schema, of, outer, tree, at);
    };
    let name = match shape {
        Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Duration => {
            Some("string")
        }
        Shape::Int32 | Shape::Int64 => Some("integer"),
        Shape::Double => Some("number"),
        Shape::Bool => Some("boolean"),
        Shape::List { item, .. } => {
            inner(tree, at, "items", *item);
            Some("array")
        }
        Shape::Map { value, .. } => {
            inner(tree, at, "additionalProperties", *value);
            Some("object")
        }
        Shape::Struct { .. } => {
            let properties = tree.object_at(at, "properties");
            for field in schema.fields(of) {
                inner(tree, properties, &field.name, field.of);
            }
            Some("object")
        }
        _ => None,
    };
    match name {
        Some(name) => tree.set(at, "type", name),
        None => tree.set(at, "x-kubernetes-int-or-string", true),
    };
    outer.pop();
}
