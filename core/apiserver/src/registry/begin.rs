//! Creates the initial objects of a cluster.

use super::Call;
use crate::{
    Identity, hooks,
    http::Format,
    initial,
    request::{Info, Query, Request},
    server::Server,
    status::{Result, Status},
    tree::Tree,
};
use futures::future::try_join_all;
use http::HeaderMap;
use std::{net::IpAddr, sync::Arc};

/// The number of objects created concurrently. More would raise the process's memory for good.
const MAX_CONCURRENT_CREATES: usize = 16;

/// Creates the initial objects that are missing, except those of kinds that are not served.
pub(crate) async fn begin(server: &Arc<Server>, port: u16) -> Result<()> {
    let mut objects = objects(server, port);
    if server
        .kinds()
        .versions("scheduling.k8s.io", "podgroups")
        .next()
        .is_some()
    {
        objects.extend(crate::authorization::for_pod_groups());
    }
    if server.scraper.is_some() {
        objects.extend(crate::authorization::for_resource_metrics());
    }
    // Consecutive objects of one group are independent, so they can share commits.
    for group in objects.chunk_by(|a, b| a.group == b.group) {
        for together in group.chunks(MAX_CONCURRENT_CREATES) {
            try_join_all(together.iter().map(|new| ensure(server, new))).await?;
        }
    }
    super::service_cidr::ensure(server).await
}

/// Creates the Service `default/kubernetes` again if it was deleted.
pub(super) async fn ensure_service(server: &Arc<Server>, port: u16) -> Result<()> {
    if server
        .view()
        .get("", "services", "default", "kubernetes")
        .is_some()
    {
        return Ok(());
    }
    match objects(server, port)
        .iter()
        .find(|new| new.resource == "services")
    {
        Some(service) => ensure(server, service).await,
        None => Ok(()),
    }
}

fn objects(server: &Server, port: u16) -> Vec<initial::Initial> {
    let first = match server.ranges.addresses.network() {
        IpAddr::V4(a) => IpAddr::V4((u32::from(a) + 1).into()),
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) + 1).into()),
    };
    initial::objects(first, port)
}

pub(super) async fn ensure(server: &Arc<Server>, new: &initial::Initial) -> Result<()> {
    let (kinds, view) = (server.kinds(), server.view());
    let Some(kind) = kinds.resource(new.group, new.version, new.resource) else {
        return Ok(());
    };
    let mut tree = Tree::parse(new.object.to_string().into())
        .map_err(|e| Status::internal(format!("initial {}: {e}", new.resource)))?;
    let name = tree.path(&["metadata", "name"]).and_then(|at| tree.str(at));
    let name = name.unwrap_or_default().into_owned();
    if view
        .get(new.group, new.resource, &new.namespace, &name)
        .is_some()
    {
        return Ok(());
    }
    let info = Info {
        verb: "create".into(),
        is_resource: true,
        group: new.group.into(),
        version: new.version.into(),
        resource: new.resource.into(),
        namespace: new.namespace.clone(),
        ..Info::default()
    };
    let identity = Identity::new("system:apiserver").group("system:masters");
    let request = Request::new(identity, info, Query::default(), HeaderMap::new());
    let call = Call::new(server.clone(), request, kind.clone(), Format::default());
    hooks::normalise(server, kind, &mut tree)?;
    hooks::set_defaults(server, kind, &mut tree);
    match call.insert(tree).await {
        // Another server of a new cluster created it first.
        Err(e) if e.reason == "AlreadyExists" => Ok(()),
        done => done.map(drop),
    }
}
