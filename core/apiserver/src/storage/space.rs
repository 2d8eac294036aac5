//! The health check `store-space`, and the Status of a write that found no space.

use luthier_env::{Check, Env, Impact, MonotonicTime, error_chain};
use luthier_object::status::Status;
use luthier_store::Error;
use std::{
    error::Error as _,
    io,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// A full disk still takes some writes, into space that the store has reserved or just freed. So
/// a success ends the failure only this long after the last refusal.
const MIN_QUIET_TIME: Duration = Duration::from_secs(30);

/// The state of the store's space, as writes show it.
pub(super) struct Space {
    env: Env,
    check: Check,
    last_refusal: Mutex<Option<MonotonicTime>>,
}

impl Space {
    pub(super) fn new(env: &Env) -> Self {
        let check = env.check("store-space", "space in the store", Impact::Unhealthy);
        Self {
            env: env.clone(),
            check: check.with_grace(Duration::ZERO),
            last_refusal: Mutex::default(),
        }
    }

    pub(super) fn refused(&self, error: &Error) {
        *self.last_refusal() = Some(self.env.now());
        self.check.failed(error_chain(error));
    }

    /// Records a write that took space.
    pub(super) fn granted(&self) {
        let is_quiet = |at: &mut MonotonicTime| self.env.now() - *at >= MIN_QUIET_TIME;
        if self.last_refusal().take_if(is_quiet).is_some() {
            self.check.passed();
        }
    }

    fn last_refusal(&self) -> MutexGuard<'_, Option<MonotonicTime>> {
        (self.last_refusal.lock()).unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the Status for an error of the kind `NoSpace`.
pub(super) fn status(error: &Error) -> Status {
    let message = match error.source().and_then(|e| e.downcast_ref::<io::Error>()) {
        Some(cause) => format!(
            "the store's disk is full: {cause}; free space on the file system of the server's \
             data directory"
        ),
        // The quota. Kubernetes passes on etcd's message, and alerts match on it.
        None => "etcdserver: mvcc: database space exceeded".to_owned(),
    };
    Status::new(500, "", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_store::ErrorKind;

    #[test]
    fn full_disk_is_not_reported_as_the_quota() {
        let quota = Error::new(ErrorKind::NoSpace, "write");
        assert!(status(&quota).message.ends_with("database space exceeded"));

        let disk = quota.with_source(io::Error::from(io::ErrorKind::StorageFull));
        assert!(
            status(&disk)
                .message
                .starts_with("the store's disk is full")
        );
    }
}
