//! The tunnels that nodes have opened to this server, and the choice between a tunnel and a direct
//! connection.

use super::{
    nodes::{NodeAddress, NodeDialer, NodeStream},
    owner::Placement,
};
use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Cancel, Env, lock};
use luthier_macros::async_impl;
use luthier_tunnel::{DialError, Tunnel};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

/// As many as a listener has connections. An upgraded one no longer counts there.
const MAX_TUNNELS: usize = 16_384;
/// The time that a call waits for the next tunnel of a node which has no other way in.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);
/// The time for a kubelet to prove that a direct connection leads to its node.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

type Confirming<'a> = BoxFuture<'a, bool>;
type Connecting<'a> = BoxFuture<'a, io::Result<NodeStream>>;

/// At most one tunnel for each node, by the node's name.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    nodes: Mutex<BTreeMap<String, Entry>>,
    opened: Notify,
}

#[derive(Debug)]
struct Entry {
    /// It may have ended.
    tunnel: Tunnel,
    /// Whether it came from an address that the Node does not list as internal.
    is_behind_nat: bool,
    /// Whether calls wait for the next tunnel once this one has ended.
    is_next_expected: bool,
    replaced: Cancel,
}

/// A node's entry in [`Tunnels`], which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Registration {
    tunnels: Arc<Tunnels>,
    node: String,
    /// Cancelled when the node has opened a newer tunnel.
    pub(crate) replaced: Cancel,
}

impl Tunnels {
    /// Returns whether there is room for a tunnel of `node`.
    pub(crate) fn has_room_for(&self, node: &str) -> bool {
        let nodes = lock(&self.nodes);
        nodes.len() < MAX_TUNNELS || nodes.contains_key(node)
    }

    /// Makes `tunnel` the way to `node`. The node knows sooner than this server that its last one
    /// is dead, so the newer one wins.
    pub(crate) fn register(
        self: &Arc<Self>,
        node: &str,
        tunnel: Tunnel,
        is_behind_nat: bool,
    ) -> Registration {
        let replaced = Cancel::new();
        let entry = Entry {
            tunnel,
            is_behind_nat,
            is_next_expected: true,
            replaced: replaced.clone(),
        };
        let mut nodes = lock(&self.nodes);
        if let Some(old) = nodes.insert(node.to_owned(), entry) {
            old.replaced.cancel();
        }
        drop(nodes);

        self.opened.notify_waiters();
        Registration {
            tunnels: self.clone(),
            node: node.to_owned(),
            replaced,
        }
    }

    /// Connects to a pod or a host port. `directly` is also used for an address that the node does
    /// not connect to. `confirm` returns whether a direct connection is sure to reach the node or
    /// to fail, and is called only in doubt.
    pub(super) async fn dial<'a>(
        &'a self,
        env: &'a Env,
        to: &'a Placement,
        confirm: &'a (dyn Fn() -> Confirming<'a> + Sync),
        directly: &'a (dyn Fn() -> Connecting<'a> + Sync),
    ) -> io::Result<NodeStream> {
        // On this server's network, the private address of another site is some other machine's.
        // But a tunnel through a load balancer or a second interface looks like NAT too.
        let unless_ambiguous = move |refusal: io::Error| -> Connecting<'a> {
            Box::pin(async move {
                if to.is_node_address && self.is_behind_nat(&to.node) {
                    let confirmed = env.timeout(CONFIRM_TIMEOUT, confirm()).await;
                    if !confirmed.unwrap_or(false) {
                        return Err(refusal);
                    }
                }
                directly().await
            })
        };
        let through = move |tunnel: Tunnel| -> Connecting<'a> {
            Box::pin(async move {
                let error = match tunnel.dial(&to.destination).await {
                    Ok(stream) => return Ok(Box::new(stream) as NodeStream),
                    Err(error) => error,
                };
                if error != DialError::NotAllowed {
                    return Err(io::Error::other(error));
                }
                unless_ambiguous(io::Error::other(error)).await
            })
        };
        let otherwise = move || {
            let why = "the address is private to the node's network";
            unless_ambiguous(io::Error::other(why))
        };
        self.reach(env, &to.node, &through, &otherwise).await
    }

    /// Connects through the node's tunnel. Without one it connects directly, unless a tunnel opens
    /// first: behind NAT, such an attempt usually gets no response. The caller bounds the time.
    async fn reach<'a>(
        &self,
        env: &Env,
        node: &str,
        through: &(dyn Fn(Tunnel) -> Connecting<'a> + Sync),
        directly: &(dyn Fn() -> Connecting<'a> + Sync),
    ) -> io::Result<NodeStream> {
        loop {
            let tunnel = luthier_env::select! {
                tunnel = self.open_tunnel(node) => tunnel,
                connected = async { directly().await } => match connected {
                    Err(error) if self.is_behind_nat(node) => {
                        let wait = self.reconnect_wait(node);
                        let next = env.timeout(wait, self.open_tunnel(node)).await;
                        next.map_err(|_| without_tunnel(node, &error))?
                    }
                    connected => return connected,
                },
            };
            match through(tunnel.clone()).await {
                Err(_) if tunnel.is_closed() => {}
                connected => return connected,
            }
        }
    }

    /// Waits until `node` has a tunnel that has not ended.
    async fn open_tunnel(&self, node: &str) -> Tunnel {
        loop {
            let opened = self.opened.notified();
            let tunnel = lock(&self.nodes)
                .get(node)
                .map(|entry| entry.tunnel.clone());
            if let Some(tunnel) = tunnel.filter(|tunnel| !tunnel.is_closed()) {
                return tunnel;
            }
            opened.await;
        }
    }

    fn reconnect_wait(&self, node: &str) -> Duration {
        let nodes = lock(&self.nodes);
        if nodes.get(node).is_some_and(|entry| entry.is_next_expected) {
            RECONNECT_WAIT
        } else {
            Duration::ZERO
        }
    }

    fn is_behind_nat(&self, node: &str) -> bool {
        let nodes = lock(&self.nodes);
        nodes.get(node).is_some_and(|entry| entry.is_behind_nat)
    }
}

fn without_tunnel(node: &str, direct: &io::Error) -> io::Error {
    let why = format!(
        "node {node} has no tunnel to this server, and a direct connection failed: {direct}"
    );
    io::Error::new(direct.kind(), why)
}

impl Registration {
    pub(crate) fn set_behind_nat(&self, is_behind_nat: bool) {
        self.update(|entry| entry.is_behind_nat = is_behind_nat);
    }

    /// Lets calls fail without waiting for a tunnel: the agent is down, or opens none any more.
    pub(crate) fn expect_no_tunnel(&self) {
        self.update(|entry| entry.is_next_expected = false);
    }

    fn update(&self, change: impl FnOnce(&mut Entry)) {
        let mut nodes = lock(&self.tunnels.nodes);
        if !self.replaced.is_cancelled()
            && let Some(entry) = nodes.get_mut(&self.node)
        {
            change(entry);
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut nodes = lock(&self.tunnels.nodes);
        if !self.replaced.is_cancelled() {
            nodes.remove(&self.node);
        }
    }
}

/// A dialer that passes a node's tunnel to another, which still authenticates the kubelet.
#[derive(Debug)]
pub(crate) struct TunnelDialer {
    env: Env,
    tunnels: Arc<Tunnels>,
    inner: Arc<dyn NodeDialer>,
}

impl TunnelDialer {
    pub(crate) fn wrap(
        env: &Env,
        tunnels: &Arc<Tunnels>,
        inner: Arc<dyn NodeDialer>,
    ) -> Arc<dyn NodeDialer> {
        Arc::new(Self {
            env: env.clone(),
            tunnels: tunnels.clone(),
            inner,
        })
    }
}

#[async_impl]
impl NodeDialer for TunnelDialer {
    async fn dial(&self, node: &NodeAddress) -> io::Result<NodeStream> {
        let inner = &*self.inner;
        let through = move |tunnel: Tunnel| {
            let node = node.clone().through(tunnel);
            async move { inner.dial(&node).await }.boxed()
        };
        let directly = move || inner.dial(node);
        (self
            .tunnels
            .reach(&self.env, &node.name, &through, &directly))
        .await
    }

    async fn dial_pod(&self, address: SocketAddr) -> Option<io::Result<NodeStream>> {
        self.inner.dial_pod(address).await
    }
}

#[cfg(test)]
mod tests;
