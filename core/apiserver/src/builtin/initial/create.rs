//! Creates the initial objects of a cluster.

use super::Initial;
use crate::{
    builtin::core::{Settings, service::cidr},
    extend::Context,
    registry::Call,
};
use futures::future::try_join_all;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use std::{net::IpAddr, sync::Arc};

/// The number of objects created concurrently. More would raise the process's memory for good.
const MAX_CONCURRENT_CREATES: usize = 16;

/// Creates the initial objects that are missing, except those of kinds that are not served.
pub(crate) async fn create(
    cx: &Arc<Context>,
    settings: &Settings,
    port: u16,
    roles: Vec<Initial>,
) -> Result<()> {
    let objects = objects(settings, port, roles);
    // Consecutive objects of one group are independent, so they can share commits.
    for group in objects.chunk_by(|a, b| a.group == b.group) {
        for together in group.chunks(MAX_CONCURRENT_CREATES) {
            try_join_all(together.iter().map(|new| ensure(cx, new))).await?;
        }
    }
    cidr::ensure(cx, settings).await
}

/// Creates the Service `default/kubernetes` again if it was deleted.
pub(crate) async fn ensure_service(
    cx: &Arc<Context>,
    settings: &Settings,
    port: u16,
) -> Result<()> {
    if cx
        .view()
        .get("", "services", "default", "kubernetes")
        .is_some()
    {
        return Ok(());
    }
    match objects(settings, port, Vec::new())
        .iter()
        .find(|new| new.resource == "services")
    {
        Some(service) => ensure(cx, service).await,
        None => Ok(()),
    }
}

fn objects(settings: &Settings, port: u16, roles: Vec<Initial>) -> Vec<Initial> {
    let first = match settings.ranges.addresses.network() {
        IpAddr::V4(a) => IpAddr::V4((u32::from(a) + 1).into()),
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) + 1).into()),
    };
    super::objects(first, port, roles)
}

pub(crate) async fn ensure(cx: &Arc<Context>, new: &Initial) -> Result<()> {
    let name = new.object["metadata"]["name"].as_str().unwrap_or_default();
    if cx
        .view()
        .get(new.group, new.resource, &new.namespace, name)
        .is_some()
    {
        return Ok(());
    }
    let Ok(call) = Call::internal(
        cx,
        "create",
        (new.group, new.version, new.resource),
        "",
        &new.namespace,
        "",
    ) else {
        return Ok(()); // the kind is not served
    };
    let tree = Tree::from_serialize(&new.object).map_err(Status::internal)?;
    match call.insert(tree).await {
        // Another server of a new cluster created it first.
        Err(e) if e.reason == "AlreadyExists" => Ok(()),
        // For a Service, that shows as an address in use.
        Err(e)
            if e.code == 422
                && call
                    .newest(new.object["metadata"]["name"].as_str().unwrap_or_default())
                    .await?
                    .is_some() =>
        {
            Ok(())
        }
        done => done.map(drop),
    }
}
