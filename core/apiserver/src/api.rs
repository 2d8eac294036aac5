//! The public handle of an API server. This layer alone knows all the others.

mod access;
mod builder;
mod extending;
mod server;
mod start;

pub use access::{Access, AuditLog, AuthenticatingProxy, Oidc, ReviewWebhook};
pub use builder::Builder;
pub use server::Server;

use crate::{
    builtin::core::Advertiser,
    http::{self, ApiService, Mount, Router},
    loopback::LoopbackPolicy,
    plugins::audit::Auditor,
    request::Identity,
};
use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Cancel, CancelOnDrop, Env};
use luthier_macros::compiled_once;
use luthier_pki::ServerTls;
use luthier_store::Store;
use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// The longest time that [`ApiServer::withdraw`] waits for the store.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// A Kubernetes API server over a store.
///
/// Clones share one server. It runs until [`stop`](Self::stop) is called, or until the last clone
/// and the last of its [clients](Self::client) are dropped.
///
/// ```
/// use k8s_openapi::api::core::v1::Namespace;
/// use kube::Api;
/// use luthier_apiserver::{ApiServer, Identity};
/// use luthier_env::Env;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let env = Env::real();
/// let store = Arc::new(MemoryStore::new(&env));
/// let api = ApiServer::builder(env, store).build().await?;
///
/// // In-process clients are authorized like remote ones.
/// let namespaces = |user| Api::<Namespace>::all(api.client(user));
/// assert!(namespaces(Identity::admin()).get("default").await.is_ok());
/// assert!(namespaces(Identity::new("ann")).get("default").await.is_err());
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
#[derive(Clone, Debug)]
pub struct ApiServer(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    server: Arc<Server>,
    router: Arc<Router>,
    auditor: Option<Arc<Auditor>>,
    loopback: LoopbackPolicy,
    running: Arc<CancelOnDrop>,
    /// Ends with the handle, because in-process clients need no advertised address.
    advertising: CancelOnDrop,
    advertiser: Option<Arc<Advertiser>>,
}

impl ApiServer {
    /// Returns a builder for a server with all stable kinds of Kubernetes 1.36.
    pub fn builder(env: Env, store: Arc<dyn Store>) -> Builder {
        Builder::new(env, store)
    }

    /// Returns a client that calls this server as `identity`, without a socket. Its requests are
    /// authorized, admitted and validated like remote ones. It keeps the server running.
    pub fn client(&self, identity: Identity) -> kube::Client {
        http::client(self.0.router.clone(), identity, self.0.running.clone())
    }

    /// Returns an in-process client without an identity. Each request is authenticated as a remote
    /// one is: by `certificate` (DER), which a TLS handshake must have verified, or by its headers.
    pub fn authenticating_client(&self, certificate: Option<bytes::Bytes>) -> kube::Client {
        let (router, running) = (self.0.router.clone(), self.0.running.clone());
        http::client_with(router, None, certificate, running)
    }

    /// Returns the API as a tower service, for an HTTP server of your own.
    pub fn service(&self) -> ApiService {
        ApiService::new(self.0.router.clone(), self.0.running.clone())
    }

    /// Waits until the audit events so far are written. For `ControlPlane` only.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn flush_audit_log(&self) {
        if let Some(auditor) = &self.0.auditor {
            auditor.flush().await;
        }
    }

    /// Returns the JSON of an object of the core group from the server's cache, without a request.
    /// For `luthier::testing` only.
    #[doc(hidden)]
    pub fn cached_json(&self, plural: &str, namespace: &str, name: &str) -> Option<Vec<u8>> {
        let view = self.0.server.cx.view();
        Some(view.get("", plural, namespace, name)?.tree().bytes())
    }

    /// Waits until the store has [failed](Store::failed) for good, and returns the cause. From then
    /// on the server fails `/livez`.
    pub async fn failed(&self) -> luthier_store::Error {
        self.0.server.cx.storage.store.failed().await
    }

    /// Stops the server for all clones and clients: watches end, and every new request gets 503.
    pub fn stop(&self) {
        self.0.server.closing.cancel();
    }

    /// Serves requests on `listener`, over TLS if `tls` is given, until `cancel` is cancelled.
    /// Responses in flight then have 10 s to finish.
    ///
    /// `luthier_pki::server_config` builds a `tls` that requests client certificates, by which
    /// clients are authenticated.
    #[compiled_once]
    pub async fn serve(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        cancel: Cancel,
    ) {
        self.serve_with(listener, tls, Vec::new(), cancel).await;
    }

    /// Returns the CAs of the [`AuthenticatingProxy`]. The `tls` of [`serve`](Self::serve) must accept
    /// their client certificates besides the cluster's.
    pub fn proxy_authority_pem(&self) -> Option<&str> {
        self.0.router.fixed_proxy_authority_pem()
    }

    /// Serves like [`serve`](Self::serve), but passes the requests for `mounts` to their handlers.
    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    pub fn serve_with(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<Arc<rustls::ServerConfig>>,
        mounts: Vec<Mount>,
        cancel: Cancel,
    ) -> BoxFuture<'static, ()> {
        self.serve_until(listener, tls.map(ServerTls::from), mounts, cancel)
    }

    /// Serves like [`serve_with`](Self::serve_with), and treats a client certificate as
    /// kube-apiserver does: one that `tls` rejects does not fail the handshake. Its requests need a
    /// token, or get 401.
    pub fn serve_https(
        &self,
        listener: tokio::net::TcpListener,
        tls: ServerTls,
        mounts: Vec<Mount>,
        cancel: Cancel,
    ) -> BoxFuture<'static, ()> {
        self.serve_until(listener, Some(tls), mounts, cancel)
    }

    fn serve_until(
        &self,
        listener: tokio::net::TcpListener,
        tls: Option<ServerTls>,
        mounts: Vec<Mount>,
        cancel: Cancel,
    ) -> BoxFuture<'static, ()> {
        let (router, auditor) = (self.0.router.clone(), self.0.auditor.clone());
        async move {
            http::serve(router, listener, tls, mounts.into(), cancel).await;
            if let Some(auditor) = auditor {
                auditor.flush().await;
            }
        }
        .boxed()
    }

    /// Replaces the IP of the [advertised address](Builder::with_advertise_address), after the
    /// machine's address has changed. The endpoints follow as soon as the store accepts a write.
    ///
    /// It has no effect on a server that publishes no address, or if `ip` is of another family.
    pub fn set_advertised_ip(&self, ip: IpAddr) {
        if let Some(advertiser) = &self.0.advertiser {
            advertiser.move_to(ip);
        }
    }

    /// Changes the setting of [`Builder::with_loopback_endpoints`] for all later requests.
    pub fn set_loopback_endpoints(&self, allowed: bool) {
        self.0.loopback.set(allowed);
    }

    /// Removes the [advertised address](Builder::with_advertise_address) from the endpoints of the
    /// Service `kubernetes`, permanently. Call it before a graceful shutdown; otherwise pods keep
    /// connecting to this server until its lease expires. If the store does not respond within 2 s,
    /// this logs a warning and returns.
    ///
    /// From now on the server fails `/readyz` and `/healthz`, but still serves requests.
    #[compiled_once]
    pub async fn withdraw(&self) {
        let cx = &self.0.server.cx;
        cx.has_withdrawn.store(true, Ordering::Relaxed);
        let Some(advertiser) = &self.0.advertiser else {
            return;
        };
        let env = &self.0.server.env;
        let error = match env.timeout(WITHDRAW_TIMEOUT, advertiser.withdraw()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the store timed out".to_owned(),
        };
        tracing::warn!(
            error,
            "cannot withdraw the advertised address; it ends with its lease"
        );
    }

    #[cfg(test)]
    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.0.router
    }

    /// Returns the state that all requests share. It is internal; use [`client`](Self::client).
    #[doc(hidden)]
    pub fn server(&self) -> &Arc<Server> {
        &self.0.server
    }
}
