//! Network policy on nftables.

mod flows;
mod rules;

use crate::{Nft, NodeId, netlink::Netlink, nfnetlink::Socket, nft::LoadFailure};
use async_trait::async_trait;
use luthier_env::Env;
use luthier_net::{Error, ErrorKind, PolicyDataplane, PolicyDelta, PolicyState, Result};
use rules::Layout;
use std::{io, sync::Arc};
use tokio::sync::Mutex;

/// A [`PolicyDataplane`] in the kernel: one nftables table, `inet luthier-ID-policy`, which exists
/// only while a pod is isolated.
///
/// A verdict map leads from a pod's address to a chain of its rules. Only the first packet of a
/// connection goes through that chain.
///
/// # Expected flow
/// [`open`](Self::open), then the flow of the trait. Dropping it leaves the table in force;
/// [`purge`](Self::purge) or [`clear`](PolicyDataplane::clear) removes it.
///
/// # Guarantees
/// - A change or a resync is one transaction. It ends the connections that are no longer allowed,
///   and no others.
/// - Rules see a destination after DNAT, and a source before this node's SNAT. A connection to port
///   53 of an address in the set [`CLUSTER_DNS`](Self::CLUSTER_DNS) that is redirected to the node
///   itself also matches by that address.
/// - A pod is denied everything in a direction, with a warning in the log, if that needs more than
///   1,000 nftables rules or 10,000 port ranges after merging.
/// - The node reaches its pods whatever their rules, unless it [relays](Self::RELAYED_MARK) a
///   client. A pod's egress rules apply to the node too.
/// - While the table exists, pods cannot use IPv6 link-local addresses except for neighbour
///   discovery, and the node's bridge passes no IP multicast or broadcast between them.
///
/// # Assumptions
/// `CAP_NET_ADMIN`. The pods' packets pass the `forward` or `input` hook of this network namespace,
/// and pods cannot forge their addresses. Connections are tracked before the table is loaded, as
/// they are wherever there is a NAT rule; otherwise loading it ends the isolated pods' TCP
/// connections.
///
/// # Examples
///
/// ```no_run
/// use luthier_net::{PodPolicy, PolicyDataplane, PolicyState};
/// use luthier_net_linux::{Nft, NftPolicies, NodeId};
///
/// # async fn start(env: luthier_env::Env) -> luthier_net::Result<()> {
/// let policies = NftPolicies::open(&env, Nft::find(&env)?, NodeId::new(1))?;
/// let deny_ingress = PodPolicy::new(Some(vec![]), None);
/// policies.resync(&PolicyState::new(1).with_pod([10, 42, 0, 2].into(), deny_ingress)).await
/// # }
/// ```
#[derive(Debug)]
pub struct NftPolicies {
    env: Env,
    nft: Nft,
    id: NodeId,
    table: Mutex<Table>,
    load_failure: LoadFailure,
}

#[derive(Debug)]
struct Table {
    socket: Socket,
    state: Arc<PolicyState>,
    /// `None` while the kernel's copy is unknown: at first, and after a failed or dropped call.
    loaded: Option<Loaded>,
}

#[derive(Debug, Default)]
struct Loaded {
    layout: Layout,
    /// The table as nft listed it after the last change.
    listing: String,
    /// An nftables generation at which the listing was right.
    generation: u32,
}

impl NftPolicies {
    /// The name of the set in [`PolicyState::peers`] with the addresses of a DNS that the node
    /// serves.
    pub const CLUSTER_DNS: &str = "cluster-dns";
    /// The `SO_MARK` of a socket on which the node relays a client from elsewhere. Ingress rules
    /// apply to such a connection, with the node's address as its source.
    pub const RELAYED_MARK: u32 = 0x4c52_0000;

    /// Prepares the dataplane of the node `id` in the network namespace of the calling thread.
    /// Nothing changes before the first resync.
    ///
    /// # Errors
    /// [`ErrorKind::Denied`] without `CAP_NET_ADMIN`, [`ErrorKind::Failed`] if the kernel has no
    /// nftables.
    pub fn open(env: &Env, nft: Nft, id: NodeId) -> Result<Self> {
        let socket = Socket::open().map_err(|e| Error::io("open", "nftables", e))?;
        let mut table = Table {
            socket,
            state: Arc::default(),
            loaded: None,
        };
        table.generation()?;
        Ok(Self {
            env: env.clone(),
            nft,
            id,
            table: Mutex::new(table),
            load_failure: LoadFailure::default(),
        })
    }

    /// Reports whether the last resync has loaded the table.
    ///
    /// # Errors
    /// The error of that resync, with the remedy.
    pub fn status(&self) -> Result<()> {
        self.load_failure.status()
    }

    /// Deletes the table of the node `id`. Succeeds if there is none.
    ///
    /// # Errors
    /// Those of [`Nft::run`].
    pub async fn purge(nft: &Nft, id: NodeId) -> Result<()> {
        nft.delete_table("inet", &rules::table_name(id)).await
    }

    async fn load(&self, table: &mut Table, state: PolicyState) -> Result<()> {
        let (state, previous) = (Arc::new(state), table.loaded.take());
        let known = previous.as_ref().map(|loaded| &loaded.layout);
        let layout = Layout::of(&state, known);
        if known == Some(&layout) {
            (table.state, table.loaded) = (state, previous);
            return Ok(());
        }
        // The listing below would otherwise take another program's change for one of ours.
        let intact = match &previous {
            Some(loaded) => self.check(table, loaded).await.is_ok(),
            None => false,
        };
        let script = layout.script(self.id, known.filter(|_| intact));
        self.nft.run(&script).await?;
        let mut loaded = Loaded {
            layout,
            ..Loaded::default()
        };
        if !loaded.layout.is_empty() {
            if !intact || flows::may_revoke(&table.state, &state) {
                self.end_denied_flows(state.clone()).await?;
            }
            loaded.generation = table.generation()?;
            loaded.listing = self.list().await?;
        }
        (table.state, table.loaded) = (state, Some(loaded));
        Ok(())
    }

    /// Returns an nftables generation at which the table was as `loaded` has it.
    async fn check(&self, table: &mut Table, loaded: &Loaded) -> Result<u32> {
        if loaded.layout.is_empty() {
            return Ok(loaded.generation);
        }
        let generation = table.generation()?;
        if generation == loaded.generation || self.list().await.is_ok_and(|l| l == loaded.listing) {
            return Ok(generation);
        }
        Err(self.failure("verify", "another program changed or deleted the table"))
    }

    async fn list(&self) -> Result<String> {
        let name = rules::table_name(self.id);
        self.nft.run(&format!("list table inet {name}\n")).await
    }

    async fn end_denied_flows(&self, state: Arc<PolicyState>) -> Result<()> {
        let error = |source| Error::io("delete", "conntrack entries", source);
        // Opened here, because a pool thread may be in another network namespace.
        let mut socket = Socket::open().map_err(error)?;
        let netlink = Netlink::open().map_err(error)?;
        let work = move || {
            let own = netlink.addresses()?.into_iter().map(|(_, a)| a.addr());
            flows::delete_denied(&mut socket, &state, &own.collect())
        };
        let result = self.env.blocking(work).await;
        let result = result.unwrap_or_else(|_| Err(io::Error::other("the task panicked")));
        result.map_err(error)
    }

    fn failure(&self, op: &'static str, why: &str) -> Error {
        let kind = ErrorKind::Failed(why.into());
        Error::new(kind, op, rules::table_name(self.id))
    }
}

impl Table {
    /// Returns the number that the kernel increases with every nftables transaction.
    fn generation(&mut self) -> Result<u32> {
        self.socket
            .generation()
            .map_err(|e| Error::io("read", "the nftables generation", e))
    }
}

#[async_trait]
impl PolicyDataplane for NftPolicies {
    async fn apply(&self, delta: &PolicyDelta) -> Result<()> {
        let mut table = self.table.lock().await;
        let mut state = PolicyState::clone(&table.state);
        let applied = state.apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", rules::table_name(self.id)))?;
        self.load(&mut table, state).await
    }

    async fn resync(&self, full: &PolicyState) -> Result<()> {
        let mut table = self.table.lock().await;
        table.loaded = None;
        let loaded = self.load(&mut table, full.clone()).await;
        self.load_failure.record(loaded)
    }

    /// Reads the table back only if some program has changed nftables since the last check.
    async fn verify(&self) -> Result<()> {
        let mut table = self.table.lock().await;
        let Some(mut loaded) = table.loaded.take() else {
            return Err(self.failure("verify", "the table needs a resync"));
        };
        loaded.generation = self.check(&mut table, &loaded).await?;
        table.loaded = Some(loaded);
        Ok(())
    }
}
