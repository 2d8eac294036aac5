//! A store lease and the local time until which it is certain to last.

use luthier_env::{Env, MonotonicTime};
use luthier_store::{Error, ErrorKind, LeaseId, Leases, Result, Store};
use std::{sync::Arc, time::Duration};

/// The longest TTL: a year. It keeps deadlines from overflowing.
const MAX_TTL_SECONDS: u64 = 365 * 86_400;

#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) env: Env,
    pub(super) store: Arc<dyn Store>,
    pub(super) key: String,
    pub(super) ttl: Duration,
    pub(super) lease: Option<LeaseId>,
    /// The time at which the holder must assume that it has lost the lease.
    pub(super) deadline: MonotonicTime,
}

impl Session {
    /// Creates a session for `key` that has no lease yet.
    pub(super) fn new(env: &Env, store: impl Store, key: String, ttl: Duration) -> Result<Self> {
        if key.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, "lease").with_source("the key is empty"));
        }
        let mut session = Self {
            env: env.clone(),
            store: Arc::new(store),
            key,
            ttl,
            lease: None,
            deadline: env.now(),
        };
        session.leases()?;
        session.set_ttl(ttl);
        Ok(session)
    }

    /// Sets the TTL, rounded up to whole seconds as the store does.
    pub(super) fn set_ttl(&mut self, ttl: Duration) {
        let seconds = ttl
            .as_secs()
            .saturating_add(u64::from(ttl.subsec_nanos() > 0));
        self.ttl = Duration::from_secs(seconds.clamp(1, MAX_TTL_SECONDS));
    }

    /// Returns the time between two renewals, which is also the timeout of one.
    pub(super) fn interval(&self) -> Duration {
        self.ttl / 3
    }

    pub(super) fn retry_delay(&self) -> Duration {
        self.ttl / 10
    }

    /// Renews the lease, or obtains a new one if there is none.
    pub(super) async fn renew(&mut self) -> Result<LeaseId> {
        if let Some(id) = self.keep_alive().await? {
            return Ok(id);
        }
        let sent_at = self.env.now();
        let id = self.leases()?.grant(self.ttl, None).await?.id;
        self.lease = Some(id);
        self.extend(sent_at);
        Ok(id)
    }

    /// Renews the lease. Returns `None` if there is none, or it has expired.
    pub(super) async fn keep_alive(&mut self) -> Result<Option<LeaseId>> {
        let (Some(id), sent_at) = (self.lease, self.env.now()) else {
            return Ok(None);
        };
        match self.leases()?.keep_alive(id).await {
            Ok(_) => self.extend(sent_at),
            Err(error) if *error.kind() == ErrorKind::LeaseNotFound => self.lease = None,
            Err(error) => return Err(error),
        }
        Ok(self.lease)
    }

    /// Revokes the lease, which deletes its keys.
    pub(super) async fn revoke(&mut self) -> Result<()> {
        let Some(id) = self.lease.take() else {
            return Ok(());
        };
        match self.leases()?.revoke(id).await {
            Err(error) if *error.kind() == ErrorKind::LeaseNotFound => Ok(()),
            result => result,
        }
    }

    /// Moves the deadline. The store starts the TTL no earlier than `sent_at`, and the remaining
    /// tenth lets the holder stop first even if its clock is slow.
    fn extend(&mut self, sent_at: MonotonicTime) {
        self.deadline = sent_at + self.ttl * 9 / 10;
    }

    fn leases(&self) -> Result<&dyn Leases> {
        self.store.leases().ok_or_else(|| {
            let error = Error::new(ErrorKind::Unsupported, "lease").with_subject(&*self.key);
            error.with_source("the store has no leases")
        })
    }
}
