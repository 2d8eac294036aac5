//! The ServiceCIDR `kubernetes`, which shows the ranges that services get their addresses from.

use super::{begin, definitions::write, update::Given};
use crate::{initial::Initial, server::Server, status::Result, tree::Value};
use serde_json::json;
use std::sync::Arc;

const RESOURCE: (&str, &str, &str) = ("networking.k8s.io", "v1", "servicecidrs");
const NAME: &str = "kubernetes";

/// Creates the object again if it was deleted.
pub(super) async fn restore(server: &Arc<Server>) -> Result<()> {
    let (group, _, resource) = RESOURCE;
    if server.view().get(group, resource, "", NAME).is_some() {
        return Ok(());
    }
    ensure(server).await
}

/// Creates the object if it is missing, and marks it Ready unless it already has that condition.
pub(super) async fn ensure(server: &Arc<Server>) -> Result<()> {
    let (group, version, resource) = RESOURCE;
    let range = server.ranges.addresses.trunc().to_string();
    let second = server.secondary_range.map(|r| r.trunc().to_string());
    let cidrs: Vec<_> = [&range].into_iter().chain(&second).collect();
    let new = Initial {
        group,
        version,
        resource,
        namespace: String::new(),
        object: json!({"metadata": {"name": NAME}, "spec": {"cidrs": cidrs}}),
    };
    begin::ensure(server, &new).await?;
    if let Some(second) = &second {
        append(server, &range, second).await?;
    }
    let Some(mut cidr) = server
        .view()
        .get(group, resource, "", NAME)
        .map(|o| o.tree())
    else {
        return Ok(()); // the group is not served, or another server is creating it
    };
    let ranges = cidr.path(&["spec", "cidrs"]);
    let first = ranges
        .and_then(|all| cidr.str(cidr.first(all)?))
        .unwrap_or_default();
    if first != range {
        tracing::warn!(stored = %first, configured = %range, "the ServiceCIDR kubernetes differs from this server's service range");
        return Ok(());
    }
    let status = cidr.object_at(cidr.root(), "status");
    let conditions = cidr.array_at(status, "conditions");
    if cidr
        .items(conditions)
        .any(|at| cidr.text(at, &["type"]) == "Ready")
    {
        return Ok(());
    }
    let ready = cidr.push(conditions, Value::Object);
    for (field, value) in [
        ("type", "Ready"),
        ("status", "True"),
        ("lastTransitionTime", &server.time()),
        ("reason", ""),
        ("message", "Kubernetes default Service CIDR is ready"),
    ] {
        cidr.set(ready, field, value);
    }
    match write(server, RESOURCE, NAME, "status", &Given::new(cidr, false)).await {
        // Another server wrote it first.
        Err(error) if matches!(error.code, 404 | 409) => Ok(()),
        done => done.map(drop),
    }
}

/// Adds the second range to the object of a cluster that was single-stack.
async fn append(server: &Arc<Server>, first: &str, second: &str) -> Result<()> {
    let (group, _, resource) = RESOURCE;
    let stored = server
        .view()
        .get(group, resource, "", NAME)
        .map(|o| o.tree());
    let Some(mut cidr) = stored else {
        return Ok(());
    };
    let is_single = |all: &_| cidr.items(*all).map(|at| cidr.text(at, &[])).eq([first]);
    let Some(ranges) = cidr.path(&["spec", "cidrs"]).filter(is_single) else {
        return Ok(());
    };
    cidr.push(ranges, second);
    match write(server, RESOURCE, NAME, "", &Given::new(cidr, false)).await {
        // Another server wrote it first.
        Err(error) if matches!(error.code, 404 | 409) => Ok(()),
        done => done.map(drop),
    }
}
