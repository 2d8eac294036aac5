//! Leader election over a store's leases.

use super::{fencing::is_current, session::Session, within};
use async_trait::async_trait;
use futures::StreamExt;
use luthier_core::{Elector, Leadership};
use luthier_env::{CancelOnDrop, Check, Env, Impact, error_chain};
use luthier_store::{
    Compare, Delete, Error, ErrorKind, KeyRange, LeaseId, Put, RangeRequest, Result, Revision,
    Store, StoreExt, Txn, WatchRequest,
};
use std::{fmt, sync::Arc, time::Duration};

const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// An [`Elector`] whose leader holds one key of a [`Store`] under a lease.
///
/// Pass it to [`lead`](luthier_core::lead), and send the leader's writes through
/// [`Mirror::fenced`](super::Mirror::fenced) or a [`FencedStore`](super::FencedStore).
///
/// ```
/// use luthier_core::Elector;
/// use luthier_env::Env;
/// use luthier_orchestrator::StoreElector;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let env = Env::simulated(1);
/// let store = Arc::new(MemoryStore::new(&env));
/// let a = StoreElector::new(&env, store.clone(), "leader", "a")?;
/// let b = StoreElector::new(&env, store, "leader", "b")?;
/// let term = a.elected().await;
/// assert_eq!(b.leader().await?.as_deref(), Some("a"));
/// a.resign(term).await;
/// assert_eq!(b.elected().await.holder, "b");
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
///
/// # Guarantees
/// - The key's value is the leader's identity. [`Leadership::transitions`] is the revision that
///   created the key, so it grows with each term, even if two candidates share an identity.
/// - A leader that cannot renew its lease cancels [`Leadership::lost`] a tenth of the TTL before
///   the lease can expire.
/// - A successor is elected as soon as the leader resigns, or its lease expires.
///
/// # Caveats
/// - A suspended leader may still act after its term. Only fencing makes its writes harmless.
/// - Dropping the elector and all its clones ends its term.
#[derive(Clone, Debug)]
pub struct StoreElector {
    session: Session,
    identity: String,
    alive: Arc<CancelOnDrop>,
    varying_ttl: Option<VaryingTtl>,
}

#[derive(Clone)]
struct VaryingTtl(Arc<dyn Fn() -> Duration + Send + Sync>);

impl fmt::Debug for VaryingTtl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0().fmt(f)
    }
}

impl StoreElector {
    /// Creates the candidate `identity` for the election at `key`.
    ///
    /// # Errors
    /// [`Unsupported`](ErrorKind::Unsupported) if the store has no leases, and
    /// [`Invalid`](ErrorKind::Invalid) if `key` is empty.
    pub fn new(
        env: &Env,
        store: impl Store,
        key: impl Into<String>,
        identity: impl Into<String>,
    ) -> Result<Self> {
        Ok(Self {
            session: Session::new(env, store, key.into(), DEFAULT_TTL)?,
            identity: identity.into(),
            alive: Arc::default(),
            varying_ttl: None,
        })
    }

    /// Sets the time after which a silent leader is replaced, rounded up to whole seconds. The
    /// default is 15 s.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.session.set_ttl(ttl);
        self
    }

    /// Makes each term take its TTL from `ttl` when it is won, however long the candidate has waited.
    #[cfg(feature = "fleet")]
    pub(crate) fn with_varying_ttl(
        self,
        ttl: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Self {
        let first = ttl();
        Self {
            varying_ttl: Some(VaryingTtl(Arc::new(ttl))),
            ..self.with_ttl(first)
        }
    }

    /// Returns the identity of the current leader, if there is one.
    ///
    /// # Errors
    /// The store's error if the key cannot be read.
    pub async fn leader(&self) -> Result<Option<String>> {
        let found = self.session.store.get(self.session.key.clone()).await?;
        Ok(found.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
    }

    /// Takes the key if it is free.
    async fn campaign(&self, session: &mut Session) -> Result<Campaign> {
        let key = session.key.clone();
        let read = RangeRequest::new(KeyRange::one(key.clone()));
        let found = session.store.range(read).await?;
        let kv = found.kvs.first();
        if kv.is_some_and(|kv| kv.lease == LeaseId::NONE) {
            let error = Error::new(ErrorKind::Invalid, "campaign").with_subject(key);
            return Err(error.with_source("the key has no lease and never expires; delete it"));
        }
        // The key has this session's lease if the response to an earlier attempt was lost.
        if kv.is_some_and(|kv| Some(kv.lease) != session.lease) {
            return Ok(Campaign::Lost(found.revision));
        }
        let lease = session.renew().await?;
        let take = Txn::new()
            .when(Compare::version(key.clone(), 0))
            .then(Put::new(key.clone(), self.identity.clone()).with_lease(lease))
            .otherwise(RangeRequest::new(KeyRange::one(key)));
        let response = session.store.txn(take).await?;
        Ok(match response.first_kv() {
            _ if response.succeeded => Campaign::Won(response.revision),
            Some(kv) if kv.lease == lease => Campaign::Won(kv.created),
            _ => Campaign::Lost(response.revision),
        })
    }

    /// Waits for the key to change after `revision`, but no longer than the TTL, because a watch
    /// can fail silently.
    async fn await_change(&self, revision: Revision) -> Result<()> {
        let Session {
            env,
            store,
            key,
            ttl,
            ..
        } = &self.session;
        let request = WatchRequest::new(KeyRange::one(key.clone())).with_after(revision);
        let change = async {
            let change = store.watch(request).await?.next().await;
            let ended = || Error::new(ErrorKind::Unavailable, "watch").with_subject(&**key);
            change.ok_or_else(ended)?.map(drop)
        };
        env.timeout(*ttl, change).await.unwrap_or(Ok(()))
    }
}

enum Campaign {
    /// The candidate holds the key, which was created at this revision.
    Won(Revision),
    /// Another candidate held the key at this revision.
    Lost(Revision),
}

#[async_trait]
impl Elector for StoreElector {
    async fn elected(&self) -> Leadership {
        let env = &self.session.env;
        let mut session = self.session.clone();
        let check = env.check("election", &*session.key, Impact::Unhealthy);
        let created = loop {
            // A lease keeps the TTL with which it was granted.
            if let Some(ttl) = &self.varying_ttl
                && session.lease.is_none()
            {
                session.set_ttl(ttl.0());
            }

            // Two thirds of the TTL remain after an attempt, so a term never starts expired.
            let limit = session.interval();
            let result = match within(env, limit, "campaign", self.campaign(&mut session)).await {
                Ok(Campaign::Won(created)) => break created,
                Ok(Campaign::Lost(revision)) => {
                    check.passed();
                    self.await_change(revision).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                check.failed(error_chain(&error));
                env.sleep(session.retry_delay()).await;
            }
        };
        check.passed();
        let mut term = Leadership::new(&*session.key, &*self.identity, created.0);
        term.is_revision = true;
        term.lost = self.alive.0.child();
        let end = CancelOnDrop(term.lost.clone());
        let renewal = renew(session, is_current(&term), end, check);
        env.spawn(format!("lease of {}", term.lease), renewal)
            .detach();
        term
    }

    async fn resign(&self, term: Leadership) {
        term.lost.cancel();
        let Session { env, store, .. } = &self.session;
        let delete = Delete::new(KeyRange::one(term.lease.clone()));
        let release = store.txn(Txn::new().when(is_current(&term)).then(delete));
        if let Err(error) = within(env, self.session.interval(), "resign", release).await {
            let cause = error_chain(&error);
            tracing::warn!(lease = term.lease, "the lease is left to expire: {cause}");
        }
    }
}

/// Renews a term until it ends. Dropping `end` cancels it, also if the node is killed.
async fn renew(mut session: Session, current: Compare, end: CancelOnDrop, check: Check) {
    let env = session.env.clone();
    let interval = session.interval();
    let mut delay = interval;
    loop {
        let deadline = session.deadline;
        let renewal = async {
            env.sleep(delay).await;
            let requests = async {
                // The key may have been deleted while its lease lives on.
                let held = session
                    .store
                    .txn(Txn::new().when(current.clone()))
                    .await?
                    .succeeded;
                Ok(held && session.keep_alive().await?.is_some())
            };
            within(&env, interval, "renew", requests).await
        };
        let result = luthier_env::select! {
            () = end.0.cancelled() => return,
            () = env.sleep_until(deadline) => return,
            result = renewal => result,
        };
        delay = match result {
            Ok(false) => return,
            Ok(true) => {
                check.passed();
                interval
            }
            Err(error) => {
                check.failed(error_chain(&error));
                session.retry_delay()
            }
        };
    }
}

#[cfg(all(test, feature = "fleet"))]
mod tests {
    use super::*;
    use luthier_store::MemoryStore;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    #[tokio::test(start_paused = true)]
    async fn successor_takes_the_ttl_of_the_time_of_its_election() {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let [first, second] =
            ["a", "b"].map(|name| StoreElector::new(&env, store.clone(), "leader", name).unwrap());
        let seconds = Arc::new(AtomicU64::new(6));
        let read = seconds.clone();
        let second = second.with_varying_ttl(move || Duration::from_secs(read.load(Relaxed)));

        let term = first.elected().await;
        let hand_over = async {
            env.sleep(Duration::from_secs(1)).await;
            seconds.store(16, Relaxed);
            first.resign(term).await;
        };
        let _elected = futures::future::join(second.elected(), hand_over).await;

        let key = store.get("leader").await.unwrap().unwrap();
        let lease = store.leases().unwrap().lease(key.lease).await.unwrap();
        assert_eq!(lease.ttl, Duration::from_secs(16));
    }
}
