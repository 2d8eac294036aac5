//! Scale, restart, cordon and delete.

use super::object::Object;
use crate::{
    api::JSON,
    context::Context,
    error::{Error, Result},
    view,
};
use http::Method;
use k8s_openapi::jiff::Timestamp;
use maud::{Markup, html};
use serde_json::json;

const RESTARTABLE: [&str; 3] = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];

/// Renders the actions that the user is permitted.
pub(super) async fn buttons(object: &Object<'_>) -> Markup {
    let scale = match object.permits("patch", "scale").await {
        true => object
            .cx
            .api
            .get(&(object.api_path() + "/scale"))
            .await
            .ok(),
        false => None,
    };
    let can_patch = object.permits("patch", "").await;
    let can_edit = object.permits("update", "").await;
    let can_delete = object.permits("delete", "").await;
    let button = |action, label: &str| form(object, action, html! { button { (label) } });
    html! {
        @if let Some(scale) = scale {
            (form(object, "scale", html! {
                input type="number" name="replicas" min="0" required aria-label="Replicas"
                    value=(scale["spec"]["replicas"].as_i64().unwrap_or(0));
                button { "Scale" }
            }))
        }
        @if can_patch && RESTARTABLE.contains(&&*object.kind.id) { (button("restart", "Restart")) }
        @if can_patch && object.kind.id == "nodes" {
            @if object.value["spec"]["unschedulable"] == true { (button("uncordon", "Uncordon")) }
            @else { (button("cordon", "Cordon")) }
        }
        @if can_edit { a.button href=(object.page("edit")) { "Edit" } }
        @if can_delete { a.button.danger href=(object.page("delete")) { "Delete" } }
        @if !(can_patch || can_edit || can_delete) { (view::badge("idle", "Read-only")) }
    }
}

fn form(object: &Object<'_>, action: &str, fields: Markup) -> Markup {
    html! { form method="post" action=(object.page(action)) { (object.cx.csrf_field()) (fields) } }
}

pub(super) fn confirm_delete(object: &Object<'_>) -> Markup {
    let dependents = match &*object.kind.name {
        "Namespace" => "Everything in this namespace",
        "CustomResourceDefinition" => "Every object of this kind",
        "Node" => "Every pod on this node",
        _ => "Every object that it owns",
    };
    let fields = html! {
        (view::hidden("uid", object.uid()))
        div.toolbar {
            a.button href=(object.page("")) autofocus { "Cancel" }
            button.primary.danger { "Delete" }
        }
    };
    html! {
        section.card {
            h2 { "Delete the " (object.kind.name) " " (object.name) "?" }
            p { (dependents) " is deleted too. This cannot be undone." }
            (form(object, "delete", fields))
        }
    }
}

/// Performs an action, and returns the page to show next.
pub(super) async fn perform(cx: &Context, action: &str) -> Result<String> {
    let object = Object::read(cx).await?;
    match action {
        "scale" => {
            let replicas = cx.params.get("replicas").parse::<i32>();
            let replicas = replicas.map_err(|e| Error::invalid(format!("replicas: {e}")))?;
            let patch = json!({ "spec": { "replicas": replicas } });
            cx.api
                .patch(&(object.api_path() + "/scale"), &patch)
                .await?;
        }
        "restart" if RESTARTABLE.contains(&&*object.kind.id) => restart(&object).await?,
        "cordon" | "uncordon" if object.kind.id == "nodes" => {
            set_cordon(&object, action == "cordon").await?;
        }
        "delete" => {
            // The confirmation was for this object, not for a successor with its name.
            let options = json!({
                "preconditions": { "uid": cx.params.get("uid") },
                "propagationPolicy": "Background",
            });
            cx.api
                .write(Method::DELETE, &object.api_path(), JSON, &options)
                .await?;
            return Ok(object.list_page());
        }
        _ => return Err(super::not_found()),
    }
    Ok(object.page(""))
}

async fn restart(object: &Object<'_>) -> Result {
    if object.value["spec"]["paused"] == true {
        return Err(Error::new(
            409,
            "the rollout is paused: unset spec.paused first",
        ));
    }
    let api = &object.cx.api;
    let now = Timestamp::from_nanosecond(api.env.wall().0.into()).unwrap_or_default();
    let annotations = json!({ "kubectl.kubernetes.io/restartedAt": format!("{now:.3}") });
    let patch = json!({ "spec": { "template": { "metadata": { "annotations": annotations } } } });
    api.patch(&object.api_path(), &patch).await
}

pub(super) async fn set_cordon(node: &Object<'_>, is_cordoned: bool) -> Result {
    let patch = json!({ "spec": { "unschedulable": is_cordoned } });
    node.cx.api.patch(&node.api_path(), &patch).await
}
