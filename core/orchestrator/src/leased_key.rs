//! A key that lives as long as its host.

use super::{encode, session::Session, within};
use luthier_env::{Cancel, CancelOnDrop, Check, Env, Impact, Task, error_chain, lock};
use luthier_store::{Compare, Error, ErrorKind, LeaseId, Put, Result, Store, StoreExt, Txn};
use serde::Serialize;
use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::Notify;

/// A key that a task keeps in a [`Store`] under a lease, so that it disappears when its host dies.
///
/// The value is JSON, as a [`Mirror`](super::Mirror) expects. Dropping the handle leaves the task
/// running until its [`Env`] is killed; [`release`](Self::release) ends it.
///
/// ```
/// use luthier_env::Env;
/// use luthier_orchestrator::LeasedKey;
/// use luthier_store::{MemoryStore, StoreExt};
/// use std::{sync::Arc, time::Duration};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let (env, ttl) = (Env::simulated(1), Duration::from_secs(10));
/// let (store, host) = (Arc::new(MemoryStore::new(&env)), env.node("h1", None));
/// LeasedKey::start(&host, store.clone(), "hosts/h1", &4_000, ttl)?;
/// env.sleep(10 * ttl).await;
/// assert_eq!(store.get("hosts/h1").await?.unwrap().value, "4000");
/// host.kill();
/// env.sleep(2 * ttl).await;
/// assert_eq!(store.get("hosts/h1").await?, None);
/// # Ok::<_, luthier_store::Error>(()) }).unwrap();
/// ```
///
/// # Guarantees
/// - The first registration replaces an existing key, so a restarted host need not wait for its old
///   lease. A holder that is replaced in this way fails the health check `lease`, and waits until
///   the key is free.
/// - A key that expired during an outage, or was deleted, is registered again.
/// - A value that another client writes is kept, under this lease, until [`set`](Self::set) is
///   called or the key is registered again.
#[derive(Debug)]
pub struct LeasedKey {
    key: String,
    shared: Arc<Shared>,
    release: Cancel,
    task: Task<Result<()>>,
}

#[derive(Debug)]
struct Shared {
    /// The value, and the number of times that it was set.
    value: Mutex<(Vec<u8>, u64)>,
    value_changed: Notify,
    /// The token of the latest registration.
    lost: Mutex<Option<Cancel>>,
    registered: Notify,
}

impl LeasedKey {
    /// Starts to keep `key` in the store, in a task of `env`. The key outlives its host by at most
    /// `ttl`, which is rounded up to whole seconds.
    ///
    /// # Errors
    /// [`Unsupported`](ErrorKind::Unsupported) if the store has no leases, and
    /// [`Invalid`](ErrorKind::Invalid) if `key` is empty or `value` cannot be encoded.
    pub fn start(
        env: &Env,
        store: impl Store,
        key: impl Into<String>,
        value: &impl Serialize,
        ttl: Duration,
    ) -> Result<Self> {
        let (key, release) = (key.into(), Cancel::new());
        let shared = Arc::new(Shared {
            value: Mutex::new((encode(&key, value)?, 1)),
            value_changed: Notify::new(),
            lost: Mutex::default(),
            registered: Notify::new(),
        });
        let keeper = Keeper {
            session: Session::new(env, store, key.clone(), ttl)?,
            check: env.check("lease", &*key, Impact::Unhealthy),
            shared: shared.clone(),
            written: 0,
            registration: None,
        };
        let task = env.spawn(format!("lease of {key}"), keeper.run(release.clone()));
        Ok(Self {
            key,
            shared,
            release,
            task,
        })
    }

    /// Waits until the key is registered, and returns a token for that registration.
    ///
    /// A host that cannot renew its lease has the token cancelled a tenth of the TTL before the key
    /// can expire, so it can stop its work before that is given to another host. A key that is
    /// deleted or replaced cancels the token at the next renewal.
    pub async fn held(&self) -> Cancel {
        loop {
            let mut registered = pin!(self.shared.registered.notified());
            registered.as_mut().enable();
            let lost = lock(&self.shared.lost).clone();
            match lost.filter(|lost| !lost.is_cancelled()) {
                Some(lost) => return lost.child(),
                None => registered.await,
            }
        }
    }

    /// Changes the value. The task writes it as soon as it can.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if `value` cannot be encoded.
    pub fn set(&self, value: &impl Serialize) -> Result<()> {
        let encoded = encode(&self.key, value)?;
        let mut current = lock(&self.shared.value);
        *current = (encoded, current.1 + 1);
        self.shared.value_changed.notify_one();
        Ok(())
    }

    /// Stops the renewals and revokes the lease, which deletes the key.
    ///
    /// # Errors
    /// The store's error if the lease cannot be revoked. It then expires after the TTL.
    pub async fn release(self) -> Result<()> {
        self.release.cancel();
        self.task.await.unwrap_or_else(|cause| {
            let error = Error::new(ErrorKind::Unavailable, "release").with_subject(self.key);
            Err(error.with_source(cause))
        })
    }
}

struct Keeper {
    session: Session,
    check: Check,
    shared: Arc<Shared>,
    /// The number of the last value that was written, or 0 before the first registration.
    written: u64,
    registration: Option<CancelOnDrop>,
}

impl Keeper {
    async fn run(mut self, release: Cancel) -> Result<()> {
        let env = self.session.env.clone();
        let shared = self.shared.clone();
        let interval = self.session.interval();
        let mut delay = Duration::ZERO;
        loop {
            let deadline = self.session.deadline;
            let registered = self.registration.is_some();
            let renewal = async {
                let _ = env.timeout(delay, shared.value_changed.notified()).await;
                within(&env, interval, "renew", self.renew()).await
            };
            let result = luthier_env::select! {
                () = release.cancelled() => break,
                () = env.sleep_until(deadline), if registered => None,
                result = renewal => Some(result),
            };
            delay = match result {
                None => {
                    self.registration = None;
                    Duration::ZERO
                }
                Some(Ok(())) => {
                    self.check.passed();
                    interval
                }
                Some(Err(error)) => {
                    self.check.failed(error_chain(&error));
                    self.session.retry_delay()
                }
            };
        }
        self.registration = None;
        within(&env, interval, "release", self.session.revoke()).await
    }

    /// Renews the lease, and makes sure that the key is attached to it and has the latest value.
    async fn renew(&mut self) -> Result<()> {
        let before = self.session.lease;
        let lease = self.session.renew().await?;
        if before != Some(lease) {
            self.registration = None;
        }
        let (store, key) = (self.session.store.clone(), self.session.key.clone());
        let (value, number) = lock(&self.shared.value).clone();
        let error = |kind, cause| {
            Error::new(kind, "register")
                .with_subject(&*key)
                .with_source(cause)
        };

        let found = store.get(key.clone()).await?;
        let put = match &found {
            None => {
                self.registration = None;
                Some(Put::new(key.clone(), value))
            }
            Some(kv) if self.written > 0 && ![lease, LeaseId::NONE].contains(&kv.lease) => {
                self.registration = None;
                return Err(error(ErrorKind::InUse, "another lease holds the key"));
            }
            Some(_) if self.written < number => Some(Put::new(key.clone(), value)),
            Some(kv) => (kv.lease != lease).then(|| Put::new(key.clone(), kv.value.clone())),
        };
        if let Some(put) = put {
            let seen = found.map(|kv| kv.modified).unwrap_or_default();
            let txn = Txn::new().when(Compare::modified(key.clone(), seen));
            if !store.txn(txn.then(put.with_lease(lease))).await?.succeeded {
                return Err(error(
                    ErrorKind::Unavailable,
                    "another client wrote the key",
                ));
            }
            self.written = number;
        }
        if self.registration.is_none() {
            let registration = self.registration.insert(CancelOnDrop::default());
            *lock(&self.shared.lost) = Some(registration.0.clone());
            self.shared.registered.notify_waiters();
        }
        Ok(())
    }
}
