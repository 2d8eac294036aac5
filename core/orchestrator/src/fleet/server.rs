//! A server: a member of the store, the API, and a candidate for scheduling.
//!
//! Each module imports only those below it.
//!
//! | Module | Job |
//! |---|---|
//! | `settings` | sets the options of a [`ServerBuilder`] |
//! | `leader` | campaigns, and runs the control loops while elected |
//! | `api` | authorizes each request, and gives it its effect |
//! | `port` | authenticates connections, and bounds what they can take |
//! | `backend` | opens the store, which is Raft or the user's |
//! | `metrics`, `census`, `space` | count the requests, the work and the store's bytes |
//! | `tokens` | issues, lists and revokes tokens |
//! | `records` | names the keys of the store |

mod api;
mod backend;
mod census;
mod leader;
mod metrics;
mod port;
pub(super) mod records;
mod settings;
mod space;
mod tokens;

pub use port::{Entrance, Guest, Guests, Visitor};

use super::{
    address::{Address, parse_advertised, parse_bound},
    error::{Error, ErrorKind, Result},
    grant::Grant,
    machine::Machine,
    network::NetworkSettings,
    queue::WorkQueue,
    status::Entry,
    work::Spec,
};
use crate::{
    Mirror,
    scheduling::{QueueRules, Rules},
};
use api::Api;
use backend::{Backend, Membership, Open, Ports};
use census::Census;
use leader::{AddScheduler, Mirrors, UserLoop};
use luthier_env::{CancelOnDrop, Task};
use luthier_membership::{Backup, Backups, Member, Role};
use luthier_sched::plugins;
use luthier_store::Store;
use luthier_store_raft::RaftStore;
use metrics::Metrics;
use port::{Gate, Reception};
use records::{AGENTS, BACKLOG, BY_AGENT, HOSTS, WITH_STEPS, WORK};
use space::Space;
use std::{collections::BTreeMap, fmt, ops::RangeInclusive, sync::Arc, time::Duration};

const DEFAULT_AGENT_TIMEOUT: Duration = Duration::from_secs(15);
const DEFAULT_OVERTAKING_LIMIT: Duration = Duration::from_secs(600);
/// The shortest lets an agent give up on one silent server, and reach the next.
const AGENT_TIMEOUT_SECONDS: RangeInclusive<u64> = 10..=86_400;
const MIN_QUOTA_BYTES: u64 = 1 << 20;

/// A running server of a fleet. Dropping it stops it without waiting.
///
/// Every server serves clients and agents, and one of them schedules. All of that needs a majority
/// of the servers, so three survive the loss of one.
///
/// `S` is the type of its store. After [`with_store`](ServerBuilder::with_store) that is `dyn Store`,
/// and one server is enough. A program that offers both converts the other with `into()`.
pub struct Server<S: ?Sized = RaftStore> {
    store: Arc<S>,
    backend: Backend,
    metrics: Arc<Metrics>,
    address: String,
    stop: CancelOnDrop,
    tasks: Vec<Task<()>>,
}

/// The settings of a [`Server`] for work of the type `W`.
#[must_use = "nothing runs before start()"]
pub struct ServerBuilder<W, S: ?Sized = RaftStore> {
    open: Open<S>,
    loops: Vec<Arc<UserLoop<W>>>,
    machine: Machine,
    address: String,
    bound: Option<String>,
    membership: Membership,
    agent_timeout: Duration,
    backlog_limit: Option<usize>,
    overtaking_limit: Duration,
    queues: BTreeMap<String, WorkQueue>,
    has_quarantine: bool,
    network: Option<NetworkSettings>,
    add_scheduler: AddScheduler<W>,
    pub(super) guests: Option<Guests>,
}

impl Server {
    /// Returns the settings of a server at `address`, a `HOST:PORT` that all others can reach. Raft
    /// uses the next port. The server binds both, unless [`listen`](ServerBuilder::listen) is set.
    ///
    /// For port 0, it chooses a free one from 20000 to 29999, and keeps that in its directory for
    /// later starts. [`address`](Self::address) returns it.
    ///
    /// Callers learn a host name together with the first IP address that it has at this server's
    /// start. That is the one which the server binds, and the only one that earlier releases use.
    pub fn builder<W: Spec>(machine: &Machine, address: &str) -> ServerBuilder<W> {
        ServerBuilder {
            open: backend::open_raft(),
            loops: vec![],
            machine: machine.clone(),
            address: address.to_owned(),
            bound: None,
            membership: Membership::default(),
            agent_timeout: DEFAULT_AGENT_TIMEOUT,
            backlog_limit: None,
            overtaking_limit: DEFAULT_OVERTAKING_LIMIT,
            queues: BTreeMap::new(),
            has_quarantine: true,
            network: None,
            add_scheduler: leader::adding_scheduler(plugins::kubernetes),
            guests: None,
        }
    }

    /// Makes the stopped server of `machine` the only one of a backup's fleet, with the same tokens.
    /// Start it at an address that the agents know, and let further servers join with empty stores.
    ///
    /// Agents keep the runs that the backup has, and offer their driver its specs as updates. They stop
    /// the other runs before they begin any. [Exclusive](Spec::is_exclusive) work starts nowhere until
    /// [`confirm_restore`](super::Client::confirm_restore) is called. No run's ID is used again.
    ///
    /// # Caveats
    /// Work that has finished since the backup runs again, whatever its run limit. The first start
    /// rewrites all unfinished work, which needs room in the store. A server of a release without this
    /// method cannot read that work.
    ///
    /// # Errors
    /// - [`Exists`](ErrorKind::Exists) if the folder `store` has files.
    /// - [`Denied`](ErrorKind::Denied) if the folder `server` belongs to another fleet.
    /// - [`Failed`](ErrorKind::Failed) if the directory is in use or cannot be written.
    pub async fn restore(machine: &Machine, backup: Backup) -> Result<()> {
        let folder = machine.server_folder()?;
        backup
            .restore(&folder, machine.disk("store")?)
            .await
            .map_err(Error::membership)
    }

    /// Makes the stopped server of `machine` the only one of its fleet, after most servers are lost
    /// for good. Let further servers join it with empty stores.
    ///
    /// It may lack the last writes of the others, so all the rules of [`restore`](Self::restore) apply.
    ///
    /// # Errors
    /// - [`NotFound`](ErrorKind::NotFound) if it has no Raft store.
    /// - [`Failed`](ErrorKind::Failed) if the directory is in use, damaged or cannot be written.
    pub async fn recover(machine: &Machine) -> Result<()> {
        let folder = machine.server_folder()?;
        Member::recover(&folder, machine.disk("store")?)
            .await
            .map_err(Error::membership)
    }

    /// Restores only the keys of a stopped server that still has its store, so no data is lost.
    ///
    /// # Errors
    /// As [`restore`](Self::restore), apart from `Exists`.
    pub async fn restore_keys(machine: &Machine, backup: Backup) -> Result<()> {
        let folder = machine.server_folder()?;
        backup
            .restore_keys(&folder)
            .await
            .map_err(Error::membership)
    }
}

impl<S: ?Sized> Server<S> {
    /// Returns the `HOST:PORT` that the server advertises.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Saves a backup now, and returns its name.
    ///
    /// # Errors
    /// [`Failed`](ErrorKind::Failed) without a majority, or if the file cannot be written, and
    /// [`Invalid`](ErrorKind::Invalid) after [`with_store`](ServerBuilder::with_store).
    pub async fn back_up(&self, backups: &Backups) -> Result<String> {
        self.backend.back_up(backups).await
    }

    /// Returns the first token for `role`, which is the same on all servers and does not expire.
    /// Keep it secret.
    pub fn token(&self, role: Role) -> String {
        self.backend.authority.token(role).to_string()
    }

    /// Returns this server's metrics in Prometheus' text format. The cost does not grow with the work.
    ///
    /// | `luthier_fleet_` | Label | Counts |
    /// |---|---|---|
    /// | `works` | `state` | work that is `pending`, `starting`, `running`, `succeeded`, `failed` or `deleting` |
    /// | `backlog` | | work that waits for an agent |
    /// | `agents` | `state` | agents that are `active`, `cordoned`, `draining`, `failing` or `silent` |
    /// | `leader` | | 1 while this server schedules |
    /// | `streams` | | streams through this server |
    /// | `requests_total` | `request` | requests that it has received |
    /// | `refusals_total` | `kind` | errors that it has sent, by [`ErrorKind`] |
    /// | `decisions_total` | `decision` | work that it has `bound`, `moved`, `unbound`, `preempted` or `evicted`; `agent_silent`, `agent_lost`, `agent_failing` and `agent_returned`; times that it has `held` all evictions |
    ///
    /// The first three describe the whole fleet, as this server has last seen it. The metrics of its
    /// health checks and of the fleet's own control loops follow.
    pub fn metrics(&self) -> String {
        self.metrics.to_string()
    }

    /// Issues a token that expires after `ttl`.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if `ttl` is zero or 1,024 tokens are valid, and
    /// [`Unavailable`](ErrorKind::Unavailable) without a majority.
    pub async fn issue_token(&self, role: Role, ttl: Duration) -> Result<String> {
        tokens::issue(&self.backend.authority, role, None, ttl).await
    }

    /// Issues a client's token that has only the rights of `grant`, and expires after `ttl`.
    ///
    /// # Errors
    /// As [`issue_token`](Self::issue_token), and [`Invalid`](ErrorKind::Invalid) if the scope is
    /// malformed or may [operate](super::Capability::Operate).
    pub async fn issue_token_with(&self, grant: &Grant, ttl: Duration) -> Result<String> {
        tokens::issue(&self.backend.authority, Role::Client, Some(grant), ttl).await
    }

    pub(super) fn authority_pem(&self) -> &str {
        self.backend.authority.keys().certificate()
    }

    /// Revokes an issued or a first token, given whole or by its ID, which is its third part.
    /// Its open connections, watches and streams end, as they do when it expires. Machines that have
    /// joined with it are not affected.
    ///
    /// # Caveats
    /// A server of a release without this method still accepts the first tokens, and no others.
    /// It accepts no [reader](Role::Reader) at all.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if there is no such token, [`Denied`](ErrorKind::Denied) if
    /// it is another fleet's, and [`Unavailable`](ErrorKind::Unavailable) without a majority.
    pub async fn revoke_token(&self, token: &str) -> Result<()> {
        tokens::revoke(&self.backend.authority, token).await
    }

    /// Returns the store, for its members and for keys of your own. The fleet's keys
    /// start with `fleet/`.
    pub fn store(&self) -> &Arc<S> {
        &self.store
    }

    /// Waits until the server cannot go on, because its disk failed or it was removed from the
    /// store's members. For a store of your own: because that has [failed](Store::failed), or was
    /// emptied or restored.
    pub async fn stopped(&self) -> Error {
        let cause = self.backend.stopped().await;
        Error::new(ErrorKind::Failed, "run", "the server", cause)
    }

    /// Closes the API, hands over leadership, and closes the store unless it is your own.
    pub async fn stop(self) {
        self.stop.0.cancel();
        futures::future::join_all(self.tasks).await;
        self.backend.stop().await;
    }
}

impl From<Server> for Server<dyn Store> {
    fn from(server: Server) -> Self {
        Self {
            store: server.store,
            backend: server.backend,
            metrics: server.metrics,
            address: server.address,
            stop: server.stop,
            tasks: server.tasks,
        }
    }
}

impl<W: Spec, T: ?Sized> ServerBuilder<W, T> {
    /// Starts the server, and returns once it is a voter. That needs a majority, so start the
    /// servers of a stopped fleet concurrently.
    ///
    /// A joining server asks for its vote last, so a start that fails does not change the majority.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) for a malformed address, token, timeout or schedule.
    /// - [`Denied`](ErrorKind::Denied) if the token is not the server token of the fleet that the
    ///   other servers, or the directory, belong to.
    /// - [`Failed`](ErrorKind::Failed) if a port or the directory cannot be used, or if the server
    ///   has [lost](Error::loss) a part of its state.
    pub async fn start(self) -> Result<Server<T>> {
        let env = &self.machine.env;
        let address = parse_advertised(&self.address)?;
        let bound = self.bound.as_deref().map(parse_bound).transpose()?;
        let mut ports = Ports::resolve(&self.machine, address, bound).await?;
        let own = ports.resolved.unwrap_or(ports.bound).ip();
        let layout = self.network.as_ref().map(|it| it.layout(own));
        let layout = layout.transpose()?;
        if !AGENT_TIMEOUT_SECONDS.contains(&self.agent_timeout.as_secs()) {
            let why = format!("{:?} is not from 10 s to a day", self.agent_timeout);
            let subject = "the agent timeout";
            return Err(Error::new(ErrorKind::Invalid, "use", subject, why));
        }
        if self
            .membership
            .quota
            .is_some_and(|bytes| bytes < MIN_QUOTA_BYTES)
        {
            let why = "it is below 1 MiB";
            return Err(Error::new(ErrorKind::Invalid, "use", "the quota", why));
        }
        for (name, queue) in &self.queues {
            queue.check(name)?;
        }
        let queues = self.queue_rules();

        let folder = self.machine.server_folder()?;
        #[cfg(test)]
        let folder = if self.membership.poses_as_earlier {
            folder.with_version(1)
        } else if self.membership.poses_as_previous {
            folder.with_version(2)
        } else {
            folder
        };
        let sockets = ports.listen(&self.machine).await?;
        let address = ports.advertised.to_string();
        let (backend, own_store) =
            (self.open)(&self.membership, &self.machine, folder, &ports).await?;
        let space = Space::new(env, backend.store.clone(), backend.quota);
        let store = space.store();

        let mut hosts = Vec::from_iter(ports.resolved.map(|it| it.ip().to_string()));
        hosts.push(match &ports.advertised {
            Address::Ip(address) => address.ip().to_string(),
            Address::Name(host, _) => host.clone(),
        });
        let reception = (self.guests).map(|it| Reception::new(it, &backend.authority, hosts));
        let reception = match reception.transpose() {
            Ok(reception) => reception,
            Err(error) => {
                backend.stop().await;
                return Err(error);
            }
        };

        if let Some(layout) = layout
            && let Err(error) = api::record_network(env, &*store, layout).await
        {
            backend.stop().await;
            return Err(error);
        }

        let is_plugged = matches!(backend.servers, backend::Servers::Plugged(_));
        let restored = match api::prepare_store::<W>(env, &*backend.store, is_plugged).await {
            Ok(revision) => revision,
            Err(error) => {
                backend.stop().await;
                return Err(error);
            }
        };

        let work = Mirror::<Entry<W>>::builder(env, store.clone(), WORK)
            .with_index(BY_AGENT, |entry| entry.status.agents())
            .with_index(BACKLOG, |entry| {
                Vec::from_iter(entry.status.is_unbound().then(String::new))
            })
            .with_index(records::UNHEARD, |entry| {
                let agent = entry.status.awaited_agent();
                agent.map_or(vec![], |agent| vec![String::new(), agent.to_owned()])
            })
            .with_index(records::LEASED, |entry| {
                let run = entry.status.leased_run();
                run.map_or(vec![], |run| vec![String::new(), run.agent])
            })
            .with_index(records::SEATED, |entry| {
                let binding = entry.status.binding().map(str::to_owned);
                let broken = entry.status.breaks_gang().then(String::new);
                binding.into_iter().chain(broken).collect()
            })
            .with_index(WITH_STEPS, |entry| {
                let has_steps = entry.may_be_timed() || entry.lacks_guard();
                Vec::from_iter(has_steps.then(String::new))
            })
            .start();
        let census = Census::start(env, &work);
        self.membership.join_gate.follow(&census);
        let hosts = Mirror::start(env, store.clone(), HOSTS);
        let registrations = Mirror::start(env, store.clone(), AGENTS);
        let probations = Mirror::start(env, store.clone(), records::PROBATIONS);
        let metrics = Metrics::start(
            env,
            work.clone(),
            census.clone(),
            hosts.clone(),
            registrations.clone(),
            probations.clone(),
        );
        let api = Api::start(
            env,
            &backend,
            space.clone(),
            &address,
            work.clone(),
            metrics.clone(),
            self.agent_timeout,
            (self.backlog_limit, queues.clone()),
            restored,
        );
        let gate = Gate::new(
            &self.machine,
            &backend,
            space.clone(),
            api.clone(),
            reception,
        );

        let stop = CancelOnDrop::default();
        let terms = leader::campaign(
            env,
            &store,
            &address,
            leader::adding_user_loops(self.loops, api, gate.clone(), store.clone()),
            Mirrors {
                work,
                census,
                hosts,
                agents: registrations,
                probations,
                servers: backend.servers.clone(),
                monitor: backend.monitor.clone(),
            },
            metrics.clone(),
            (
                self.add_scheduler,
                Rules {
                    overtaking_limit: self.overtaking_limit,
                    queues,
                },
                self.has_quarantine,
            ),
            self.agent_timeout,
            &stop.0,
        )?;
        metrics.count_servers(&backend, stop.0.clone());
        let serving = env.spawn("fleet API", gate.serve(sockets, stop.0.clone()));
        let recovery = env.spawn("fleet space", space.recover(stop.0.clone()));
        let server = Server {
            store: own_store,
            backend,
            metrics,
            address,
            stop,
            tasks: vec![terms, serving, recovery],
        };

        // This comes last: once the server votes, the others may need it for their majority.
        if let Err(error) = server.backend.finish_joining().await {
            server.stop().await;
            return Err(error);
        }
        Ok(server)
    }

    pub(super) fn queue_rules(&self) -> QueueRules {
        let rules = self
            .queues
            .iter()
            .map(|(name, it)| (name.clone(), it.0.clone()));
        QueueRules(rules.collect())
    }
}

impl<S: ?Sized> fmt::Debug for Server<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({})", self.address)
    }
}

impl<W, S: ?Sized> fmt::Debug for ServerBuilder<W, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ServerBuilder({})", self.address)
    }
}

#[cfg(test)]
impl<W> ServerBuilder<W> {
    pub(super) fn backlog_limit(&self) -> Option<usize> {
        self.backlog_limit
    }

    /// Makes the server describe itself as the release without kept places does.
    pub(super) fn posing_as_previous(mut self) -> Self {
        self.membership.poses_as_previous = true;
        self
    }

    /// Makes the server join and describe itself as the earlier release does.
    pub(super) fn posing_as_earlier(mut self) -> Self {
        self.membership.poses_as_earlier = true;
        self
    }
}

#[cfg(test)]
impl Server {
    pub(super) fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.backend.tls.server.clone().into()
    }

    pub(super) fn has_agreed_time(&self) -> bool {
        let time = self.backend.monitor.time();
        time.is_ok_and(|time| time.has_majority())
    }
}
