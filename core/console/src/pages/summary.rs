//! The first tab of an object: its facts, conditions, pods and events.

use super::{
    list,
    object::{Object, field_selector},
    overview, pod,
};
use crate::{
    api::Fields,
    discovery::{Kinds, list_page},
    error::Result,
    request::url,
    table::Query,
    usage, view,
};
use maud::{Markup, html};
use serde_json::Value;

const MAX_PODS: usize = 25;
/// This annotation repeats the whole object, including the data of a Secret.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub(super) async fn tab(object: &Object<'_>) -> Result<Markup> {
    let (cx, value) = (object.cx, &object.value);
    let mut parts = vec![facts(object, cx.kinds().await?)];
    let mut involved = field_selector("involvedObject.uid", object.uid());
    match &*object.kind.id {
        "pods" => {
            if value.text("/spec/nodeName").is_empty() {
                parts.insert(0, pod::explanation(object).await);
            }
            parts.push(view::section(
                "Containers",
                Ok(pod::containers(object).await),
            ));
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
        _ => {
            if let Some(labels) = pod_selector(object) {
                parts.push(view::section("Pods", pods(object, &labels, "").await));
            }
        }
    }
    if let all @ [_, ..] = value.items("/status/conditions") {
        parts.push(view::section("Conditions", Ok(conditions(all))));
    }
    parts.push(view::section(
        "Events",
        list::events(cx, object.namespace, &involved).await,
    ));
    Ok(html! { @for part in parts { (part) } })
}

fn facts(object: &Object<'_>, kinds: &Kinds) -> Markup {
    let (value, table) = (&object.value, &object.table);
    let pairs = |title: &str, map: &Value| {
        let pairs = map.as_object().into_iter().flatten();
        let pairs = Vec::from_iter(pairs.filter(|(key, _)| *key != LAST_APPLIED));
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
        @if !value.text("/status/message").is_empty() {
            p.notice.warn { (value.text("/status/message")) }
        }
        dl.facts.card {
            @for row in &table.rows {
                @for (index, column) in table.columns.iter().enumerate().skip(1) {
                    @if column.name != "Status" && !matches!(&*row.cell(index), "" | "<none>") {
                        div {
                            dt { (column.name) } dd {
                                (list::cell(object.kind, row, index, column))
                            }
                        }
                    }
                }
            }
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
            (pairs("Annotations", &value["metadata"]["annotations"]))
        }
    }
}

fn conditions(all: &[Value]) -> Markup {
    /// The parts of a condition's type by which `True` means trouble.
    const NEGATIVE: [&str; 6] = [
        "Pressure",
        "Unavailable",
        "Fail",
        "Degraded",
        "Stalled",
        "DisruptionTarget",
    ];
    let rows = html! {
        @for condition in all {
            @let (name, status) = (condition.text("/type"), condition.text("/status"));
            @let healthy =
                if NEGATIVE.iter().any(|part| name.contains(part)) { "False" } else { "True" };
            tr {
                td { (name) }
                td { (view::badge(if status == healthy { "good" } else { "warn" }, status)) }
                td { (condition.text("/reason")) }
                td.prose { (condition.text("/message")) }
                td.muted { (condition.text("/lastTransitionTime")) }
            }
        }
    };
    view::table(&["Type", "Status", "Reason", "Message", "Since"], rows)
}

/// Returns the label selector of a Service or a workload.
fn pod_selector(object: &Object<'_>) -> Option<String> {
    let selector = &object.value["spec"]["selector"];
    let equal = match (&*object.kind.group, &*object.kind.plural) {
        ("", "services" | "replicationcontrollers") => selector,
        ("apps" | "batch" | "policy", _) => &selector["matchLabels"],
        _ => return None,
    };
    let equal = equal.as_object().into_iter().flatten();
    let mut terms = Vec::from_iter(equal.map(|(key, value)| format!("{key}={}", value.text(""))));
    for term in selector.items("/matchExpressions") {
        let key = term.text("/key");
        let values = Vec::from_iter(term.items("/values").iter().map(|value| value.text("")));
        terms.push(match term.text("/operator") {
            "Exists" => key.into(),
            "DoesNotExist" => format!("!{key}"),
            operator => format!("{key} {} ({})", operator.to_lowercase(), values.join(",")),
        });
    }
    (!terms.is_empty()).then(|| terms.join(","))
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
