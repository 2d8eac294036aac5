//! The API for a real node and its pods. Their requests go through the cluster's own clients, and
//! so are subject to its partitions and faults.

use super::node::NODE_ADDRESS;
use crate::{
    Identity, Result, TestCluster,
    cluster::WeakCluster,
    faults::failure_status,
    relay::{self, Answer, erase_body},
    serve::{serving_master, until},
    shared::Shared,
    transport::STOPPED,
};
use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use ipnet::IpNet;
use k8s_openapi::api::authentication::v1::TokenReview;
use kube::{Api, Client};
use luthier_env::{Env, select};
use luthier_pki::{CertificateAuthority, CertificateTemplate, ServerIdentity, server_config};
use serde_json::json;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio_rustls::TlsAcceptor;

/// Above the API's own limit, so that the API rejects what is too large.
const MAX_BODY_BYTES: usize = 16 << 20;
const NAMES: [&str; 4] = [
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// Serves the agent of the node `name`, whose socket is private to it.
pub(super) fn serve_node(shared: &Arc<Shared>, env: &Env, name: &str, listener: UnixListener) {
    let identity = Identity::new(format!("system:node:{name}")).group("system:nodes");
    let client = shared.client(name, identity);
    let tasks = env.clone();
    let answer = move |request| forward(tasks.clone(), client.clone(), request).boxed();

    let tasks = env.clone();
    let accept = async move {
        while let Some((connection, _)) = accepted(listener.accept().await) {
            let serving = relay::serve(connection, answer.clone());
            tasks.spawn("connection of the node", serving).detach();
        }
    };
    env.spawn("API for the node", accept).detach();
}

/// Serves pods at the endpoint of the Service `kubernetes`, the first address of `services`.
pub(super) fn serve_pods(
    cluster: &TestCluster,
    listener: std::net::TcpListener,
    authority: &CertificateAuthority,
    services: IpNet,
) -> Result {
    let env = cluster.env();
    let addresses = services.hosts().take(1).chain([NODE_ADDRESS.into()]);
    let names = addresses.map(|ip| ip.to_string());
    let names = names.chain(NAMES.map(str::to_owned));
    let credentials =
        authority.issue(env, &CertificateTemplate::server("kube-apiserver", names))?;
    let identity = ServerIdentity::new(&credentials)?;
    let gateway = PodGateway {
        cluster: cluster.downgrade(),
        shared: cluster.shared().clone(),
        tls: server_config(env, &identity, authority.certificate_pem())?.into(),
    };

    let listener = TcpListener::from_std(listener)?;
    let accept = async move {
        while let Some((connection, _)) = accepted(listener.accept().await) {
            let serving = gateway.clone().serve(connection);
            let env = &gateway.shared.env;
            env.spawn("connection of a pod", serving).detach();
        }
    };
    let task = env.spawn("API for pods", accept);
    cluster.shared().state().listeners.push(task);
    Ok(())
}

/// Returns a listener's next connection, or logs why there are no more.
pub(super) fn accepted<T>(connection: std::io::Result<T>) -> Option<T> {
    let log = |error: &std::io::Error| {
        tracing::error!(target: "luthier::testing", "cannot accept connections: {error}");
    };
    connection.inspect_err(log).ok()
}

async fn forward(env: Env, client: Client, request: Request<Incoming>) -> Answer {
    let (parts, body) = request.into_parts();
    let body = collect(body).await?;
    relay::forward(&env, &client, Request::from_parts(parts, body)).await
}

/// Not an `async fn`, of which the compiler cannot prove that it is `Send`.
fn collect(body: Incoming) -> futures::future::BoxFuture<'static, Result<Bytes>> {
    let collected = Limited::new(body, MAX_BODY_BYTES).collect();
    collected.map(|whole| Ok(whole?.to_bytes())).boxed()
}

#[derive(Clone)]
struct PodGateway {
    cluster: WeakCluster,
    shared: Arc<Shared>,
    tls: TlsAcceptor,
}

impl PodGateway {
    /// Serves a connection until it ends, or the node is cut off from the masters.
    async fn serve(self, connection: TcpStream) {
        let shared = &self.shared;
        let is_cut_off = || !shared.reaches_a_master(&shared.plan.nodes[0].name);
        let serving = async {
            connection.set_nodelay(true)?;
            let stream = self.tls.accept(connection).await?;
            let gateway = self.clone();
            relay::serve(stream, move |request| {
                gateway.clone().answer(request).boxed()
            })
            .await;
            std::io::Result::Ok(())
        };
        select! {
            () = until(shared, is_cut_off) => {}
            // The pod sees a failed handshake itself.
            _ = serving => {}
        }
    }

    async fn answer(self, mut request: Request<Incoming>) -> Answer {
        let identity = match request.headers_mut().remove(header::AUTHORIZATION) {
            Some(credentials) => self.authenticate(credentials).await?,
            None => Some(Identity::anonymous()),
        };
        let Some(identity) = identity else {
            return unauthorized();
        };

        let client = self.client_as(identity)?;
        forward(self.shared.env.clone(), client, request).await
    }

    /// Returns the owner of a bearer token, or `None` if the API rejects it.
    async fn authenticate(&self, credentials: HeaderValue) -> Result<Option<Identity>> {
        let parts = credentials.to_str().unwrap_or_default().split_once(' ');
        let bearer = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let Some((_, token)) = bearer.filter(|(_, token)| !token.is_empty()) else {
            return Ok(None);
        };

        let (_, master, _) = serving_master(&self.shared).ok_or("no master is running")?;
        let reviews = Api::<TokenReview>::all(master.client(Identity::admin()));
        let review = serde_json::from_value(json!({ "spec": { "token": token } }))?;
        let review = reviews.create(&Default::default(), &review).await?;
        let status = review.status.unwrap_or_default();
        let Some(user) = status.user.filter(|_| status.authenticated == Some(true)) else {
            return Ok(None);
        };

        let mut identity = Identity::new(user.username.unwrap_or_default());
        identity.uid = user.uid.unwrap_or_default();
        identity.groups = user.groups.unwrap_or_default();
        identity.extra = user.extra.unwrap_or_default();
        Ok(Some(identity.group("system:authenticated")))
    }

    /// Returns the client of an actor, which for a ServiceAccount is named `NAMESPACE/NAME`.
    fn client_as(&self, identity: Identity) -> Result<Client> {
        let account = identity.name.strip_prefix("system:serviceaccount:");
        let actor = account.map_or_else(|| identity.name.clone(), |a| a.replace(':', "/"));
        let cluster = self.cluster.upgrade().ok_or(STOPPED)?;
        Ok(cluster.client_as(&actor, identity))
    }
}

fn unauthorized() -> Answer {
    let status = failure_status(401, "Unauthorized").to_string();
    let response = Response::builder()
        .status(StatusCode::UNAUTHORIZED)
        .header(header::CONTENT_TYPE, "application/json");
    Ok(response.body(erase_body(Full::new(Bytes::from(status))))?)
}
