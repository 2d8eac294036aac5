//! The servers as clients see, remove and move them.

use super::{Servers, releases::has_monitor};
use crate::fleet::{
    address::{Address, parse_advertised},
    error::{Error, ErrorKind, Result},
    protocol::ServerStatus,
    server::records::SERVERS,
};
use luthier_membership::{MachineEvidence, MachineState, ServerMonitor};
use luthier_store::{MemberRefusal, MemberStatus, Membership, Store, StoreExt};
use luthier_store_raft::RaftStore;

impl Servers {
    /// Lists the servers in the order of their addresses.
    pub(in crate::fleet::server) async fn list(
        &self,
        monitor: &ServerMonitor,
    ) -> Result<Vec<ServerStatus>> {
        // This read also brings the members up to date.
        let live = monitor.live_servers().await.map_err(Error::membership)?;
        let mut silence = MachineEvidence::default();
        silence.is_silent = true;
        let status =
            |address: &str, has_monitor: bool, member: Option<&MemberStatus>| ServerStatus {
                address: address.to_owned(),
                health: (live.get(address).copied()).or(has_monitor.then(|| silence.health())),
                votes: member.is_some_and(|it| it.votes),
                leads: member.is_some_and(|it| it.leads),
            };

        let mut all = match self {
            Self::Raft(store) => {
                let members = store.members().await.map_err(Error::store)?;
                let each = |it: &MemberStatus| status(&address_of(it), has_monitor(it), Some(it));
                Vec::from_iter(members.iter().map(each))
            }
            Self::Plugged(listings) => {
                let listings = listings.list().into_iter();
                Vec::from_iter(listings.map(|it| status(it.name(), it.has_monitor, None)))
            }
        };
        // A server that starts with a wrong clock does not list itself.
        if matches!(self, Self::Plugged(_)) {
            all.extend(live.keys().map(|address| status(address, true, None)));
        }
        all.sort_by(|a, b| a.address.cmp(&b.address));
        all.dedup_by(|a, b| a.address == b.address);

        let is_silent = |it: &ServerStatus| it.health == Some(silence.health());
        if all.iter().any(is_silent) && monitor.is_store_full().await.map_err(Error::membership)? {
            for server in all.iter_mut().filter(|it| is_silent(it)) {
                server.health = None;
            }
        }
        Ok(all)
    }

    /// Removes the server at `address`, unless it is known to be live.
    pub(in crate::fleet::server) async fn remove(
        &self,
        monitor: &ServerMonitor,
        store: &dyn Store,
        address: &str,
    ) -> Result<()> {
        let address = &parse_advertised(address)?.to_string();
        let live = monitor.live_servers().await.map_err(Error::membership)?;
        if live.contains_key(address) {
            let why = advice_for_live(&self.list(monitor).await?, address);
            return Err(Error::new(ErrorKind::Invalid, "remove", address, why));
        }

        require_space(monitor, "remove", address).await?;

        match self {
            Self::Raft(raft) => match member_at(raft, address).await? {
                Some(member) => {
                    let removed = raft.remove_member(member.id).await;
                    removed.map_err(|e| refusal("remove", address, e))
                }
                None => Ok(()),
            },
            Self::Plugged(_) => {
                let deleted = store.delete(format!("{SERVERS}{address}")).await;
                deleted.map(drop).map_err(Error::store)
            }
        }
    }

    /// Makes the others dial the lost server of the address `from` at `to`.
    pub(in crate::fleet::server) async fn relocate(
        &self,
        monitor: &ServerMonitor,
        from: &str,
        to: &str,
    ) -> Result<()> {
        let from = &parse_advertised(from)?.to_string();
        let to = parse_advertised(to)?;
        let refuse = |kind, why: &str| Err(Error::new(kind, "move", from, why));
        let Self::Raft(raft) = self else {
            let why = "a server on a shared store lists its new address itself; remove the old one";
            return refuse(ErrorKind::Invalid, why);
        };
        if to.port() == 0 {
            return refuse(ErrorKind::Invalid, "the new address has the port 0");
        }

        let servers = self.list(monitor).await?;
        let Some(member) = member_at(raft, from).await? else {
            // This may repeat a call that has succeeded.
            return match member_at(raft, &to.to_string()).await? {
                Some(_) => Ok(()),
                None => refuse(ErrorKind::NotFound, "no server has this address"),
            };
        };
        let peer = to.clone().peer().to_string();
        if member.address == peer {
            return Ok(());
        }
        let members = raft.members().await.map_err(Error::store)?;
        let collides = |it: &&MemberStatus| it.id != member.id && shares_port(it, &to);
        if let Some(other) = members.iter().find(collides) {
            let why = format!(
                "a server needs its port and the next, and another member, listed as {}, has one \
                 of those of {to}",
                address_of(other)
            );
            return refuse(ErrorKind::Invalid, &why);
        }
        let health = servers.iter().find(|it| it.address == *from);
        match health.and_then(|it| it.health).map(|it| it.state) {
            Some(MachineState::Lost) => {
                let updated = raft.update_member(member.id, &peer).await;
                updated.map_err(|e| refusal("move", from, e))
            }
            Some(_) => refuse(ErrorKind::Invalid, advice_for_live(&servers, from)),
            None => {
                require_space(monitor, "move", from).await?;
                let why = "its release reports no health; call `update_member` on `Server::store`";
                refuse(ErrorKind::Invalid, why)
            }
        }
    }
}

/// Says how to go on with the live server at `address`. Only a majority can list it as lost.
fn advice_for_live(servers: &[ServerStatus], address: &str) -> &'static str {
    let voters = Vec::from_iter(servers.iter().filter(|it| it.votes));
    if servers.len() == 1 {
        "the server is live, and the only one; to move it, restart it with the new address"
    } else if voters.len() < 3 && voters.iter().any(|it| it.address == address) {
        "the server is live, and the others are no majority without it; first add servers until \
         three vote"
    } else {
        "the server is live; stop it, and wait until it is listed as lost"
    }
}

/// Returns whether a server at `address` would need one of the two ports of `member`.
fn shares_port(member: &MemberStatus, address: &Address) -> bool {
    // Raft's address counts, because a moved member publishes its new one only when it starts.
    let next = address.clone().peer();
    [address.clone(), next.clone(), next.peer()]
        .iter()
        .any(|it| member.address.eq_ignore_ascii_case(&it.to_string()))
}

/// Fails while a server that has no record of its health may lack only the space for one.
async fn require_space(monitor: &ServerMonitor, op: &'static str, address: &str) -> Result<()> {
    if monitor.is_store_full().await.map_err(Error::membership)? {
        let why = "the store is full, so a live server cannot show that; delete work first";
        return Err(Error::new(ErrorKind::Invalid, op, address, why));
    }
    Ok(())
}

async fn member_at(store: &RaftStore, address: &str) -> Result<Option<MemberStatus>> {
    let members = store.members().await.map_err(Error::store)?;
    Ok(members.into_iter().find(|it| address_of(it) == address))
}

/// Returns the address that a member advertises. Until it has published one, that follows from
/// Raft's, which has the next port.
pub(in crate::fleet::server) fn address_of(member: &MemberStatus) -> String {
    let derived = || {
        let (host, port) = member.address.rsplit_once(':')?;
        Some(format!(
            "{host}:{}",
            port.parse::<u16>().ok()?.checked_sub(1)?
        ))
    };
    let published = member.client_urls.first().cloned();
    published.or_else(derived).unwrap_or_default()
}

/// Converts an error of Raft. No other server would accept a change that it has refused.
fn refusal(op: &'static str, address: &str, error: luthier_store::Error) -> Error {
    use MemberRefusal::{AddressTaken, QuorumAtRisk};
    match error.kind() {
        luthier_store::ErrorKind::Member(AddressTaken | QuorumAtRisk) => {
            Error::new(ErrorKind::Invalid, op, address, error)
        }
        _ => Error::store(error),
    }
}
