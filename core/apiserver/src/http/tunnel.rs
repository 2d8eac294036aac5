//! Accepts a node's tunnel, and keeps it for as long as the node is entitled to it.
//!
//! The request is authenticated and audited like any other, but takes no seat and has no deadline
//! after its upgrade. A node has one tunnel, which bounds them.

use super::handle::Peer;
use crate::{
    dial::{exchange::api_response, tunnels::Registration},
    plugins::authorization::node_of,
    request::{Identity, Info},
    response::{ApiResponse, Body, header_items},
    storage::{Object, Scope},
    validation::Field,
};
use futures::{FutureExt, future::BoxFuture};
use http::{StatusCode, header, request::Parts};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use luthier_object::status::{Result, Status};
use luthier_tunnel::{
    Tunnel,
    handshake::{PROTOCOL, REFUSED_REASON, SERVER_HEADER, upgrade_headers},
};
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

/// The interval at which a tunnel's credentials and rights are checked again.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time for the client to read the 101 response and the start of HTTP/2.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after the end of a tunnel in which the node is taken to be opening the next.
const RETURN_TIME: Duration = Duration::from_secs(60);

/// A node's request for a tunnel.
struct Claim {
    peer: Peer,
    /// The headers, with the credentials.
    head: Parts,
    info: Info,
    node: String,
    /// The UID of the Node. One that is created under the same name is another.
    uid: String,
}

/// Responds to a request for a tunnel from `user`, and starts the tunnel's task.
pub(super) fn accept<'a>(
    peer: &'a Peer,
    head: &'a mut Parts,
    info: Info,
    user: &'a Identity,
) -> BoxFuture<'a, Result<ApiResponse>> {
    let work = async move {
        let node = node_of(user).ok_or_else(|| refused(403, "only a node may open a tunnel"))?;
        let is_asked = header_items(&head.headers, header::UPGRADE).any(|item| item == PROTOCOL);
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| is_asked);
        let upgrade = upgrade.ok_or_else(|| {
            refused(
                400,
                format!("expected HTTP/1.1 with an upgrade to {PROTOCOL}"),
            )
        })?;
        check_server(peer, head)?;

        let router = &peer.router;
        let uid = (router.cx.view().get("", "nodes", "", node)).map(|node| node.uid().to_owned());
        let claim = Claim {
            peer: peer.clone(),
            head: head.clone(),
            info,
            node: node.to_owned(),
            uid: uid.ok_or_else(|| refused(404, format!("the Node {node} does not exist")))?,
        };
        claim.review().await?;
        if !router.settings.tunnels.has_room_for(node) {
            return Err(refused(503, "this server has too many tunnels"));
        }

        let closing = peer.closing.cancelled();
        let work = async move {
            luthier_env::select! {
                () = closing => {}
                why = claim.run(upgrade) => tracing::debug!(node = claim.node, "a tunnel ended: {why}"),
            }
        };
        router.cx.env.spawn("apiserver/tunnel", work).detach();
        let code = StatusCode::SWITCHING_PROTOCOLS;
        Ok(api_response(code, &upgrade_headers(), Body::full("")))
    };
    work.boxed()
}

/// Rejects a request that is meant for another server. The node has a tunnel to this one already,
/// which it would replace.
fn check_server(peer: &Peer, head: &Parts) -> Result<()> {
    let Some(wanted) = head.headers.get(SERVER_HEADER) else {
        return Ok(());
    };
    let wanted = String::from_utf8_lossy(wanted.as_bytes());
    let advertiser = peer.router.settings.advertiser.as_ref();
    if advertiser.is_some_and(|own| wanted.parse::<SocketAddr>() == Ok(own.address())) {
        return Ok(());
    }
    Err(refused(409, format!("this is not the server at {wanted}")))
}

fn refused(code: u16, why: impl Into<String>) -> Status {
    Status::new(code, REFUSED_REASON, why.into())
}

impl Claim {
    /// Checks that the request's own credentials, without impersonation, are the node's. The right
    /// to a tunnel is that to report the node's addresses, which attracts the same connections.
    async fn review(&self) -> Result<()> {
        let user = self.peer.identify(&self.head, &self.info).await?;
        let report = Info {
            verb: "patch".into(),
            is_resource: true,
            version: "v1".into(),
            resource: "nodes".into(),
            subresource: "status".into(),
            name: self.node.clone(),
            ..Info::default()
        };
        let cx = &self.peer.router.cx;
        if node_of(&user) == Some(&*self.node) && cx.allows(&user, &report).await {
            return Ok(());
        }
        let why = format!(
            "a tunnel requires the credentials of node {}, and its right to patch nodes/status",
            self.node
        );
        Err(refused(403, why))
    }

    /// Runs the tunnel until it is replaced or the Node is gone, and returns the cause.
    async fn run(&self, upgrade: OnUpgrade) -> String {
        let router = &self.peer.router;
        let env = &router.cx.env;
        let start = async {
            let connection = upgrade.await.map_err(std::io::Error::other)?;
            Tunnel::start(env, Box::new(TokioIo::new(connection))).await
        };
        let (tunnel, work) = match env.timeout(UPGRADE_TIMEOUT, start.boxed()).await {
            Ok(Ok(started)) => started,
            Ok(Err(error)) => return error.to_string(),
            Err(error) => return error.to_string(),
        };
        let Some(node) = self.current_node() else {
            return "the Node was deleted".into();
        };
        let is_behind_nat = is_foreign(self.peer.address, &node);
        drop(node);
        let tunnels = &router.settings.tunnels;
        let registration = tunnels.register(&self.node, tunnel, is_behind_nat);

        // The entry outlives the connection, because it records that the node is behind NAT.
        let connection = async {
            let why = luthier_env::select! {
                error = work => error.to_string(),
                status = self.until_revoked() => status.message,
            };
            tracing::debug!(node = self.node, "a tunnel has closed: {why}");
            env.sleep(RETURN_TIME).await;
            registration.expect_no_tunnel();
            std::future::pending().await
        };
        luthier_env::select! {
            () = registration.replaced.cancelled() => "the node has opened a newer one".into(),
            () = self.follow_node(&registration) => "the Node was deleted".into(),
            why = connection => why,
        }
    }

    async fn until_revoked(&self) -> Status {
        loop {
            self.peer.router.cx.env.sleep(REVIEW_INTERVAL).await;
            if let Err(status) = self.review().boxed().await {
                return status;
            }
        }
    }

    /// Compares the tunnel's source with the Node's addresses as they change, until it is deleted.
    async fn follow_node(&self, registration: &Registration) {
        let cache = &self.peer.router.cx.storage.cache;
        let scope = Scope::Object(self.node.as_str().into());
        let watcher = cache.watch_from_now("/nodes", scope).1;
        loop {
            match self.current_node() {
                Some(node) => registration.set_behind_nat(is_foreign(self.peer.address, &node)),
                None => return,
            }
            watcher.wait().await;
        }
    }

    fn current_node(&self) -> Option<Arc<Object>> {
        let view = self.peer.router.cx.view();
        let node = view.get("", "nodes", "", &self.node);
        node.filter(|node| node.uid() == self.uid).cloned()
    }
}

/// Returns whether a connection comes from another address than the node's internal ones.
fn is_foreign(source: Option<IpAddr>, node: &Object) -> bool {
    let node = node.tree();
    let mut addresses = Field::root(&node).peek("status.addresses").each();
    source.is_some_and(|source| {
        let is_source = |entry: Field<'_>| {
            entry.peek("type").is("InternalIP")
                && entry.peek("address").text().parse() == Ok(source)
        };
        !source.is_loopback() && !addresses.any(is_source)
    })
}
