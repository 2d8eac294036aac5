//! The typed client.

mod creation;
mod link;
mod pages;
mod servers;
mod store;
mod streams;
mod tokens;
mod updates;
mod waits;
mod watch;

pub(super) use link::Direct;
pub use pages::{Change, Cursor, Feed, Items, Reader};
pub use watch::Watch;

use super::{
    connection::{Connection, RETRY_DELAY, parse_addresses, parse_token},
    error::{Error, ErrorKind, Result},
    machine::Machine,
    names::check_name,
    protocol::{Availability, Offer, Page, Probation, Request, Sighting, Topic, agent_health},
    spec::{self, Json},
    work::{Spec, Work},
};
use crate::json::Updater;
use link::Link;
use luthier_core::MemoryCache;
use luthier_env::Env;
use luthier_membership::MachineHealth;
use luthier_sched::Resources;
use luthier_store::Store;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc, time::Duration};
use waits::{Subscription, Waits};
use watch::Item;

/// The time after which the condition of a wait is tested again.
const RETEST_INTERVAL: Duration = Duration::from_secs(2);

/// A client of a fleet whose work has the type `W`. Clones share its connections.
///
/// # Guarantees
/// - A read shows every write that was complete before it, whichever server responds.
/// - The client learns the addresses of all servers from the first that responds.
///
/// # Errors
/// Each call tries the servers in turn, and fails as [`Unavailable`](ErrorKind::Unavailable) after
/// 30 s. It fails as [`Denied`](ErrorKind::Denied) if the token does not allow the call,
/// and as [`Invalid`](ErrorKind::Invalid) for a malformed name or a spec of another type.
pub struct Client<W> {
    link: Arc<Link>,
    waits: Arc<Waits>,
    unanswered: Arc<updates::Unanswered>,
    updater: Arc<Updater>,
    spec: PhantomData<fn() -> W>,
    store: Arc<dyn Store>,
}

/// An agent that has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AgentStatus {
    /// The name under which it joined.
    pub name: String,
    /// Whether it has sent a heartbeat within the
    /// [timeout](super::ServerBuilder::with_agent_timeout).
    pub is_live: bool,
    /// Its [labels](super::Agent::with_label). They are known only while it is live.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Whether it is cordoned or draining.
    #[serde(default)]
    pub availability: Availability,
    /// The [address](super::Agent::with_address) of its machine. It is known only while it is live.
    #[serde(default)]
    pub address: Option<std::net::IpAddr>,
    /// The rest of its offer.
    #[serde(default)]
    offer: Offer,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) probation: Option<Probation>,
}

impl AgentStatus {
    pub(super) fn new(name: &str, offer: Option<Offer>) -> Self {
        let is_live = offer.is_some();
        let mut offer = offer.unwrap_or_default();
        Self {
            name: name.to_owned(),
            is_live,
            availability: offer.availability,
            address: offer.address.take(),
            labels: std::mem::take(&mut offer.labels),
            offer,
            probation: None,
        }
    }

    /// Returns its state in the life cycle of machines, with the reason. A removed agent is not listed.
    pub fn health(&self) -> MachineHealth {
        agent_health(self.is_live.then_some(&self.offer), self.probation.as_ref())
    }

    /// Returns whether it is live, and reports that its driver and its network can start work.
    pub fn is_ready(&self) -> bool {
        self.is_live && self.offer.is_healthy()
    }

    /// Returns the resources that it offers, used or not. They are zero unless it is live.
    pub fn capacity(&self) -> Resources {
        self.offer.capacity()
    }
}

impl Item for AgentStatus {
    const TOPIC: Topic = Topic::Agents;

    fn decode(name: &str, json: &Json) -> Result<Self> {
        parse(name, json)
    }
}

impl<W: Spec> Item for Work<W> {
    const TOPIC: Topic = Topic::Work;

    fn decode(name: &str, json: &Json) -> Result<Self> {
        decode(parse(name, json)?)
    }

    fn replaces(&self, old: &Self) -> bool {
        self.uid != old.uid
    }
}

impl<W: Spec> Client<W> {
    /// Creates a client of `servers`, a list of `HOST:PORT` separated by commas. It connects at its
    /// first call.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if an address or the token is malformed.
    pub fn new(machine: &Machine, servers: &str, token: &str) -> Result<Self> {
        let servers = parse_addresses(servers)?;
        let connection = Connection::new(machine, servers, &parse_token(token)?)?;
        Ok(Self::over(connection))
    }

    pub(super) fn over(connection: Connection) -> Self {
        Self::with_link(Link::Remote(Box::new(connection)))
    }

    pub(super) fn direct(env: Env, server: Arc<dyn Direct>) -> Self {
        Self::with_link(Link::Direct(env, server))
    }

    fn with_link(link: Link) -> Self {
        let link = Arc::new(link);
        Self {
            store: Arc::new(store::RemoteStore::new(link.clone())),
            link,
            waits: Arc::new(Waits::new()),
            unanswered: Arc::default(),
            updater: Arc::default(),
            spec: PhantomData,
        }
    }

    /// Returns the clock, tasks and health checks of the client's machine.
    pub fn env(&self) -> &Env {
        self.link.env()
    }

    /// Returns a store for objects of your own, which all clients of the fleet share. For typed
    /// ones, use `Mirror::<App>::start(client.env(), client.store(), "apps/")`.
    ///
    /// # Guarantees
    /// - A token with a [scope](super::Grant) has keys of its own, of the form `COLLECTION/NAME`.
    /// - It cannot reach the fleet's keys. In a [server's store](super::Server::store), its own are
    ///   below `fleet/user/`.
    /// - A request is retried for 30 s, but never a write that may have been applied.
    /// - A watch continues on another server. After a restore it fails as `Compacted`.
    ///
    /// # Caveats
    /// It has no leases. Its revisions and its size are those of the whole fleet. The servers bound
    /// the history, so `compact` only hides it.
    ///
    /// # Errors
    /// | [Kind](luthier_store::ErrorKind) | Cause |
    /// |---|---|
    /// | `Indeterminate` | A write got no response, or one above 8 MiB. Read before you repeat it. |
    /// | `TooLarge` | A transaction exceeds 1.25 MiB or 127 operations, or reads more than 8 MiB. |
    /// | `NoSpace` | The store is near its [quota](super::ServerBuilder::with_quota). |
    /// | `Invalid` | Also if the token does not allow the request. The source is then an [`Error`]. |
    /// | `Fenced` | The term of a [loop](super::ServerBuilder::with_loop) has ended. |
    /// | `Unsupported` | The servers are of a release without this store. |
    pub fn store(&self) -> Arc<dyn Store> {
        self.store.clone()
    }

    /// Returns the work called `name`, if any.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if its spec does not decode as `W`.
    pub async fn get(&self, name: &str) -> Result<Option<Work<W>>> {
        self.get_json(name).await?.map(decode).transpose()
    }

    /// Returns all work, sorted by name. It is read in pages, which are not one snapshot.
    ///
    /// Work whose spec does not decode as `W` is left out, with a warning in the log.
    pub async fn list(&self) -> Result<Vec<Work<W>>> {
        let mut all = vec![];
        let mut after = String::new();
        loop {
            let page: Vec<Work<Json>> = self.call(Request::List { after }).await?;
            let Some(last) = page.last() else {
                return Ok(all);
            };
            after = last.name.clone();
            for work in page {
                match decode(work) {
                    Ok(work) => all.push(work),
                    Err(error) => tracing::warn!(?error, "a work is left out of the list"),
                }
            }
        }
    }

    /// Starts to follow all work, in a task of the client's machine. The index `agent` has the work
    /// that is bound to each agent, including that which has exited there.
    ///
    /// Work whose spec does not decode as `W` is left out, with a warning in the log.
    pub fn watch(&self) -> Watch<Work<W>> {
        watch::start(self.link.clone(), Self::work_cache())
    }

    /// Starts a [`watch`](Self::watch) that has the index `name` beside `agent`, so that a loop
    /// finds the work of one of its objects without reading all. `values` returns a work's values.
    pub fn watch_with_index(
        &self,
        name: &'static str,
        values: impl Fn(&Work<W>) -> Vec<String> + Send + Sync + 'static,
    ) -> Watch<Work<W>> {
        watch::start(
            self.link.clone(),
            Self::work_cache().with_lazy_index(name, values),
        )
    }

    fn work_cache() -> MemoryCache<String, Work<W>> {
        MemoryCache::new()
            .with_lazy_index("agent", |work: &Work<W>| Vec::from_iter(work.agent.clone()))
    }

    /// Starts to follow the agents that have joined, in a task of the client's machine.
    pub fn watch_agents(&self) -> Watch<AgentStatus> {
        watch::start(self.link.clone(), MemoryCache::new())
    }

    /// Waits until `condition` holds for the work called `name`. It is tested when the work changes,
    /// and every 2 s. A state that passes quickly may be skipped.
    ///
    /// Beyond 64 concurrent waits, the client receives the name of each work that changes, on one
    /// connection. With a server that has no watches, it reads four times a second.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if there is no such work, or once it has disappeared.
    /// [`Unavailable`](ErrorKind::Unavailable) if no server responds for as long as any other call
    /// tries. The work is not affected, so you can wait again.
    pub async fn until(
        &self,
        name: &str,
        mut condition: impl FnMut(&Work<W>) -> bool,
    ) -> Result<Work<W>> {
        let missing = || Error::new(ErrorKind::NotFound, "wait for", name, "no such work");
        let mut last: Option<(u64, Work<W>)> = None;
        let mut subscription = None;
        loop {
            let seen = last.as_ref().map(|(revision, _)| *revision);
            match self.wait(name, seen, &mut subscription).await? {
                Sighting::Changed(revision, work) => last = Some((revision, decode(*work)?)),
                Sighting::Unchanged => {}
                Sighting::Missing => return Err(missing()),
            }
            if let Some((_, work)) = last.take_if(|(_, work)| condition(work)) {
                return Ok(work);
            }
        }
    }

    /// Deletes work, if it exists. It keeps its name, and is listed, until its runs have stopped.
    /// If it has exited, this waits up to 3 s for that.
    ///
    /// A store that is too full to record that removes the work at once, and its runs stop afterwards.
    ///
    /// # Errors
    /// [`Failed`](ErrorKind::Failed) in such a store for [exclusive](Spec::is_exclusive) work whose run
    /// may be alive, because new work of its name could overlap with it.
    pub async fn delete(&self, name: &str) -> Result<()> {
        // With the UID, a repeated request cannot hit later work of the same name.
        let Some(Work { name, uid, .. }) = self.get_json(name).await? else {
            return Ok(());
        };
        self.call(Request::Delete { name, uid }).await
    }

    /// Returns the agents that have joined, sorted by name.
    pub async fn agents(&self) -> Result<Vec<AgentStatus>> {
        let mut all = vec![];
        let mut bookmark = None;
        loop {
            let topic = Topic::Agents;
            let page: Page = match self.call(Request::Watch { topic, bookmark }).await {
                // The server is of an earlier release.
                Err(error) if *error.kind() == ErrorKind::Invalid => {
                    return self.call(Request::Agents).await;
                }
                page => page?,
            };
            if page.is_first {
                all.clear();
            }
            for (name, json) in page.items {
                all.extend(json.map(|json| parse(&name, &json)).transpose()?);
            }
            if page.bookmark.listing_after.is_none() {
                return Ok(all);
            }
            bookmark = Some(page.bookmark);
        }
    }

    /// Cordons or drains an agent, or makes it active again. The setting lasts until the agent is
    /// removed. The call does not wait for a drain.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if no such agent has joined, and
    /// [`Invalid`](ErrorKind::Invalid) from a server of a release without this call.
    ///
    /// # Caveats
    /// Work that is being bound during the call may still reach the agent. A drain moves that too.
    pub async fn set_availability(&self, name: &str, availability: Availability) -> Result<()> {
        let name = checked(name)?;
        self.call(Request::SetAvailability { name, availability })
            .await
    }

    /// Forgets the failed runs for which an agent is [suspect or quarantined](AgentStatus::health),
    /// so that it gets work without waiting for its next trial. New failures count as before.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if no such agent has joined, and
    /// [`Invalid`](ErrorKind::Invalid) from a server of a release without this call.
    pub async fn release_agent(&self, name: &str) -> Result<()> {
        let name = checked(name)?;
        self.call(Request::ReleaseAgent { name }).await
    }

    /// Revokes an agent's certificate, frees its name and moves its work. It succeeds if there is
    /// no such agent.
    ///
    /// # Caveats
    /// The agent's runs count as stopped from now on, so turn its machine off first if they are
    /// [exclusive](Spec::is_exclusive) and have no lease. A live agent stops them when it learns of its removal. Its
    /// [kept places](super::Policy::with_kept_place) end without being released, so their disks stay.
    pub async fn remove_agent(&self, name: &str) -> Result<()> {
        let name = checked(name)?;
        self.call(Request::RemoveAgent { name }).await
    }

    /// Lets [exclusive](Spec::is_exclusive) work start again after a
    /// [restore](super::Server::restore) or an accepted loss. Otherwise it does nothing.
    ///
    /// # Assumptions
    /// - [`agents`](Self::agents) lists every agent that may have runs. The servers cannot check this,
    ///   because one that has joined since the backup is unknown until it reaches them.
    /// - Agents of a release without this call have stopped the runs that the backup lacks. They begin
    ///   that when they reach a server, but do not report its end.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable), with their names, while listed agents are silent or
    /// still stopping such runs. Repeat the call until it succeeds.
    pub async fn confirm_restore(&self) -> Result<()> {
        self.call(Request::ConfirmRestore).await
    }

    /// Returns the address of the server that schedules, or `None` during an election.
    pub async fn leader(&self) -> Result<Option<String>> {
        self.call(Request::Leader).await
    }

    /// Returns the [metrics](super::Server::metrics) of the server that responds, which needs no
    /// majority for that.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) from a server of a release without this call.
    pub async fn metrics(&self) -> Result<String> {
        self.call(Request::Metrics).await
    }

    async fn wait(
        &self,
        name: &str,
        seen: Option<u64>,
        subscription: &mut Option<Subscription>,
    ) -> Result<Sighting> {
        if subscription.is_none()
            && let Some(_permit) = self.waits.hold()
        {
            let name = checked(name)?;
            match self.call(Request::Wait { name, seen }).await {
                // The server is of an earlier release.
                Err(error) if *error.kind() == ErrorKind::Invalid => {}
                result => return result,
            }
        }

        let subscription =
            subscription.get_or_insert_with(|| self.waits.subscribe(&self.link, name));
        let env = self.link.env();
        if env
            .timeout(RETEST_INTERVAL, subscription.changed())
            .await
            .is_err()
        {
            return Ok(Sighting::Unchanged);
        }
        let work = self.get_json(name).await?;
        Ok(work.map_or(Sighting::Missing, |work| {
            Sighting::Changed(0, Box::new(work))
        }))
    }

    async fn get_json(&self, name: &str) -> Result<Option<Work<Json>>> {
        let name = checked(name)?;
        self.call(Request::Get { name }).await
    }

    async fn call<T: DeserializeOwned>(&self, request: Request) -> Result<T> {
        let env = self.link.env();
        let mut last = request.error(ErrorKind::Unavailable, "no server responded");
        let attempts = async {
            loop {
                match self.link.call(&request).await {
                    Err(error) if *error.kind() == ErrorKind::Unavailable => last = error,
                    result => return result,
                }
                env.sleep(RETRY_DELAY).await;
            }
        };
        let result = env.timeout(self.link.call_timeout(), attempts).await;
        result.unwrap_or(Err(last))
    }
}

fn decode<W: Spec>(work: Work<Json>) -> Result<Work<W>> {
    let spec = spec::decode(&work.spec);
    Ok(Work {
        spec: spec.map_err(|cause| Error::new(ErrorKind::Invalid, "get", &work.name, cause))?,
        name: work.name,
        uid: work.uid,
        revision: work.revision,
        agent: work.agent,
        state: work.state,
        message: work.message,
        detail: work.detail,
        runs: work.runs,
        run_number: work.run_number,
        fence: work.fence,
        place: work.place,
        unconfirmed: work.unconfirmed,
        is_deleting: work.is_deleting,
        is_outdated: work.is_outdated,
        restarts: work.restarts,
        last_exit: work.last_exit,
    })
}

fn parse<T: DeserializeOwned>(name: &str, json: &Json) -> Result<T> {
    serde_json::from_str(json.get()).map_err(|e| Error::new(ErrorKind::Invalid, "decode", name, e))
}

fn checked(name: &str) -> Result<String> {
    check_name(name).map(|()| name.to_owned())
}

impl<W> Clone for Client<W> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            link: self.link.clone(),
            waits: self.waits.clone(),
            unanswered: self.unanswered.clone(),
            updater: self.updater.clone(),
            spec: PhantomData,
        }
    }
}

impl<W> fmt::Debug for Client<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({:?})", self.link)
    }
}
