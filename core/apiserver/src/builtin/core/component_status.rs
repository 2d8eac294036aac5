//! The deprecated `componentstatuses`, which report the store and the elected components.
//!
//! Source: `pkg/registry/core/componentstatus/rest.go`.

use crate::{
    extend::{Context, Handler, Input, Outcome, Resource},
    request::{Request, Selector},
    storage::cache::check_selectable,
    tables::{Column, Row},
};
use jiff::Timestamp;
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    status::{Result, Status},
    tree::Tree,
};
use serde_json::{Value, json};
use std::sync::Arc;

const NAMES: [&str; 3] = ["controller-manager", "etcd-0", "scheduler"];

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Status", |row| {
        if health(row, "status") == "True" {
            "Healthy"
        } else {
            "Unhealthy"
        }
        .into()
    })
    .about("Whether the component is healthy."),
    Column::string("Message", |row| health(row, "message")).about("The message of its condition."),
    Column::string("Error", |row| health(row, "error")).about("The error of its condition."),
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Resource::computed(kind, Components).with_columns(COLUMNS)
}

struct Components;

#[async_impl]
impl Handler for Components {
    async fn call(&self, cx: &Arc<Context>, request: &Request, _: Input) -> Result<Outcome> {
        match &*request.info.name {
            _ if request.info.verb == "list" => {}
            name if NAMES.contains(&name) => {
                return Ok(Outcome::Object(200, component(cx, name).await?));
            }
            // Only here does Kubernetes name the kind instead of the resource.
            name => return Err(Status::not_found("", "componentstatus", name)),
        }
        let selector = Selector::parse(
            request.query.get("labelSelector").unwrap_or_default(),
            &request.info.fields,
        )?;
        for field in selector.fields() {
            check_selectable("/componentstatuses", "ComponentStatus", field)
                .map_err(Status::bad_request)?;
        }
        let mut all = Vec::new();
        for name in NAMES {
            if selector.matches_labels(|_| None::<&str>)
                && selector
                    .matches_fields(|field| if field == "metadata.name" { name } else { "" }.into())
            {
                all.push(component(cx, name).await?);
            }
        }
        Ok(Outcome::List(all))
    }
}

fn health(row: Row<'_>, field: &str) -> String {
    row.of_type("conditions", "Healthy").text(field)
}

async fn component(cx: &Context, name: &str) -> Result<Tree> {
    let mut condition = match name {
        "etcd-0" => match cx.storage.fresh().await {
            Ok(_) => json!({"status": "True", "message": "ok"}),
            Err(status) => json!({"status": "False", "error": status.message}),
        },
        name => leadership(cx, &format!("kube-{name}")),
    };
    condition["type"] = json!("Healthy");
    let status = json!({
        "kind": "ComponentStatus", "apiVersion": "v1",
        "metadata": {"name": name}, "conditions": [condition],
    });
    Tree::from_serialize(&status).map_err(Status::internal)
}

/// Returns the condition of a component, which is healthy while its Lease is held.
fn leadership(cx: &Context, name: &str) -> Value {
    let view = cx.view();
    let Some(lease) = view.get("coordination.k8s.io", "leases", "kube-system", name) else {
        let message = format!("there is no Lease kube-system/{name}");
        return json!({"status": "Unknown", "message": message});
    };
    let lease = lease.tree();
    let field = |name| lease.text(lease.root(), &["spec", name]);
    let seconds = lease.path(&["spec", "leaseDurationSeconds"]);
    let seconds = seconds.and_then(|at| lease.i64(at)).unwrap_or(0);
    let now = i128::from(cx.object_clock.wall().0);
    let current = field("renewTime").parse().is_ok_and(|renewed: Timestamp| {
        renewed.as_nanosecond() + i128::from(seconds) * 1_000_000_000 > now
    });
    if current && !field("holderIdentity").is_empty() {
        json!({"status": "True", "message": "ok"})
    } else {
        let error = format!("no instance holds the Lease kube-system/{name}");
        json!({"status": "False", "error": error})
    }
}
