//! The start of a server's [`Member`], over the fleet's protocol and ports.

use crate::fleet::{
    address::{Address, peer_address},
    connection::{CONNECT_TIMEOUT, Connection, check_same_fleet, parse_addresses, parse_token},
    error::{Error, ErrorKind, Result},
    machine::{Machine, PeerPort},
    protocol::Request,
};
use luthier_macros::compiled_once;
use luthier_membership::{Backups, Folder, Loss, Member, PreparedMember};
use luthier_store::Limits;
use luthier_store_raft::{Network, Options, Tls};
use std::{net::SocketAddr, sync::Arc};

const STORE_QUOTA_BYTES: u64 = 2 << 30;

/// The settings that do not depend on the type of work.
#[derive(Default)]
pub(super) struct Membership {
    /// The servers and the token.
    pub(super) join: Option<(String, String)>,
    pub(super) backups: Option<Backups>,
    pub(super) accepted: Vec<Loss>,
}

pub(super) struct Joined {
    pub(super) member: Member,
    pub(super) tls: Tls,
    pub(super) peers: Arc<dyn PeerPort>,
}

impl Membership {
    #[compiled_once]
    pub(super) async fn start(
        &self,
        machine: &Machine,
        folder: Folder,
        address: SocketAddr,
        bound: SocketAddr,
    ) -> Result<Joined> {
        let prepared = self.prepare(machine, folder).await?;
        let mut seeds = Vec::new();
        for seed in prepared.seeds() {
            seeds.extend(peer_seeds(machine, seed.parse()?).await);
        }

        let tls = prepared.tls().clone();
        let own = peer_address(bound);
        let peers = machine.platform.peers(own, tls.clone()).await;
        let peers = peers.map_err(|e| cannot_listen(own, e))?;
        let network = Network::new(peers.clone(), peer_address(address).to_string())
            .with_client_urls([address.to_string()])
            .with_join(seeds);

        match prepared.start(network).await {
            Ok(member) => Ok(Joined { member, tls, peers }),
            Err(error) => {
                // The program may apply the remedy, and start again at once.
                peers.close().await;
                Err(Error::membership(error))
            }
        }
    }

    async fn prepare(&self, machine: &Machine, folder: Folder) -> Result<PreparedMember> {
        let options =
            Options::default().with_limits(Limits::default().with_quota(STORE_QUOTA_BYTES));
        let mut builder = Member::builder(folder, machine.disk("store")?).with_options(options);
        for loss in &self.accepted {
            builder = builder.with_accepted_loss(*loss);
        }
        if let Some(backups) = &self.backups {
            builder = builder.with_backups(backups.clone());
        }

        if let Some((servers, token)) = &self.join {
            let seeds = parse_addresses(servers)?;
            let token = parse_token(token)?;
            let keys = match builder.stored_keys().map_err(Error::membership)? {
                Some(keys) => keys,
                None => {
                    let fleet = Connection::new(machine, seeds.clone(), &token)?;
                    fleet.call_until_available(&Request::JoinServer).await?
                }
            };
            check_same_fleet(&token, keys.certificate())?;
            builder = builder.with_join(keys, seeds.iter().map(Address::to_string).collect());
        }
        builder.prepare().map_err(Error::membership)
    }
}

/// Returns the addresses at which Raft asks `seed` for membership.
///
/// Its transport resolves a name at each connection, but uses only the first address that accepts,
/// which may be this server's. So it also gets all that the name has now.
async fn peer_seeds(machine: &Machine, seed: Address) -> Vec<String> {
    let peer = seed.peer();
    let mut seeds = vec![peer.to_string()];
    if let Address::Name(..) = peer {
        let found = machine.env.timeout(CONNECT_TIMEOUT, peer.resolve(machine));
        match found
            .await
            .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
        {
            Ok(found) => seeds.extend(found.iter().map(SocketAddr::to_string)),
            // A server that is a member already needs no seed.
            Err(error) => tracing::warn!(%peer, %error, "cannot resolve a server's name"),
        }
    }
    seeds
}

pub(super) fn cannot_listen(address: SocketAddr, cause: std::io::Error) -> Error {
    Error::new(ErrorKind::Failed, "listen on", address.to_string(), cause)
}
