//! The revisions of a Deployment, a StatefulSet or a DaemonSet, and the return to one of them.
//!
//! The rules are those of `kubectl rollout history` and `undo`.
//!
//! Sources: `k8s.io/kubectl/pkg/polymorphichelpers/history.go` and
//! `k8s.io/kubectl/pkg/polymorphichelpers/rollback.go`.

use super::{actions, object::Object};
use crate::{
    api::Fields,
    budget::estimate,
    discovery::Kind,
    error::{Error, Result},
    mask::LAST_APPLIED,
    request::url,
    state::State,
    view, yaml,
};
use http::Method;
use luthier_kube::rules::diagnosis::Standing;
use maud::{Markup, html};
use serde_json::{Map, Value, json};
use std::cmp::Reverse;

const MAX_SHOWN_REVISIONS: usize = 100;
const CHANGE_CAUSE: &str = "/metadata/annotations/kubernetes.io~1change-cause";
const REVISION: &str = "deployment.kubernetes.io/revision";

/// The annotations that a Deployment keeps in a rollback. It takes all others from the ReplicaSet.
const KEPT_ANNOTATIONS: [&str; 6] = [
    LAST_APPLIED,
    REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deprecated.deployment.rollback.to",
];

struct Revision {
    number: i64,
    /// The pod template, as the workload would have it.
    template: Value,
    /// The ReplicaSet or ControllerRevision, without the template.
    record: Value,
}

impl Revision {
    fn of(mut record: Value, is_replica_set: bool) -> Option<Self> {
        let (number, pointer) = if is_replica_set {
            let number = record["metadata"]["annotations"][REVISION].as_str()?;
            (number.parse().ok()?, "/spec/template")
        } else {
            (record["revision"].as_i64()?, "/data/spec/template")
        };

        let mut template = record.pointer_mut(pointer)?.take();
        remove(&mut template, "", "$patch");
        remove(&mut template, "/metadata", "creationTimestamp");
        if is_replica_set {
            remove(&mut template, "/metadata/labels", "pod-template-hash");
        }
        Some(Self {
            number,
            template,
            record,
        })
    }

    fn is_current(&self, workload: &Object<'_>) -> bool {
        self.template == current_template(workload)
    }
}

pub(super) async fn tab(workload: &Object<'_>) -> Result<Markup> {
    let kind = record_kind(workload).await?;
    let all = revisions(workload).await?;
    if all.is_empty() {
        return Ok(view::empty("No revisions yet."));
    }

    let shown = &all[..all.len().min(MAX_SHOWN_REVISIONS)];
    let rows = html! { @for revision in shown { (row(workload, kind, revision)) } };
    let rows_bytes = rows.0.len() * estimate::MARKUP_COPIES;
    workload.cx.memory.add(rows_bytes)?;
    let headings = ["Revision", "Created", "Images", "Change cause", "Ready", ""];
    let comparison = if workload.cx.params.has("revision") {
        let compared = compare(workload, &all).await;
        Some(view::section("Changes of a rollback", compared))
    } else {
        None
    };

    Ok(html! {
        (view::table(&headings, rows))
        @if shown.len() < all.len() {
            p.muted { (all.len() - shown.len()) " older revisions are not shown." }
        }
        @if let Some(comparison) = comparison { (comparison) }
    })
}

fn row(workload: &Object<'_>, kind: &Kind, revision: &Revision) -> Markup {
    let record = &revision.record;
    let number = revision.number.to_string();
    let containers = revision.template.items("/spec/containers");
    let ready = record["status"]["readyReplicas"].as_i64().unwrap_or(0);
    html! {
        tr data-key=(number) {
            td {
                a href=(kind.page(workload.namespace, record.text("/metadata/name"))) { (number) }
            }
            td.muted { (record.text("/metadata/creationTimestamp")) }
            td.prose { @for container in containers { div { (container.text("/image")) } } }
            td.prose { (record.text(CHANGE_CAUSE)) }
            td {
                @if let Some(wanted @ 1..) = record["spec"]["replicas"].as_i64() {
                    @let standing =
                        Standing::of_replicas(ready.try_into().ok(), wanted.try_into().ok());
                    @let tone = State::of(&standing).tone();
                    (view::badge(tone, &format!("{ready}/{wanted}")))
                }
            }
            td {
                @if revision.is_current(workload) { (view::badge("idle", "Current")) }
                @else {
                    a href=(url(&workload.page("history"), &[("revision", &number)])) {
                        "Roll back to " (number) "…"
                    }
                }
            }
        }
    }
}

/// Renders what a rollback to the requested revision changes, and the button that performs it.
async fn compare(workload: &Object<'_>, all: &[Revision]) -> Result<Markup> {
    let revision = requested(workload, all)?;
    if revision.is_current(workload) {
        return Ok(view::empty(
            "The pod template equals that of this revision.",
        ));
    }

    let memory = &workload.cx.memory;
    let before = yaml::print(memory, &current_template(workload), &[])?;
    let after = yaml::print(memory, &revision.template, &[])?;
    let can_patch = workload.permits("patch", "").await;
    let fields = html! {
        (view::hidden("uid", workload.uid()))
        (view::hidden("revision", &revision.number.to_string()))
        div.toolbar {
            a.button href=(workload.page("history")) { "Cancel" }
            button.primary { "Roll back" }
        }
    };
    Ok(html! {
        (yaml::diff(&before, &after))
        @if can_patch { (actions::form(workload, "rollback", fields)) }
        @else { p.muted { "A rollback needs the permission to patch this object." } }
    })
}

/// Gives the workload the pod template of the requested revision.
pub(super) async fn roll_back(workload: &Object<'_>) -> Result {
    actions::check_not_paused(workload)?;
    if workload.cx.params.get("uid") != workload.uid() {
        let why = "the object was deleted and created again: open its history again";
        return Err(Error::new(409, why));
    }
    let all = revisions(workload).await?;
    let revision = requested(workload, &all)?;
    if revision.is_current(workload) {
        return Ok(());
    }

    let mut patch = vec![
        json!({ "op": "test", "path": "/metadata/uid", "value": workload.uid() }),
        json!({ "op": "replace", "path": "/spec/template", "value": revision.template }),
    ];
    if is_deployment(workload) {
        let mut annotations = annotations_where(&revision.record, false);
        annotations.extend(annotations_where(&workload.value, true));
        patch.push(json!({ "op": "add", "path": "/metadata/annotations", "value": annotations }));
    }

    let media = "application/json-patch+json";
    let api = &workload.cx.api;
    api.write(Method::PATCH, &workload.api_path(), media, &patch.into())
        .await?;
    Ok(())
}

fn annotations_where(object: &Value, is_kept: bool) -> Map<String, Value> {
    let all = object["metadata"]["annotations"].as_object();
    let mut chosen = all.cloned().unwrap_or_default();
    chosen.retain(|key, _| KEPT_ANNOTATIONS.contains(&key.as_str()) == is_kept);
    chosen
}

fn requested<'a>(workload: &Object<'_>, all: &'a [Revision]) -> Result<&'a Revision> {
    let wanted = workload.cx.params.get("revision");
    let number = wanted.parse::<i64>().ok();
    let found = all.iter().find(|revision| Some(revision.number) == number);
    found.ok_or_else(|| Error::new(404, format!("the history has no revision {wanted:?}")))
}

/// Returns the revisions, the newest first.
async fn revisions(workload: &Object<'_>) -> Result<Vec<Revision>> {
    let collection = record_kind(workload).await?.collection(workload.namespace);
    let labels = workload.pod_selector().unwrap_or_default();
    let collection = url(&collection, &[("labelSelector", &labels)]);
    let mut list = workload.cx.list(&collection).await?;
    let Some(Value::Array(mut records)) = list.get_mut("items").map(Value::take) else {
        return Ok(Vec::new());
    };

    records.retain(|record| {
        let mut owners = record.items("/metadata/ownerReferences").iter();
        owners.any(|owner| owner["controller"] == true && owner["uid"] == workload.uid())
    });
    let parse = |record| Revision::of(record, is_deployment(workload));
    let mut all = Vec::from_iter(records.into_iter().filter_map(parse));
    all.sort_by_key(|revision| Reverse(revision.number));
    Ok(all)
}

async fn record_kind<'a>(workload: &Object<'a>) -> Result<&'a Kind> {
    let id = if is_deployment(workload) {
        "replicasets.apps"
    } else {
        "controllerrevisions.apps"
    };
    workload.cx.kinds().await?.by_id(id)
}

fn is_deployment(workload: &Object<'_>) -> bool {
    workload.kind.id == "deployments.apps"
}

fn current_template(workload: &Object<'_>) -> Value {
    let mut template = workload.value["spec"]["template"].clone();
    remove(&mut template, "/metadata", "creationTimestamp");
    template
}

fn remove(value: &mut Value, map: &str, key: &str) {
    if let Some(Value::Object(map)) = value.pointer_mut(map) {
        map.remove(key);
    }
}
