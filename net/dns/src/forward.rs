//! Lookups at the upstream name servers: failover, sharing of equal lookups, and the cache.

mod cache;
mod exchange;
pub(crate) mod resolv_conf;

use crate::message::Answer;
use cache::Cache;
use exchange::{Failure, exchange};
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, WeakShared},
    stream::FuturesUnordered,
};
use hickory_proto::{
    op::ResponseCode,
    rr::{Name, RecordType},
};
use luthier_env::{Env, MonotonicTime, Rng, lock};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

pub(crate) const MAX_LOOKUPS: usize = 512;
/// A stub domain whose name servers are silent leaves room for other names.
const MAX_STUB_LOOKUPS: usize = 384;
/// Below the 5 s after which glibc and musl give up on a query.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// After this long without a response the next upstream is asked as well.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An upstream that did not respond is asked last for this long.
const DEMOTION: Duration = Duration::from_secs(30);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Everything that an upstream's response depends on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Question {
    pub(crate) name: Name,
    pub(crate) kind: RecordType,
    pub(crate) dnssec_ok: bool,
    pub(crate) checking_disabled: bool,
    pub(crate) route: Route,
}

/// The part of a zone's customization that concerns one lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    /// Differs after each change, so that no earlier cache entry or lookup is used.
    pub(crate) generation: u64,
    /// The name servers of a stub domain, in place of the forwarder's.
    pub(crate) upstreams: Option<Arc<[SocketAddr]>>,
    pub(crate) max_ttl_seconds: Option<u32>,
    pub(crate) policy: Policy,
    pub(crate) is_tcp_forced: bool,
}

/// The order in which a lookup asks its upstreams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Policy {
    #[default]
    Sequential,
    Random,
    RoundRobin,
}

#[derive(Debug)]
pub(crate) struct Forwarder {
    env: Env,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    upstreams: Vec<SocketAddr>,
    demoted_until: BTreeMap<SocketAddr, MonotonicTime>,
    cache: Cache,
    /// A lookup is polled by the queries that wait for it, and ends with the last of them.
    lookups: BTreeMap<Question, WeakShared<BoxFuture<'static, Answer>>>,
    /// The number of round-robin lookups, by [`Route::upstreams`].
    turns: BTreeMap<Option<Arc<[SocketAddr]>>, usize>,
    /// The [`Route::generation`] of `turns`.
    turns_generation: u64,
    next_warning: MonotonicTime,
}

impl State {
    fn has_room_for(&self, route: &Route) -> bool {
        if route.upstreams.is_none() || self.lookups.len() < MAX_STUB_LOOKUPS {
            return self.lookups.len() < MAX_LOOKUPS;
        }
        let is_same_stub = |other: &&Question| other.route.upstreams == route.upstreams;
        let of_stub = self.lookups.keys().filter(is_same_stub);
        self.lookups.len() < MAX_LOOKUPS && of_stub.count() < MAX_STUB_LOOKUPS
    }

    /// Counts a round-robin lookup, and returns the number of those before it.
    fn take_turn(&mut self, route: &Route) -> usize {
        // The entries of former stub domains would otherwise stay.
        if route.generation > self.turns_generation {
            self.turns_generation = route.generation;
            self.turns.clear();
        }
        let turn = self.turns.entry(route.upstreams.clone()).or_default();
        let earlier = *turn;
        *turn = earlier.wrapping_add(1);
        earlier
    }
}

impl Forwarder {
    pub(crate) fn new(env: Env) -> Self {
        let state = Mutex::default();
        Self { env, state }
    }

    /// Replaces the upstreams. What the old ones answered is forgotten.
    pub(crate) fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        let mut state = self.state();
        if state.upstreams != upstreams {
            tracing::info!(?upstreams, "cluster DNS forwards to these name servers");
            state.upstreams = upstreams;
            state.demoted_until.clear();
            state.cache = Cache::default();
        }
    }

    /// Returns the answer if it needs no lookup: a cached one, or SERVFAIL without upstreams.
    pub(crate) fn cached(&self, question: &Question) -> Option<Answer> {
        let state = self.state();
        if state.upstreams.is_empty() && question.route.upstreams.is_none() {
            return Some(Answer::error(ResponseCode::ServFail));
        }
        state.cache.get(question, self.env.now())
    }

    /// Asks the upstreams, or joins a lookup of the same question.
    pub(crate) async fn lookup(self: &Arc<Self>, question: Question) -> Answer {
        let lookup = {
            let mut state = self.state();
            match state.lookups.get(&question).and_then(WeakShared::upgrade) {
                Some(lookup) => Some(lookup),
                None if !state.has_room_for(&question.route) => None,
                None => {
                    let registration = Registration(self.clone(), question.clone());
                    let lookup = registration.run().boxed().shared();
                    state
                        .lookups
                        .extend(lookup.downgrade().map(|l| (question, l)));
                    Some(lookup)
                }
            }
        };
        match lookup {
            Some(lookup) => lookup.await,
            None => self.fail("too many lookups are already in progress"),
        }
    }

    async fn ask(&self, question: &Question) -> Answer {
        let mut queue = self.upstreams_by_health(&question.route);
        let mut silent = BTreeSet::new();
        let mut attempts = FuturesUnordered::new();
        let mut deadline = self.env.sleep(LOOKUP_TIMEOUT);
        let mut unreachable = None;
        loop {
            // Earlier attempts stay open: a slow upstream may still be the only one that works.
            if let Some(upstream) = queue.pop_front() {
                queue.push_back(upstream);
                silent.insert(upstream);
                attempts.push(exchange(&self.env, upstream, question).map(move |r| (upstream, r)));
            }
            let (upstream, result) = luthier_env::select! {
                done = attempts.next() => match done {
                    Some(done) => done,
                    None => break,
                },
                () = &mut deadline => {
                    unreachable = Some(format!("no response from {silent:?} in {LOOKUP_TIMEOUT:?}"));
                    break;
                }
                () = self.env.sleep(RETRY_INTERVAL) => continue,
            };
            silent.remove(&upstream);
            queue.retain(|other| *other != upstream);
            match result {
                Ok(response) => {
                    self.demote(silent);
                    let mut state = self.state();
                    state.demoted_until.remove(&upstream);
                    return state.cache.insert(question, response, self.env.now());
                }
                // This may concern the one name, so the upstream keeps its rank.
                Err(Failure::Code(ResponseCode::ServFail)) => {}
                Err(Failure::Code(code)) => unreachable = Some(format!("{upstream}: {code}")),
                Err(Failure::Io(error)) => {
                    self.demote([upstream]);
                    unreachable = Some(format!("{upstream}: {error}"));
                }
            }
        }
        match unreachable {
            Some(cause) => self.fail(&format!("{} {}: {cause}", question.name, question.kind)),
            None => Answer::error(ResponseCode::ServFail),
        }
    }

    /// Returns the upstreams in the order of the route's policy, those that failed lately last.
    fn upstreams_by_health(&self, route: &Route) -> VecDeque<SocketAddr> {
        let mut state = self.state();
        let mut upstreams = route
            .upstreams
            .as_deref()
            .unwrap_or(&state.upstreams)
            .to_vec();

        match route.policy {
            Policy::Sequential => {}
            Policy::Random => {
                let mut seed = [0; 8];
                self.env.secret("dns upstream order", &mut seed);
                let mut rng = Rng::new(u64::from_le_bytes(seed));
                upstreams.sort_by_cached_key(|_| rng.next_u64());
            }
            Policy::RoundRobin => {
                let first = state.take_turn(route) % upstreams.len().max(1);
                upstreams.rotate_left(first);
            }
        }

        let now = self.env.now();
        upstreams.sort_by_key(|u| state.demoted_until.get(u).is_some_and(|until| now < *until));
        upstreams.into()
    }

    fn demote(&self, upstreams: impl IntoIterator<Item = SocketAddr>) {
        let now = self.env.now();
        let demoted = upstreams.into_iter().map(|u| (u, now + DEMOTION));

        // The name servers of former stub domains would otherwise stay.
        let mut state = self.state();
        state.demoted_until.retain(|_, until| now < *until);
        state.demoted_until.extend(demoted);
    }

    fn fail(&self, cause: &str) -> Answer {
        let mut state = self.state();
        let now = self.env.now();
        if now >= state.next_warning {
            state.next_warning = now + WARNING_INTERVAL;
            tracing::warn!("cluster DNS cannot forward a query: {cause}");
        }
        Answer::error(ResponseCode::ServFail)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// A lookup's entry in [`State::lookups`], removed when the lookup ends or is abandoned.
struct Registration(Arc<Forwarder>, Question);

impl Registration {
    async fn run(self) -> Answer {
        self.0.ask(&self.1).await
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.state().lookups.remove(&self.1);
    }
}
