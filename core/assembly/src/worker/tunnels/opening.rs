//! One attempt to open a tunnel.

use super::local::Local;
use crate::remote::{Failover, cause};
use futures::{FutureExt, future::BoxFuture};
use http::{StatusCode, Uri};
use hyper_util::rt::TokioIo;
use kube::{client::Body, core::Status};
use luthier_env::Env;
use luthier_tunnel::handshake;

/// An open tunnel. It is served while this is polled, and returns the cause of its end.
pub(super) type Serving = BoxFuture<'static, String>;

/// The reason why a server has not accepted a tunnel.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpenError {
    /// It is of an earlier release, or kube-apiserver.
    Unsupported,
    Failed(String),
}

/// An agent's access to its servers.
pub(super) trait Link: Send + Sync {
    /// Returns the URL to which the agent sends its requests.
    fn url_in_use(&self) -> Uri;

    /// Opens a tunnel at `url`. If `server` is given, only the server that advertises it accepts.
    fn open<'a>(
        &'a self,
        url: &'a Uri,
        server: Option<&'a Uri>,
    ) -> BoxFuture<'a, Result<Serving, OpenError>>;
}

/// The servers on the network.
pub(super) struct Remote {
    env: Env,
    connection: Failover,
    local: Local,
}

impl Remote {
    pub(super) fn new(env: &Env, connection: Failover, local: Local) -> Self {
        Self {
            env: env.clone(),
            connection,
            local,
        }
    }

    async fn upgrade(&self, url: &Uri, server: Option<&Uri>) -> Result<Serving, OpenError> {
        let failed = |error: kube::Error| OpenError::Failed(cause(&error));
        let (client, address_lost) = self.connection.connect_to(url).map_err(failed)?;
        let request = handshake::request(server, Body::empty());
        let response = client.send(request).await.map_err(failed)?;
        let code = response.status();
        if code != StatusCode::SWITCHING_PROTOCOLS {
            let body = response.into_body().collect_bytes().await;
            return Err(rejection(code, &body.map_err(failed)?));
        }

        let upgraded = hyper::upgrade::on(response).await;
        let upgraded = upgraded.map_err(|error| OpenError::Failed(error.to_string()))?;
        let local = self.local.clone();
        let serving = luthier_tunnel::serve(
            self.env.clone(),
            Box::new(TokioIo::new(upgraded)),
            move |destination| local.clone().connect(destination).boxed(),
        );
        let work = async move {
            luthier_env::select! {
                error = serving => error.to_string(),
                () = address_lost.cancelled() => "this machine has lost its address".to_owned(),
            }
        };
        Ok(work.boxed())
    }
}

impl Link for Remote {
    fn url_in_use(&self) -> Uri {
        self.connection.url()
    }

    fn open<'a>(
        &'a self,
        url: &'a Uri,
        server: Option<&'a Uri>,
    ) -> BoxFuture<'a, Result<Serving, OpenError>> {
        self.upgrade(url, server).boxed()
    }
}

/// Interprets a response other than 101.
pub(super) fn rejection(code: StatusCode, body: &[u8]) -> OpenError {
    let status = serde_json::from_slice::<Status>(body).ok();
    let knows_tunnels = (status.iter()).any(|status| status.reason == handshake::REFUSED_REASON);
    if !knows_tunnels && matches!(code, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) {
        return OpenError::Unsupported;
    }
    let message = status.map(|status| status.message);
    let message = message.filter(|message| !message.is_empty());
    OpenError::Failed(message.unwrap_or_else(|| format!("the server responded with {code}")))
}
