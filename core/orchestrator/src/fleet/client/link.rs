//! The way of a client's requests to a server: over the network, or within that server.

use crate::fleet::{
    connection::Connection,
    error::{ErrorKind, Result},
    machine::Socket,
    protocol::Request,
    spec::Json,
};
use async_trait::async_trait;
use luthier_env::Env;
use serde::de::DeserializeOwned;
use std::{fmt, sync::Arc, time::Duration};

const REMOTE_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// It outlasts an election. The server's own caller can then try another server.
const DIRECT_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// It includes the server's wait for the agent.
const DIRECT_UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);

/// A server's side of a client in its process.
#[async_trait]
pub(in crate::fleet) trait Direct: Send + Sync {
    async fn call(&self, request: &Request) -> Result<Json>;

    async fn upgrade(self: Arc<Self>, request: &Request) -> Result<Socket>;
}

pub(super) enum Link {
    Remote(Box<Connection>),
    Direct(Env, Arc<dyn Direct>),
}

impl Link {
    pub(super) fn env(&self) -> &Env {
        match self {
            Self::Remote(connection) => &connection.machine.env,
            Self::Direct(env, _) => env,
        }
    }

    /// Returns the time for which a call is repeated while the servers are unavailable.
    pub(super) fn call_timeout(&self) -> Duration {
        match self {
            Self::Remote(_) => REMOTE_CALL_TIMEOUT,
            Self::Direct(..) => DIRECT_CALL_TIMEOUT,
        }
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        let (env, server) = match self {
            Self::Remote(connection) => return connection.call(request).await,
            Self::Direct(env, server) => (env, server),
        };
        // A write that may have been applied must not pass for one that is safe to repeat.
        let kind = if request.is_repeatable() {
            ErrorKind::Unavailable
        } else {
            ErrorKind::Failed
        };
        let response = env.timeout(DIRECT_CALL_TIMEOUT, server.call(request)).await;
        let json = response.map_err(|_| request.error(kind, "the server has no quorum"))??;
        serde_json::from_str(json.get()).map_err(|e| request.error(ErrorKind::Invalid, e))
    }

    /// Sends a request after which the connection carries a stream.
    pub(super) async fn upgrade(&self, request: &Request) -> Result<Socket> {
        match self {
            Self::Remote(connection) => connection.upgrade(request).await,
            Self::Direct(env, server) => {
                let upgraded = env.timeout(DIRECT_UPGRADE_TIMEOUT, server.clone().upgrade(request));
                let late = |_| request.error(ErrorKind::Unavailable, "the server has no quorum");
                upgraded.await.map_err(late)?
            }
        }
    }

    /// Makes the next request start with another server. Returns `false` if the `refusals` so far
    /// may have come from all of them.
    pub(super) fn try_another(&self, refusals: usize) -> bool {
        match self {
            Self::Remote(connection) if refusals < connection.address_count() => {
                connection.pass_over();
                true
            }
            Self::Remote(_) | Self::Direct(..) => false,
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remote(connection) => connection.servers().fmt(f),
            Self::Direct(..) => f.write_str("this server"),
        }
    }
}
