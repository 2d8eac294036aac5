//! What a new cluster begins with.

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

/// Objects that are made at a time. The memory that more would take stays with the process.
const AT_ONCE: usize = 16;

/// Makes the initial objects that are missing. Kinds that are not served are left out.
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
    // neighbours of one group need nothing of each other, and share their commits
    for group in objects.chunk_by(|a, b| a.group == b.group) {
        for together in group.chunks(AT_ONCE) {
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
        // another server of a new cluster was faster
        Err(e) if e.reason == "AlreadyExists" => Ok(()),
        done => done.map(drop),
    }
}
