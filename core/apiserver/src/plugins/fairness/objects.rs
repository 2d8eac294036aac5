//! Maintains the mandatory and suggested objects, and the condition `Dangling` of FlowSchemas.
//!
//! Source: `pkg/registry/flowcontrol/ensurer`.

use super::{LEVELS, SCHEMAS};
use crate::{
    builtin::{
        flowcontrol::{
            GROUP,
            defaults::{self, AUTO_UPDATE, MANDATORY},
        },
        maintained::{Condition, Path, Step, maintain},
    },
    extend::{Context, restore},
    storage::{Scope, View},
    validation::Field,
};
use luthier_object::tree::Tree;
use std::sync::Arc;

pub(super) const SCHEMA_PATH: Path = (GROUP, "v1", "flowschemas");
const LEVEL_PATH: Path = (GROUP, "v1", "prioritylevelconfigurations");

pub(crate) async fn start(cx: &Arc<Context>) {
    if cx
        .catalog
        .get(GROUP, SCHEMA_PATH.1, SCHEMA_PATH.2)
        .is_some()
    {
        let watched = vec![(SCHEMAS, Scope::All), (LEVELS, Scope::All)];
        maintain(
            cx,
            "flow control objects",
            watched,
            Box::new(|cx, _| plan(cx)),
        )
        .await;
    }
}

fn plan(cx: &Context) -> Vec<Step> {
    let view = cx.view();
    let mut steps = Vec::new();
    for (path, all) in [
        (LEVEL_PATH, &defaults::LEVELS),
        (SCHEMA_PATH, &defaults::SCHEMAS),
    ] {
        for (name, default) in all.iter() {
            match view.get(GROUP, path.2, "", name) {
                Some(stored) => steps.extend(
                    restored(name, stored.tree(), default).map(|new| Step::Update(path, new)),
                ),
                None => steps.push(Step::Create(path, default.clone())),
            }
        }
    }
    for mut schema in view.collection(SCHEMAS).iter().map(|stored| stored.tree()) {
        if dangling(&view, &schema).set(cx, &mut schema) {
            steps.push(Step::UpdateStatus(SCHEMA_PATH, schema));
        }
    }
    steps
}

/// Returns the object with its default spec, unless it has that or an administrator owns it.
fn restored(name: &str, mut object: Tree, default: &Tree) -> Option<Tree> {
    let root = Field::root(&object);
    let annotation = object.text(object.root(), &["metadata", "annotations", AUTO_UPDATE]);
    let is_owned = MANDATORY.contains(&name)
        || match &*annotation.to_ascii_lowercase() {
            "true" | "t" | "1" => true,
            "false" | "f" | "0" => false,
            _ => root.peek("metadata.generation").int() == 1,
        };
    // The shares of the exempt level are always the administrator's.
    let is_reset = is_owned
        && !root.peek("spec.type").is("Exempt")
        && !root.get("spec").same(&Field::root(default).peek("spec"));
    if !is_reset && annotation == is_owned.to_string() {
        return None;
    }
    let root = object.root();
    if is_reset {
        restore(&mut object, root, default, default.root(), "spec");
    }
    let metadata = object.object_at(root, "metadata");
    let annotations = object.object_at(metadata, "annotations");
    object.set(annotations, AUTO_UPDATE, &is_owned.to_string());
    Some(object)
}

fn dangling(view: &View, schema: &Tree) -> Condition {
    let level = schema.text(
        schema.root(),
        &["spec", "priorityLevelConfiguration", "name"],
    );
    let exists = MANDATORY.contains(&&*level) || view.collection(LEVELS).get_key(&level).is_some();
    let (reason, end) = if exists {
        ("Found", "and it exists")
    } else {
        ("NotFound", "but there is no such object")
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {level:?} {end}"
    );
    Condition {
        kind: "Dangling",
        is_true: !exists,
        reason,
        message,
    }
}
