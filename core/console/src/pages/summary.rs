//! The first tab of an object: its facts, details, conditions, pods and events.

use super::{
    describe, list,
    object::{Object, field_selector},
    overview, pod, problems,
};
use crate::{
    api::Fields,
    budget::estimate::MARKUP_COPIES,
    discovery::{Kinds, list_page},
    error::Result,
    mask,
    request::url,
    table::Query,
    usage, view,
};
use luthier_kube::rules::diagnosis::condition_severity;
use maud::{Markup, html};
use serde_json::Value;

const MAX_PODS: usize = 25;

pub(super) async fn tab(object: &Object<'_>) -> Result<Markup> {
    let cx = object.cx;
    let value = &object.value;
    let mut parts = vec![problems::notices(object).await];
    // Each reference costs a request, which a pod that is ready does not need.
    if object.kind.id != "pods" || object.tone() != Some("good") {
        parts.push(describe::missing(object).await);
    }
    if object.kind.id == "pods" && value.text("/spec/nodeName").is_empty() {
        parts.push(pod::explanation(object).await);
    }
    parts.push(facts(object, cx.kinds().await?));

    let mut event_namespace = object.namespace;
    let mut involved = field_selector("involvedObject.uid", object.uid());
    match &*object.kind.id {
        "pods" => {
            let containers = pod::containers(object).await;
            parts.push(view::section("Containers", Ok(containers)));
        }
        "nodes" => {
            let usage = overview::in_time(cx, cx.shared.history.read(&cx.api, &cx.session)).await;
            let gauges = usage
                .map(|all| html! { div.card { (usage::gauges(value, all.get(object.name))) } });
            parts.push(view::section("Usage", gauges));
            let on_node = field_selector("spec.nodeName", object.name);
            parts.push(view::section("Pods", pods(object, "", &on_node).await));
            // A kubelet's events have the node's name in place of its UID.
            involved = format!(
                "involvedObject.kind=Node,involvedObject.name={}",
                object.name
            );
        }
        "namespaces" => {
            event_namespace = object.name;
            involved.clear();
        }
        _ => {
            if let Some(labels) = object.pod_selector() {
                parts.push(view::section("Pods", pods(object, &labels, "").await));
            }
        }
    }

    for section in describe::sections(object).await {
        cx.memory.add(section.0.len() * MARKUP_COPIES)?;
        parts.push(section);
    }
    if let all @ [_, ..] = value.items("/status/conditions") {
        let table = conditions(&object.kind.id, all);
        parts.push(view::section("Conditions", Ok(table)));
    }
    let events = list::events(cx, event_namespace, &involved).await;
    parts.push(view::section("Events", events));
    Ok(html! { @for part in parts { (part) } })
}

fn facts(object: &Object<'_>, kinds: &Kinds) -> Markup {
    let (value, table) = (&object.value, &object.table);
    let masked = mask::hide(value, None);
    let pairs = |title: &str, map: &Value| {
        let pairs = map.as_object().into_iter().flatten();
        let pairs = Vec::from_iter(pairs.filter(|(key, _)| !mask::is_copy(key)));
        html! { @if !pairs.is_empty() { div.wide {
            dt { (title) }
            dd { @for (key, value) in pairs { span.chip { b { (key) } " " (value.text("")) } } }
        } } }
    };
    html! {
        @if !value.text("/metadata/deletionTimestamp").is_empty() {
            p.notice.warn {
                "This object is being deleted."
                @for name in value.items("/metadata/finalizers") {
                    " It waits for the finalizer " (name.text("")) "."
                }
            }
        }
        dl.facts.card {
            @for row in &table.rows {
                @for (index, column) in table.columns.iter().enumerate().skip(1) {
                    @let is_unset = matches!(&*row.cell(index), "" | "<none>" | "<unset>");
                    @let is_shown_elsewhere = matches!(&*column.name, "Status" | "Created At");
                    @if !is_shown_elsewhere && !is_unset {
                        div {
                            dt { (column.name) } dd {
                                (list::cell(object.cx, object.kind, table, row, index))
                            }
                        }
                    }
                }
            }
            (describe::facts(object, kinds))
            div { dt { "Created" } dd { (value.text("/metadata/creationTimestamp")) } }
            @for owner in value.items("/metadata/ownerReferences") {
                @let name = owner.text("/name");
                @let page = kinds.of(owner).map(|kind| kind.page(object.namespace, name));
                div {
                    dt { "Owned by " (owner.text("/kind")) } dd { a href=[page.ok()] { (name) } }
                }
            }
            @for taint in value.items("/spec/taints") {
                div {
                    dt { "Taint " (taint.text("/effect")) } dd {
                        (taint.text("/key")) " " (taint.text("/value"))
                    }
                }
            }
            (pairs("Labels", &value["metadata"]["labels"]))
            (pairs("Annotations", &masked["metadata"]["annotations"]))
        }
    }
}

/// Returns the CSS class for a condition of an object of the given kind.
fn condition_tone(kind: &str, name: &str, status: &str) -> &'static str {
    /// The parts of a condition's type by which `True` means trouble.
    const NEGATIVE: [&str; 6] = [
        "Pressure",
        "Unavailable",
        "Fail",
        "Degraded",
        "Stalled",
        "DisruptionTarget",
    ];
    let of_node = condition_severity(name, status);
    if kind == "nodes" && (of_node.is_some() || status != "Unknown") {
        return problems::tone(of_node);
    }

    let is_negative = NEGATIVE.iter().any(|part| name.contains(part));
    let healthy = if is_negative { "False" } else { "True" };
    if status == healthy { "good" } else { "warn" }
}

fn conditions(kind: &str, all: &[Value]) -> Markup {
    let rows = html! {
        @for condition in all {
            @let (name, status) = (condition.text("/type"), condition.text("/status"));
            tr {
                td { (name) }
                td { (view::badge(condition_tone(kind, name, status), status)) }
                td { (condition.text("/reason")) }
                td.prose { (condition.text("/message")) }
                td.muted { (condition.text("/lastTransitionTime")) }
            }
        }
    };
    view::table(&["Type", "Status", "Reason", "Message", "Since"], rows)
}

async fn pods(object: &Object<'_>, labels: &str, fields: &str) -> Result<Markup> {
    let (cx, namespace) = (object.cx, object.namespace);
    let kind = cx.kinds().await?.by_id("pods")?;
    let selectors = [("labelSelector", labels), ("fieldSelector", fields)];
    let table = Query::first(MAX_PODS)
        .run(cx, &url(&kind.collection(namespace), &selectors))
        .await?;
    if table.total == 0 {
        return Ok(view::empty("No pods."));
    }
    let filters = [
        ("namespace", namespace),
        ("labels", labels),
        ("fields", fields),
    ];
    Ok(html! {
        (list::rows(cx, kind, &table, namespace.is_empty(), None))
        (list::link_to_all(&table, &url(&list_page("pods"), &filters)))
    })
}
