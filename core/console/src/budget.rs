//! Bounds on the memory and the concurrency of pages.
//!
//! The server in front can limit bytes on the wire, but not what a page makes of them: a decoded
//! value takes up to a hundred times its text. So a page estimates each such step, and charges it
//! to its tenant beforehand. A charge never waits, because pages that hold some could deadlock.

pub(crate) mod estimate;

use crate::error::{Error, Result};
use bytes::Bytes;
use luthier_env::{Env, lock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

const MAX_TENANT_BYTES: usize = 128 << 20;
const MAX_TOTAL_BYTES: usize = 2 * MAX_TENANT_BYTES;
/// Further room for tenants with at most [`MODEST_BYTES`], so that large pages do not crowd out
/// ordinary ones.
const RESERVE_BYTES: usize = 64 << 20;
const MODEST_BYTES: usize = 16 << 20;
/// The pages of one tenant that are rendered at a time.
const MAX_RENDERED_PAGES: usize = 8;
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_TENANT_STREAMS: usize = 128;

/// The budget of one console.
#[derive(Default)]
pub(crate) struct Budget {
    total_bytes: Arc<AtomicUsize>,
    shares: Mutex<BTreeMap<String, Arc<Share>>>,
}

impl Budget {
    pub(crate) fn share(&self, tenant: &str) -> Arc<Share> {
        let mut shares = lock(&self.shares);
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let share = shares.entry(tenant.to_owned());
        share
            .or_insert_with(|| Share::new(self.total_bytes.clone()))
            .clone()
    }
}

/// One tenant's part of the budget.
pub(crate) struct Share {
    bytes: AtomicUsize,
    total_bytes: Arc<AtomicUsize>,
    turns: Semaphore,
    streams: Arc<Semaphore>,
}

impl Share {
    fn new(total_bytes: Arc<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self {
            bytes: AtomicUsize::new(0),
            total_bytes,
            turns: Semaphore::new(MAX_RENDERED_PAGES),
            streams: Arc::new(Semaphore::new(MAX_TENANT_STREAMS)),
        })
    }

    /// Waits until the tenant may render one more page. Fails with 429.
    pub(crate) async fn turn(&self, env: &Env) -> Result<SemaphorePermit<'_>> {
        match env.timeout(TURN_TIMEOUT, self.turns.acquire()).await {
            Ok(Ok(turn)) => Ok(turn),
            _ => Err(Error::new(
                429,
                "too many of your pages are loading: try again",
            )),
        }
    }

    /// Counts a live page, a log or a shell, unless the tenant has too many.
    pub(crate) fn open_stream(&self) -> Option<OwnedSemaphorePermit> {
        self.streams.clone().try_acquire_owned().ok()
    }

    pub(crate) fn charge(self: &Arc<Self>) -> Charge {
        Charge {
            share: self.clone(),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Charges a response until the connection has sent it.
    pub(crate) fn hold(self: &Arc<Self>, text: String) -> Result<Bytes> {
        let charge = self.charge();
        charge.add(text.len())?;
        Ok(charge.attach(text.into_bytes()))
    }
}

/// Memory that counts against a share, until it is dropped.
pub(crate) struct Charge {
    pub(crate) share: Arc<Share>,
    bytes: AtomicUsize,
}

impl Charge {
    /// Returns a charge outside any console's budget, for a call that belongs to no page.
    pub(crate) fn detached() -> Self {
        Share::new(Arc::default()).charge()
    }

    /// Adds bytes. Fails with 413 if this charge alone is too large, and else with 429.
    pub(crate) fn add(&self, bytes: usize) -> Result {
        let own = self.bytes.fetch_add(bytes, Relaxed) + bytes;
        let of_tenant = self.share.bytes.fetch_add(bytes, Relaxed) + bytes;
        let total = self.share.total_bytes.fetch_add(bytes, Relaxed) + bytes;
        let reserve = if of_tenant <= MODEST_BYTES {
            RESERVE_BYTES
        } else {
            0
        };
        if of_tenant <= MAX_TENANT_BYTES && total <= MAX_TOTAL_BYTES + reserve {
            return Ok(());
        }

        self.subtract(bytes);
        let limit = format!("limit is {} MiB for one user", MAX_TENANT_BYTES >> 20);
        Err(if own > MAX_TENANT_BYTES {
            Error::new(
                413,
                format!("this page needs too much memory, {limit}: use kubectl"),
            )
        } else {
            Error::new(
                429,
                format!("the open pages need too much memory, {limit}: close some"),
            )
        })
    }

    /// Raises the charge to at least `bytes`.
    pub(crate) fn grow_to(&self, bytes: usize) -> Result {
        match bytes.saturating_sub(self.bytes.load(Relaxed)) {
            0 => Ok(()),
            more => self.add(more),
        }
    }

    /// Returns a guard that takes back all that is added during its life.
    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope {
            charge: self,
            start_bytes: self.bytes.load(Relaxed),
        }
    }

    /// Keeps the charge for as long as any part of `data` is in use.
    pub(crate) fn attach(self, data: Vec<u8>) -> Bytes {
        Bytes::from_owner(Charged {
            data,
            _charge: self,
        })
    }

    fn subtract(&self, bytes: usize) {
        for gauge in [&self.bytes, &self.share.bytes, &*self.share.total_bytes] {
            gauge.fetch_sub(bytes, Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.subtract(self.bytes.load(Relaxed));
    }
}

/// The guard of [`Charge::scope`].
pub(crate) struct Scope<'a> {
    charge: &'a Charge,
    start_bytes: usize,
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        let bytes = self.charge.bytes.load(Relaxed);
        self.charge.subtract(bytes.saturating_sub(self.start_bytes));
    }
}

struct Charged {
    data: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_at_their_limit_leave_room_for_an_ordinary_page() {
        let budget = Budget::default();
        let mut held = Vec::new();
        for (tenant, bytes, code) in [
            ("a", MAX_TENANT_BYTES + 1, Some(413)),
            ("a", MAX_TENANT_BYTES, None),
            ("a", 1, Some(429)),
            ("b", MAX_TENANT_BYTES, None),
            ("c", MODEST_BYTES + 1, Some(429)),
            ("c", MODEST_BYTES, None),
        ] {
            let charge = budget.share(tenant).charge();
            assert_eq!(charge.add(bytes).err().map(|error| error.code), code);
            held.push(charge);
        }

        drop(held);
        assert_eq!(budget.total_bytes.load(Relaxed), 0);
    }
}
