//! Bounds the number of pages that are in memory to have their links rewritten.

use luthier_env::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};
use tokio::sync::Semaphore;

/// For each namespace, because its applications choose the size and the pace of their pages.
const MAX_BUFFERED_PAGES: usize = 4;

#[derive(Default)]
pub(in crate::builtin::connect) struct PageBuffers(Mutex<BTreeMap<String, Arc<Semaphore>>>);

impl PageBuffers {
    pub(super) fn of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut all = lock(&self.0);
        all.retain(|_, buffers| Arc::strong_count(buffers) > 1);
        let buffers = all.entry(namespace.to_owned());
        buffers
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_BUFFERED_PAGES)))
            .clone()
    }
}
