//! A server: a member of the store, the API, and a candidate for scheduling.

mod agents;
mod api;
mod cleanup;
mod listener;
mod network;
mod records;

use super::{
    authority::{Authority, Role, Secrets, check_same_fleet, parse_token},
    connection::{Connection, parse_address, parse_addresses},
    error::{Error, ErrorKind, Result},
    machine::Machine,
    network::NetworkSettings,
    protocol::{Offer, Request},
    state_file::StateFile,
    status::Entry,
    work::Spec,
};
use crate::{Mirror, SchedulingLoop, StoreElector};
use agents::Agents;
use api::Api;
use cleanup::Cleanup;
use listener::Gate;
use luthier_core::{Leadership, Options, Runner, lead};
use luthier_env::{Cancel, CancelOnDrop, Env, Task};
use luthier_macros::compiled_once;
use luthier_sched::{Scheduler, plugins};
use luthier_store::Limits;
use luthier_store_raft::{Network, RaftStore, Tls};
use records::{AGENTS, BY_AGENT, HOSTS, LEADER, WORK};
use serde::{Deserialize, Serialize};
use std::{fmt, net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration};

const DEFAULT_AGENT_TIMEOUT: Duration = Duration::from_secs(15);
/// The shortest lets an agent give up on one silent server, and reach the next.
const AGENT_TIMEOUT_SECONDS: RangeInclusive<u64> = 10..=86_400;
const LEADER_TTL: Duration = Duration::from_secs(6);
const STORE_QUOTA_BYTES: u64 = 2 << 30;
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running server of a fleet. Dropping it stops it without waiting.
///
/// Every server serves clients and agents, and one of them schedules. All of that needs a majority
/// of the servers, so three survive the loss of one.
pub struct Server {
    authority: Arc<Authority>,
    store: Arc<RaftStore>,
    stop: CancelOnDrop,
    tasks: Vec<Task<()>>,
    _file: StateFile,
}

/// The settings of a [`Server`] for work of the type `W`.
#[must_use = "nothing runs before start()"]
pub struct ServerBuilder<W> {
    machine: Machine,
    address: String,
    /// The servers and the token.
    join: Option<(String, String)>,
    agent_timeout: Duration,
    network: Option<NetworkSettings>,
    add_scheduler: AddScheduler<W>,
}

type AddScheduler<W> = Box<dyn Fn(&mut Runner, Mirror<Entry<W>>, Mirror<Offer>) + Send + Sync>;

/// The content of a server's file.
#[derive(Serialize, Deserialize)]
struct Identity {
    secrets: Secrets,
    /// The servers that it joined. Without them, a server with an empty store starts a new fleet.
    seeds: Vec<SocketAddr>,
}

impl Server {
    /// Returns the settings of a server at `address`, an `IP:PORT` of the machine that all others
    /// can reach. Raft uses the next port.
    pub fn builder<W: Spec>(machine: &Machine, address: &str) -> ServerBuilder<W> {
        ServerBuilder {
            machine: machine.clone(),
            address: address.to_owned(),
            join: None,
            agent_timeout: DEFAULT_AGENT_TIMEOUT,
            network: None,
            add_scheduler: adding(plugins::kubernetes),
        }
    }

    /// Returns the token for `role`, which is the same on all servers. Keep it secret.
    pub fn token(&self, role: Role) -> String {
        self.authority.token(role).to_string()
    }

    /// Returns the store, for backups, for removing a dead server, and for keys of your own. The
    /// fleet's keys start with `fleet/`.
    pub fn store(&self) -> &Arc<RaftStore> {
        &self.store
    }

    /// Waits until the server cannot go on, because its disk failed or it was removed from the
    /// store's members.
    pub async fn stopped(&self) -> Error {
        let cause = self.store.stopped().await;
        Error::new(ErrorKind::Failed, "run", "the server", cause)
    }

    /// Closes the API, hands over leadership, and closes the store.
    pub async fn stop(self) {
        self.stop.0.cancel();
        futures::future::join_all(self.tasks).await;
        self.store.close().await;
    }
}

impl<W: Spec> ServerBuilder<W> {
    /// Joins the fleet of `servers`, one or more `IP:PORT` separated by commas, with its
    /// [server token](Role::Server). Without this, an empty directory starts a new fleet.
    pub fn with_join(mut self, servers: &str, token: &str) -> Self {
        self.join = Some((servers.to_owned(), token.to_owned()));
        self
    }

    /// Sets the function that makes a scheduler for each term of leadership. The default is
    /// [`plugins::kubernetes`].
    pub fn with_scheduler<S: Scheduler>(
        mut self,
        new: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.add_scheduler = adding(new);
        self
    }

    /// Sets the silence after which an agent's work moves, from 10 s to a day. The default is 15 s.
    /// Give all servers the same.
    pub fn with_agent_timeout(mut self, timeout: Duration) -> Self {
        self.agent_timeout = timeout;
        self
    }

    /// Gives the fleet a network. The first server that has this setting stores it for all, and a
    /// server with another fails to start as [`Invalid`](ErrorKind::Invalid).
    pub fn with_network(mut self, settings: NetworkSettings) -> Self {
        self.network = Some(settings);
        self
    }

    /// Starts the server, and returns once it is a voter. That needs a majority, so start the
    /// servers of a stopped fleet concurrently.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) for a malformed address, token or timeout.
    /// - [`Denied`](ErrorKind::Denied) if the token is not the server token of the fleet that the
    ///   other servers, or the directory, belong to.
    /// - [`Failed`](ErrorKind::Failed) if a port or the directory cannot be used.
    pub async fn start(self) -> Result<Server> {
        let env = &self.machine.env;
        let address = parse_address(&self.address)?;
        let layout = self.network.as_ref().map(NetworkSettings::layout);
        let layout = layout.transpose()?;
        if !AGENT_TIMEOUT_SECONDS.contains(&self.agent_timeout.as_secs()) {
            let why = format!("{:?} is not from 10 s to a day", self.agent_timeout);
            let subject = "the agent timeout";
            return Err(Error::new(ErrorKind::Invalid, "use", subject, why));
        }

        let file = StateFile::open(&self.machine, "server")?;
        let sockets = self.machine.platform.listen(address).await;
        let sockets = sockets.map_err(|e| cannot_listen(address, e))?;
        let identity = self.identity(&file).await?;
        let authority = Arc::new(Authority::new(env, identity.secrets)?);
        let tls = authority.server_tls()?;
        let store = open_store(&self.machine, address, tls.clone(), &identity.seeds).await?;

        if let Some(layout) = layout
            && let Err(error) = network::record(env, &*store, layout).await
        {
            store.close().await;
            return Err(error);
        }

        let work = Mirror::<Entry<W>>::builder(env, store.clone(), WORK)
            .with_index(BY_AGENT, |entry| entry.status.agents())
            .start();
        let agents = Agents {
            store: store.clone(),
            timeout: self.agent_timeout,
        };
        let api = Api {
            env: env.clone(),
            store: store.clone(),
            authority: authority.clone(),
            agents,
            network: network::Network::new(env, store.clone(), work.clone()),
            work: work.clone(),
        };
        let gate = Gate::new(env, &tls, authority.clone(), store.clone(), Arc::new(api));

        let stop = CancelOnDrop::default();
        let terms = schedule(env, &store, address, work, self.add_scheduler, &stop.0)?;
        let serving = env.spawn("fleet API", gate.serve(sockets, stop.0.clone()));
        Ok(Server {
            authority,
            store,
            stop,
            tasks: vec![terms, serving],
            _file: file,
        })
    }

    /// Loads the fleet's secrets, or else fetches or creates them.
    async fn identity(&self, file: &StateFile) -> Result<Identity> {
        let stored = file.load::<Identity>()?;
        let identity = match (stored, &self.join) {
            (Some(stored), None) => return Ok(stored),
            (None, None) => Identity {
                secrets: Secrets::generate(&self.machine.env)?,
                seeds: vec![],
            },
            (stored, Some((servers, token))) => {
                let seeds = parse_addresses(servers)?;
                let token = parse_token(token)?;
                let secrets = if let Some(Identity { secrets, .. }) = stored {
                    check_same_fleet(&token, secrets.certificate())?;
                    secrets
                } else {
                    let fleet = Connection::new(&self.machine, seeds.clone(), &token, None)?;
                    fleet.call_until_available(&Request::JoinServer).await?
                };
                Identity { secrets, seeds }
            }
        };
        file.save(&identity).await?;
        Ok(identity)
    }
}

fn adding<W: Spec, S: Scheduler>(new: impl Fn() -> S + Send + Sync + 'static) -> AddScheduler<W> {
    Box::new(move |runner, work, hosts| {
        runner.add(SchedulingLoop::new(new(), work, hosts), Options::default());
    })
}

/// Opens the store, and waits until this member votes.
#[compiled_once]
async fn open_store(
    machine: &Machine,
    address: SocketAddr,
    tls: Tls,
    seeds: &[SocketAddr],
) -> Result<Arc<RaftStore>> {
    let own = peer_address(&address);
    let transport = machine.platform.peers(own, tls).await;
    let transport = transport.map_err(|e| cannot_listen(own, e))?;
    let network = Network::new(transport, own.to_string())
        .with_client_urls([address.to_string()])
        .with_join(seeds.iter().map(|seed| peer_address(seed).to_string()));

    let disk = machine.platform.disk("store");
    let disk = disk.map_err(|e| Error::new(ErrorKind::Failed, "open", "the store", e))?;
    let failed = |e| Error::new(ErrorKind::Failed, "open", "the store", e);
    let limits = Limits::default().with_quota(STORE_QUOTA_BYTES);
    let options = luthier_store_raft::Options::default().with_limits(limits);
    let store = RaftStore::open_member(&machine.env, disk, options, network).await;
    let store = store.map_err(failed)?;

    loop {
        let members = store.members().await.map_err(failed)?;
        if members.iter().any(|m| m.id == store.member() && m.votes) {
            return Ok(Arc::new(store));
        }
        machine.env.sleep(VOTER_POLL_INTERVAL).await;
    }
}

/// Campaigns in a task, and runs the control loops while elected.
fn schedule<W: Spec>(
    env: &Env,
    store: &Arc<RaftStore>,
    address: SocketAddr,
    work: Mirror<Entry<W>>,
    add_scheduler: AddScheduler<W>,
    stop: &Cancel,
) -> Result<Task<()>> {
    let elector = StoreElector::new(env, store.clone(), LEADER, address.to_string());
    let elector = elector.map_err(Error::store)?.with_ttl(LEADER_TTL);
    let hosts = Mirror::start(env, store.clone(), HOSTS);
    let agents = Mirror::start(env, store.clone(), AGENTS);

    let own = env.clone();
    let loops = move |term: &Leadership| {
        let mut runner = Runner::new(own.clone());
        add_scheduler(&mut runner, work.fenced(term), hosts.clone());
        let cleanup = Cleanup {
            work: work.fenced(term),
            agents: agents.clone(),
        };
        runner.add(cleanup, Options::default());
        runner
    };
    let terms = lead(env.clone(), elector, stop.clone(), loops);
    Ok(env.spawn("fleet leadership", async move { drop(terms.await) }))
}

fn peer_address(address: &SocketAddr) -> SocketAddr {
    let mut peer = *address;
    peer.set_port(address.port().saturating_add(1));
    peer
}

fn cannot_listen(address: SocketAddr, cause: std::io::Error) -> Error {
    Error::new(ErrorKind::Failed, "listen on", address.to_string(), cause)
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server(member {})", self.store.member())
    }
}

impl<W> fmt::Debug for ServerBuilder<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServerBuilder({})", self.address)
    }
}
