//! The buttons of an object, and the changes that they make.

use super::{
    history,
    object::{Address, Object, permits},
};
use crate::{
    api::{Fields, JSON},
    context::Context,
    error::{Error, Result},
    view,
};
use http::Method;
use maud::{Markup, html};
use serde_json::{Map, json};

/// Renders the actions that the user is permitted.
pub(super) async fn buttons(object: &Object<'_>) -> Markup {
    let scale = if object.permits("patch", "scale").await {
        object
            .cx
            .api
            .get(&(object.api_path() + "/scale"))
            .await
            .ok()
    } else {
        None
    };
    let can_patch = object.permits("patch", "").await;
    let can_edit = object.permits("update", "").await;
    let can_delete = object.permits("delete", "").await;
    let can_run = object.kind.id == "cronjobs.batch" && can_create_jobs(object).await;
    let button = |action, label: &str| form(object, action, html! { button { (label) } });
    html! {
        @if let Some(scale) = scale {
            (form(object, "scale", html! {
                input type="number" name="replicas" min="0" required aria-label="Replicas"
                    value=(scale["spec"]["replicas"].as_i64().unwrap_or(0));
                button { "Scale" }
            }))
        }
        @if can_patch && object.has_rollouts() { (button("restart", "Restart")) }
        @if can_run { (button("run", "Run now")) }
        @if let Some((field, label)) = pause_field(object).filter(|_| can_patch) {
            @if object.value["spec"][field] == true { (button("resume", "Resume")) }
            @else { (button("pause", label)) }
        }
        @if can_patch && object.kind.id == "nodes" {
            @if object.value["spec"]["unschedulable"] == true { (button("uncordon", "Uncordon")) }
            @else { (button("cordon", "Cordon")) }
        }
        @if can_edit { a.button href=(object.page("edit")) { "Edit" } }
        @if can_delete { a.button.danger href=(object.page("delete")) { "Delete" } }
        @if !(can_patch || can_edit || can_delete || can_run) { (view::badge("idle", "Read-only")) }
    }
}

pub(super) fn form(object: &Object<'_>, action: &str, fields: Markup) -> Markup {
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
        "restart" if object.has_rollouts() => restart(&object).await?,
        "rollback" if object.has_rollouts() => history::roll_back(&object).await?,
        "run" if object.kind.id == "cronjobs.batch" => return run_now(&object).await,
        "pause" | "resume" => {
            let (field, _) = pause_field(&object).ok_or_else(super::not_found)?;
            let patch = json!({ "spec": { field: action == "pause" } });
            cx.api.patch(&object.api_path(), &patch).await?;
        }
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

async fn can_create_jobs(cron_job: &Object<'_>) -> bool {
    let kinds = cron_job.cx.kinds().await;
    let Ok(kind) = kinds.and_then(|kinds| kinds.by_id("jobs.batch")) else {
        return false;
    };
    let jobs = Address {
        kind,
        namespace: cron_job.namespace,
        name: "",
    };
    permits(cron_job.cx, &jobs, "create", "").await
}

/// Creates a Job as `kubectl create job --from` does
/// (`k8s.io/kubectl/pkg/cmd/create/create_job.go`), and returns its page.
async fn run_now(cron_job: &Object<'_>) -> Result<String> {
    let template = &cron_job.value["spec"]["jobTemplate"];
    let mut annotations = Map::new();
    annotations.insert("cronjob.kubernetes.io/instantiate".into(), "manual".into());
    let own = template["metadata"]["annotations"].as_object();
    annotations.extend(own.cloned().unwrap_or_default());

    let job = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "generateName": format!("{}-manual-", cron_job.name),
            "labels": template["metadata"]["labels"],
            "annotations": annotations,
            // Without `blockOwnerDeletion`, which needs a permission on the CronJob's finalizers.
            "ownerReferences": [{
                "apiVersion": "batch/v1",
                "kind": "CronJob",
                "name": cron_job.name,
                "uid": cron_job.uid(),
                "controller": true,
            }],
        },
        "spec": template["spec"],
    });
    let cx = cron_job.cx;
    let kind = cx.kinds().await?.by_id("jobs.batch")?;
    let jobs = kind.collection(cron_job.namespace);
    let created = cx.api.post(&jobs, &job).await?;
    Ok(kind.page(cron_job.namespace, created.text("/metadata/name")))
}

pub(super) fn check_not_paused(workload: &Object<'_>) -> Result {
    if workload.value["spec"]["paused"] == true {
        return Err(Error::new(409, "the rollout is paused: resume it first"));
    }
    Ok(())
}

/// Returns the field in the spec of a kind that stops its controller, and the label of the button
/// that sets it.
fn pause_field(object: &Object<'_>) -> Option<(&'static str, &'static str)> {
    match &*object.kind.id {
        "deployments.apps" => Some(("paused", "Pause")),
        "cronjobs.batch" => Some(("suspend", "Suspend")),
        _ => None,
    }
}

async fn restart(object: &Object<'_>) -> Result {
    check_not_paused(object)?;
    let api = &object.cx.api;
    let now = object.cx.now();
    let annotations = json!({ "kubectl.kubernetes.io/restartedAt": format!("{now:.3}") });
    let patch = json!({ "spec": { "template": { "metadata": { "annotations": annotations } } } });
    api.patch(&object.api_path(), &patch).await
}

pub(super) async fn set_cordon(node: &Object<'_>, is_cordoned: bool) -> Result {
    let patch = json!({ "spec": { "unschedulable": is_cordoned } });
    node.cx.api.patch(&node.api_path(), &patch).await
}
