//! Long terms for the loops of a server that is the only member of its store.
//!
//! Such a server has no failover, because the API ends with it, and each renewal costs a synced
//! write. It therefore takes a long term and marks the Lease. It still reads the Lease as often as
//! it would renew it, so it notices at once if the Lease is deleted or taken, or a member joins.
//!
//! A candidate outside the servers, such as kube-scheduler, honours the long term. Another server
//! does not need to: a holder that shares a store with it returns to short terms, and any other
//! holder is gone or runs on another copy of the store, as after a restore.

use k8s_openapi::api::coordination::v1::Lease;
use std::{fmt, sync::Arc, time::Duration};

/// The duration of a marked Lease.
pub(super) const LONG_TERM: Duration = Duration::from_secs(360);

/// The mark. Its value is the holder, because other candidates keep annotations when they take over.
const ANNOTATION: &str = "luthier.dev/sole-server";

/// The server in whose process a candidate runs.
#[derive(Clone)]
pub(super) struct Server(pub(super) Arc<dyn Fn() -> bool + Send + Sync>);

impl Server {
    /// Returns whether no other server can use the store.
    pub(super) fn is_sole(&self) -> bool {
        (self.0)()
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

/// Returns whether a sole server holds `lease` for a long term.
pub(super) fn is_marked(lease: &Lease) -> bool {
    let annotations = lease.metadata.annotations.as_ref();
    let mark = annotations.and_then(|all| all.get(ANNOTATION));
    mark.is_some_and(|mark| mark == super::holder_of(lease)) && super::term_of(lease) == LONG_TERM
}

/// Gives the holder of `lease` a long term.
pub(super) fn mark(lease: &mut Lease) {
    let holder = super::holder_of(lease).to_owned();
    let annotations = lease.metadata.annotations.get_or_insert_default();
    annotations.insert(ANNOTATION.to_owned(), holder);
    lease.spec.get_or_insert_default().lease_duration_seconds = Some(LONG_TERM.as_secs() as i32);
}

pub(super) fn unmark(lease: &mut Lease) {
    if let Some(annotations) = &mut lease.metadata.annotations {
        annotations.remove(ANNOTATION);
    }
}
