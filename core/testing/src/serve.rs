//! Serving a test cluster on a port, for clients in other processes.

#[cfg(unix)]
mod command;

use super::{Result, TestCluster, report::failure, shared::Shared, transport::STOPPED};
use futures::FutureExt;
use luthier_apiserver::ApiServer;
use luthier_env::{Cancel, select};
use luthier_macros::compiled_once;
use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::Arc,
};
use tokio::net::TcpListener;

/// A [`TestCluster`] that is served over HTTPS. It keeps the cluster running, and dropping it
/// closes the port.
///
/// ```
/// use kube::config::Kubeconfig;
/// use luthier::testing::{Result, TestCluster};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result {
/// let served = TestCluster::builder().start().await?.serve().await?;
/// let mut config = kube::Config::try_from(Kubeconfig::from_yaml(served.kubeconfig())?)?;
/// config.proxy_url = None; // kube applies HTTPS_PROXY to loopback too
/// let client = kube::Client::try_from(config)?;
/// assert_eq!(client.apiserver_version().await?.major, "1");
/// # Ok(()) }
/// ```
#[must_use = "dropping it closes the port"]
pub struct Served {
    cluster: TestCluster,
    address: SocketAddr,
    url: String,
    kubeconfig: String,
    closed: Cancel,
}

impl Served {
    /// Returns the text of an administrator's kubeconfig. Its keys are valid only for this port.
    pub fn kubeconfig(&self) -> &str {
        &self.kubeconfig
    }

    /// Returns the API's URL, such as `https://127.0.0.1:40123`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the address to which the port is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the cluster.
    pub fn cluster(&self) -> &TestCluster {
        &self.cluster
    }
}

impl fmt::Debug for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served")
            .field("url", &self.url)
            .finish_non_exhaustive()
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl TestCluster {
    /// Serves the API over HTTPS on a free port of 127.0.0.1, for kubectl, helm and tests in other
    /// languages.
    ///
    /// The port stays the same when masters are killed and restarted. [`faults`](Self::faults) do
    /// not apply to its requests. Wait for another process with `tokio::process`: a blocking wait
    /// would stop the cluster too, if they share the runtime's only thread.
    ///
    /// # Errors
    /// Fails in virtual time, which has no sockets, or if no port can be opened.
    pub async fn serve(&self) -> Result<Served> {
        self.serve_on((Ipv4Addr::LOCALHOST, 0).into()).await
    }

    /// Serves the API like [`serve`](Self::serve), on `address`. Port 0 selects a free port.
    ///
    /// # Errors
    /// As for [`serve`](Self::serve).
    #[compiled_once]
    pub async fn serve_on(&self, address: SocketAddr) -> Result<Served> {
        let (shared, env) = (self.shared(), self.env());
        let Some(authority) = shared.port_authority.clone() else {
            return Err(failure(
                "a cluster in virtual time cannot be served on a port; start it with `start`",
            ));
        };
        if shared.stopped.is_cancelled() {
            return Err(failure(STOPPED));
        }
        let bound = TcpListener::bind(address).await;
        let listener = bound.map_err(|e| failure(format!("cannot listen on {address}: {e}")))?;
        let address = listener.local_addr()?;
        let mut local = address;
        if address.ip().is_unspecified() {
            local.set_ip(match address {
                SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        let (tls, kubeconfig) =
            luthier_assembly::kit::ephemeral_credentials(env, authority, local)?;

        let closed = Cancel::new();
        let work = follow_masters(shared.clone(), listener.into_std()?, tls, closed.clone());
        let task = env.spawn("port", async move {
            if let Err(error) = work.await {
                tracing::error!(target: "luthier::testing", %address, "cannot serve the test cluster: {error}");
            }
        });
        shared.state().listeners.push(task);
        Ok(Served {
            cluster: self.clone(),
            kubeconfig,
            address,
            url: format!("https://{local}"),
            closed,
        })
    }
}

/// Hands the port to one master after another, like a load balancer, until `closed`.
async fn follow_masters(
    shared: Arc<Shared>,
    port: std::net::TcpListener,
    tls: luthier_pki::ServerTls,
    closed: Cancel,
) -> io::Result<()> {
    while !closed.is_cancelled() && !shared.stopped.is_cancelled() {
        let listener = TcpListener::from_std(port.try_clone()?)?;
        let Some((name, api, dead)) = serving_master(&shared) else {
            select! {
                () = closed.cancelled() => {}
                () = until(&shared, || serving_master(&shared).is_some()) => {}
                refused = listener.accept() => drop(refused),
            }
            continue;
        };
        let cancel = Cancel::new();
        let mut serving = pin!(api.serve_https(listener, tls.clone(), Vec::new(), cancel.clone()));
        select! {
            () = closed.cancelled() => {}
            () = dead.cancelled() => {}
            () = until(&shared, || shared.is_isolated(&name)) => {}
            () = &mut serving => return Err(io::Error::other("its API server was stopped")),
        }
        // One more poll closes the connections. Their draining must not delay the next master.
        cancel.cancel();
        serving.now_or_never();
    }
    Ok(())
}

pub(super) fn serving_master(shared: &Shared) -> Option<(String, ApiServer, Cancel)> {
    let masters = shared.plan.masters.iter();
    masters.filter(|m| !shared.is_isolated(m)).find_map(|name| {
        let boot = shared.state().boots.get(name)?.clone();
        Some((name.clone(), boot.api?, boot.dead))
    })
}

/// Waits until `condition`, which depends on the masters and the network, holds.
pub(super) async fn until(shared: &Shared, condition: impl Fn() -> bool) {
    loop {
        let masters = shared.state().masters_changed.cancelled();
        let links = shared.network.changed();
        if condition() {
            return;
        }
        select! { () = masters => {}, () = links => {} }
    }
}
