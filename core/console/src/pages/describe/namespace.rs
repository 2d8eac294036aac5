//! The objects in a namespace, and its quotas and limits.

use super::values::{fields, inline, link, table_or};
use crate::{
    api::Fields,
    discovery::list_page,
    error::Result,
    pages::{list, object::Object},
    request::url,
    state::UNHEALTHY,
    table::Query,
    view,
};
use maud::{Markup, html};
use serde_json::Value;

const MAX_PODS: usize = 25;

/// The resources whose objects are counted.
const COUNTED: [&str; 12] = [
    "pods",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "services",
    "ingresses.networking.k8s.io",
    "networkpolicies.networking.k8s.io",
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
];

pub(super) async fn contents(namespace: &Object<'_>) -> Vec<Markup> {
    let quota_table = listed(namespace, "resourcequotas", quotas).await;
    let limit_table = listed(namespace, "limitranges", limits).await;
    vec![
        view::section("Contents", counts(namespace).await),
        view::section("Pods that are failing or waiting", pods(namespace).await),
        view::section("Quotas", quota_table),
        view::section("Limit ranges", limit_table),
    ]
}

async fn counts(namespace: &Object<'_>) -> Result<Markup> {
    let cx = namespace.cx;
    let kinds = cx.kinds().await?;
    let mut counts = Vec::new();
    for id in COUNTED {
        if let Ok(kind) = kinds.by_id(id) {
            let collection = kind.collection(namespace.name);
            let table = Query::first(1).run(cx, &collection).await;
            counts.push((kind, table.map(|table| table.total)));
        }
    }

    Ok(html! {
        div.tiles.kinds {
            @for (kind, count) in &counts {
                a.card href=(url(&list_page(&kind.id), &[("namespace", namespace.name)])) {
                    @match count {
                        Ok(count) => { b { (count) } }
                        Err(error) => { b.unknown title=(error.message) { (error.title()) } }
                    }
                    (kind.title())
                }
            }
        }
    })
}

async fn pods(namespace: &Object<'_>) -> Result<Markup> {
    let cx = namespace.cx;
    let kind = cx.kinds().await?.by_id("pods")?;
    let query = Query {
        filter: list::state_filter(UNHEALTHY)?,
        ..Query::first(MAX_PODS)
    };
    let table = query.run(cx, &kind.collection(namespace.name)).await?;
    if table.total == 0 {
        return Ok(view::empty("None."));
    }

    let filters = [("namespace", namespace.name), ("state", UNHEALTHY)];
    Ok(html! {
        (list::rows(cx, kind, &table, false, None))
        (list::link_to_all(&table, &url(&list_page("pods"), &filters)))
    })
}

async fn listed(namespace: &Object<'_>, id: &str, show: fn(&[Value]) -> Markup) -> Result<Markup> {
    let kind = namespace.cx.kinds().await?.by_id(id)?;
    let list = namespace.cx.list(&kind.collection(namespace.name)).await?;
    Ok(show(list.items("/items")))
}

pub(super) fn quotas(all: &[Value]) -> Markup {
    let rows = html! {
        @for quota in all {
            @for (resource, hard) in fields(&quota["spec"]["hard"]) {
                tr {
                    td { (link_to("resourcequotas", quota)) }
                    td { (resource) }
                    td { (inline(&quota["status"]["used"][resource])) }
                    td { (inline(hard)) }
                }
            }
        }
    };
    table_or(&["Name", "Resource", "Used", "Hard limit"], rows, "None.")
}

pub(super) fn limits(all: &[Value]) -> Markup {
    let rows = html! {
        @for range in all {
            @for limit in range.items("/spec/limits") {
                tr {
                    td { (link_to("limitranges", range)) }
                    @for field in
                        ["type", "min", "max", "defaultRequest", "default", "maxLimitRequestRatio"]
                    {
                        td { (inline(&limit[field])) }
                    }
                }
            }
        }
    };
    let headings = [
        "Name",
        "Type",
        "Minimum",
        "Maximum",
        "Default request",
        "Default limit",
        "Largest ratio",
    ];
    table_or(&headings, rows, "None.")
}

fn link_to(kind_id: &str, object: &Value) -> Markup {
    let namespace = object.text("/metadata/namespace");
    link(kind_id, namespace, object.text("/metadata/name"))
}
