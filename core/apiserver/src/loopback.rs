//! The switch that allows loopback addresses in endpoints.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// Whether endpoints may have loopback addresses. Clones share it, because it changes when the
/// server's machine loses its last address or gets its first.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoopbackPolicy(Arc<AtomicBool>);

impl LoopbackPolicy {
    pub(crate) fn new(is_allowed: bool) -> Self {
        Self(Arc::new(is_allowed.into()))
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub(crate) fn set(&self, is_allowed: bool) {
        self.0.store(is_allowed, Relaxed);
    }
}
