//! The start of a server's [`Backend`], over the fleet's protocol and ports.

use super::{
    AnyMember, Backend, Servers, no_backups,
    plugged::{Upkeep, check_features},
    ports::{Ports, cannot_listen},
    releases::{JoinGate, has_monitor, member_name},
};
use crate::{
    Mirror,
    fleet::{
        address::{Address, peer_address},
        connection::{CONNECT_TIMEOUT, Connection, check_same_fleet, parse_addresses, parse_token},
        error::{Error, ErrorKind, Result},
        machine::Machine,
        protocol::Request,
        server::records::{LEADER, SERVERS},
        terms::ADDRESS,
    },
};
use futures::future::BoxFuture;
use luthier_env::{CancelOnDrop, error_chain, message};
use luthier_macros::compiled_once;
use luthier_membership::{
    Authority, Backups, Folder, Keys, Loss, Member, PreparedMember, ServerMonitor, SharedMember,
    check_remote_join,
};
use luthier_pki::JoinToken;
use luthier_store::{Limits, Store};
use luthier_store_raft::{Network, RaftStore, Sickness};
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// Clients can fill 2 GiB of it without any limit.
const RAFT_QUOTA_BYTES: u64 = 2560 << 20;
/// The default quota of etcd.
const PLUGGED_QUOTA_BYTES: u64 = 2 << 30;

/// The settings that do not depend on the type of work.
#[derive(Default)]
pub(in crate::fleet::server) struct Membership {
    /// The servers and the token.
    pub(in crate::fleet::server) join: Option<(String, String)>,
    pub(in crate::fleet::server) backups: Option<Backups>,
    pub(in crate::fleet::server) accepted: Vec<Loss>,
    pub(in crate::fleet::server) quota: Option<u64>,
    pub(in crate::fleet::server) keeps_lost_voters: bool,
    pub(in crate::fleet::server) join_gate: Arc<JoinGate>,
    #[cfg(test)]
    pub(in crate::fleet::server) poses_as_earlier: bool,
    #[cfg(test)]
    pub(in crate::fleet::server) poses_as_previous: bool,
}

/// A function that starts a backend, and returns it with its store.
pub(in crate::fleet::server) type Open<S> = Box<
    dyn for<'a> FnOnce(
            &'a Membership,
            &'a Machine,
            Folder,
            &'a Ports,
        ) -> BoxFuture<'a, Result<(Backend, Arc<S>)>>
        + Send
        + Sync,
>;

pub(in crate::fleet::server) fn open_raft() -> Open<RaftStore> {
    Box::new(|settings, machine, folder, ports| Box::pin(settings.start(machine, folder, ports)))
}

pub(in crate::fleet::server) fn open_plugged(store: Arc<dyn Store>) -> Open<dyn Store> {
    Box::new(|settings, machine, folder, ports| {
        Box::pin(async move {
            let backend = settings.start_plugged(machine, folder, ports, store.clone());
            Ok((backend.await?, store))
        })
    })
}

impl Membership {
    #[compiled_once]
    async fn start(
        &self,
        machine: &Machine,
        folder: Folder,
        ports: &Ports,
    ) -> Result<(Backend, Arc<RaftStore>)> {
        let prepared = self.prepare(machine, folder, ports).await?;
        let mut seeds = Vec::new();
        for seed in prepared.seeds() {
            seeds.extend(peer_seeds(machine, seed.parse()?).await);
        }

        let tls = prepared.tls().clone();
        let own = peer_address(ports.bound);
        let peers = machine.platform.peers(own, tls.clone()).await;
        let peers = peers.map_err(|e| cannot_listen(own, e))?;
        let gate = self.join_gate.clone();
        let network = Network::new(peers.clone(), ports.advertised.clone().peer().to_string())
            .with_name(member_name(&ports.advertised.to_string()))
            .with_client_urls(ports.published())
            .with_join(seeds)
            .with_deferred_vote()
            .with_join_check(move |peer| gate.admits(peer));
        #[cfg(test)]
        let network = if self.poses_as_earlier {
            let mut earlier = network.with_name("");
            earlier.defers_vote = false;
            earlier
        } else if self.poses_as_previous {
            network.with_name(format!("v2/{}", ports.advertised))
        } else {
            network
        };

        match prepared.start(network).await {
            Ok(member) => {
                let store = member.store().clone();
                let raft = store.clone();
                let disk = move || raft.sickness();
                let monitor =
                    monitor(machine, store.clone(), member.authority(), ports, disk).await;
                let mut others = store.members().await.unwrap_or_default();
                others.retain(|it| it.id != store.member());
                if others.is_empty() || others.iter().any(has_monitor) {
                    let raft = store.clone();
                    monitor.expect_others_unless(move || raft.serves_alone());
                }

                let backend = Backend {
                    monitor,
                    store: store.clone(),
                    quota: self.raft_quota(),
                    authority: member.authority().clone(),
                    roster: member.roster().clone(),
                    tls,
                    servers: Servers::Raft(store.clone()),
                    save: (self.backups.clone()).map(|it| Arc::new(member.backing_up(it)) as _),
                    member: AnyMember::Raft(member, peers),
                };
                Ok((backend, store))
            }
            Err(error) => {
                // The program may apply the remedy, and start again at once.
                peers.close().await;
                Err(Error::membership(error))
            }
        }
    }

    async fn prepare(
        &self,
        machine: &Machine,
        folder: Folder,
        ports: &Ports,
    ) -> Result<PreparedMember> {
        let options = machine
            .platform
            .store_options()
            .with_lost_voter_removal(!self.keeps_lost_voters)
            .with_limits(Limits::default().with_quota(self.raft_quota()));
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
            let stored = builder.stored_keys().map_err(Error::membership)?;
            let request = Request::JoinServerV2;
            #[cfg(test)]
            let request = if self.poses_as_earlier {
                Request::JoinServer
            } else {
                request
            };

            let fleet = Connection::new(machine, seeds.clone(), &token)?;
            check_loopback(machine, &seeds, ports.peer_ip(), &[]).await?;
            let keys = keys(&fleet, stored, &token, request).await?;
            check_loopback(machine, &seeds, None, &fleet.listed()).await?;
            builder = builder.with_join(keys, seeds.iter().map(Address::to_string).collect());
        }
        builder.prepare().map_err(Error::membership)
    }

    fn raft_quota(&self) -> u64 {
        self.quota.unwrap_or(RAFT_QUOTA_BYTES)
    }

    async fn start_plugged(
        &self,
        machine: &Machine,
        folder: Folder,
        ports: &Ports,
        store: Arc<dyn Store>,
    ) -> Result<Backend> {
        if self.backups.is_some() {
            return Err(no_backups());
        }
        let env = &machine.env;
        check_no_raft(machine, &folder)?;
        check_features(env, &*store).await?;
        let member = self.share(machine, folder, store).await?;
        let store = member.store().clone();

        let disk = || None;
        let monitor = monitor(machine, store.clone(), member.authority(), ports, disk).await;

        let listings = Mirror::start(env, store.clone(), SERVERS);
        let upkeep = Upkeep {
            env: env.clone(),
            store: store.clone(),
            monitor: monitor.clone(),
            listings: listings.clone(),
            addresses: ports.published(),
        };
        upkeep.expect_listed().await;
        if let Err(error) = upkeep.renew_listing().await {
            tracing::warn!(error = error_chain(&error), "this server is not listed yet");
        }
        let stop = CancelOnDrop::default();
        let stopped = stop.0.cancelled();
        let running = async {
            luthier_env::select! {
                () = stopped => {}
                () = upkeep.run() => {}
            }
        };
        env.spawn("store upkeep", running).detach();

        let limit = store.quota().and_then(|quota| quota.limit());
        Ok(Backend {
            quota: limit
                .into_iter()
                .chain(self.quota)
                .min()
                .unwrap_or(PLUGGED_QUOTA_BYTES),
            store,
            monitor,
            authority: member.authority().clone(),
            roster: member.roster().clone(),
            tls: member.tls().clone(),
            servers: Servers::Plugged(listings),
            save: None,
            member: AnyMember::Plugged(member, stop),
        })
    }

    async fn share(
        &self,
        machine: &Machine,
        folder: Folder,
        store: Arc<dyn Store>,
    ) -> Result<SharedMember> {
        let mut builder = SharedMember::builder(folder, store);
        for loss in &self.accepted {
            builder = builder.with_accepted_loss(*loss);
        }
        if let Some((servers, token)) = &self.join {
            let seeds = parse_addresses(servers)?;
            let token = parse_token(token)?;
            let found = builder.find_keys(&token).await.map_err(Error::plugged)?;
            let fleet = Connection::new(machine, seeds, &token)?;
            let keys = keys(&fleet, found, &token, Request::JoinPluggedServer).await?;
            builder = builder.with_join(keys);
        }
        builder.start().await.map_err(Error::plugged)
    }
}

/// Starts the comparison with the other servers, from which `authority` then takes the time.
async fn monitor(
    machine: &Machine,
    store: Arc<dyn Store>,
    authority: &Authority,
    ports: &Ports,
    disk: impl Fn() -> Option<Sickness> + Send + Sync + 'static,
) -> Arc<ServerMonitor> {
    let name = ports.advertised.to_string();
    let monitor = ServerMonitor::start(&machine.env, store, "fleet", &name, &[LEADER], disk).await;
    authority.follow(&monitor);
    Arc::new(monitor)
}

/// Rejects a join across machines in which this server is at loopback, or all `members` are.
async fn check_loopback(
    machine: &Machine,
    seeds: &[Address],
    own: Option<IpAddr>,
    members: &[Address],
) -> Result<()> {
    // One other address is enough to join, and a host name may resolve differently here.
    let loopback = |one: &Address| one.as_ip().map(|at| at.ip()).filter(IpAddr::is_loopback);
    let members: Option<Vec<_>> = members.iter().map(loopback).collect();
    let Err(error) = check_remote_join(own, &members.unwrap_or_default()) else {
        return Ok(());
    };

    for seed in seeds {
        let found = machine.env.timeout(CONNECT_TIMEOUT, seed.resolve(machine));
        let is_remote = |at: &SocketAddr| machine.platform.is_remote(at.ip());
        if !matches!(found.await, Ok(Ok(all)) if all.iter().all(is_remote)) {
            return Ok(());
        }
    }
    let why = message!(
        "its servers are on other machines, but {}: pass an address of their network to {ADDRESS}",
        error.reason()
    );
    Err(Error::new(ErrorKind::Invalid, "join", "the fleet", why))
}

/// Returns the keys of the fleet of `token`. Unless they were `found`, it asks `fleet` for them.
async fn keys(
    fleet: &Connection,
    found: Option<Keys>,
    token: &JoinToken,
    request: Request,
) -> Result<Keys> {
    let keys = match found {
        Some(keys) => keys,
        None => match fleet.call_until_available(&request).await {
            Err(error) if error.is_unknown_request() => {
                fleet.call_until_available(&Request::JoinServer).await?
            }
            result => result?,
        },
    };
    check_same_fleet(token, keys.certificate())?;
    Ok(keys)
}

/// Rejects a directory with a Raft store and no identity. An identity names its kind of store.
fn check_no_raft(machine: &Machine, folder: &Folder) -> Result<()> {
    let identity = folder.load::<serde::de::IgnoredAny>();
    let directory = machine.platform.directory();
    if identity.map_err(Error::plugged)?.is_some()
        || directory.is_some_and(|it| !it.join("store").is_dir())
        || !RaftStore::exists_on(&*machine.disk("store")?).unwrap_or(false)
    {
        return Ok(());
    }
    let why = "the folder `store` has Raft's data, which cannot move to the store of `with_store`";
    Err(Error::new(ErrorKind::Invalid, "start", "the server", why))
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
