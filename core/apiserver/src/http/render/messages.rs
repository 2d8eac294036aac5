//! The protobuf messages of the objects in recent large lists.
//!
//! A streamed list needs each message twice, for its size and to send it. And lists come in bursts,
//! because informers list again together when a server returns.

use crate::storage::Object;
use bytes::Bytes;
use luthier_env::{Env, lock};
use luthier_object::{kinds::Kind, wire::protobuf};
use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

/// The size at which no further messages are kept. None is evicted, so that a list that is larger
/// still finds its first part.
const MAX_KEPT_BYTES: usize = 64 << 20;
/// Charged for each entry besides its message.
const ENTRY_BYTES: usize = 256;
/// The time from the first kept message until all are dropped.
const RETENTION: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Messages(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By the address of the object, which the weak reference keeps from being used again.
    entries: BTreeMap<usize, (Weak<Object>, Bytes)>,
    bytes: usize,
}

impl Messages {
    pub(super) fn get(&self, object: &Arc<Object>) -> Option<Bytes> {
        let state = self.lock();
        let (_, message) = state.entries.get(&Arc::as_ptr(object).addr())?;
        Some(message.clone())
    }

    /// Sets the size of each object in protobuf, and keeps its message if there is room. Returns
    /// whether anything had to be encoded.
    pub(super) fn prepare<'a>(
        self: &Arc<Self>,
        env: &Env,
        kind: &Kind,
        objects: impl Iterator<Item = &'a Arc<Object>>,
    ) -> bool {
        let state = self.lock();
        let missing = Vec::from_iter(objects.filter(|object| state.needs(object)));
        drop(state);
        if missing.is_empty() {
            return false;
        }
        // The allocator can return large blocks to the system, unlike many small ones.
        let mut block = Vec::with_capacity(missing.iter().map(|o| o.stored().len()).sum());
        let mut spans = Vec::with_capacity(missing.len());
        for object in &missing {
            let start = block.len();
            protobuf::transcode(kind, object.stored(), object.revision(), &mut block);
            let size = (block.len() - start) as u32;
            object.protobuf_bytes.get_or_init(|| size);
            spans.push(start..block.len());
        }
        let block = Bytes::from(block.into_boxed_slice());

        let mut state = self.lock();
        let bytes = state.bytes;
        state.bytes = MAX_KEPT_BYTES.min(bytes + block.len() + missing.len() * ENTRY_BYTES);
        if state.bytes < MAX_KEPT_BYTES {
            for (object, span) in missing.into_iter().zip(spans) {
                let entry = (Arc::downgrade(object), block.slice(span));
                state.entries.insert(Arc::as_ptr(object).addr(), entry);
            }
        }
        drop(state);
        if bytes == 0 {
            self.expire_later(env);
        }
        true
    }

    fn expire_later(self: &Arc<Self>, env: &Env) {
        let messages = Arc::downgrade(self);
        let clock = env.clone();
        let expire = async move {
            clock.sleep(RETENTION).await;
            let expired = messages.upgrade().map(|m| mem::take(&mut *m.lock()));
            // Outside of the lock
            drop(expired);
        };
        env.spawn("expire protobuf messages", expire).detach();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn needs(&self, object: &Arc<Object>) -> bool {
        let is_kept = || self.entries.contains_key(&Arc::as_ptr(object).addr());
        object.protobuf_bytes.get().is_none() || self.bytes < MAX_KEPT_BYTES && !is_kept()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_object::kinds::Table;

    fn config_map(revision: u64, bytes: usize) -> Arc<Object> {
        let text = format!(
            r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{"name":"a"}},"data":{{"a":"{}"}}}}"#,
            "x".repeat(bytes)
        );
        Arc::new(Object::new("/configmaps", "default/a", text.into(), revision).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn message_is_kept_for_its_version_until_the_retention_ends() {
        let env = Env::simulated(1);
        let messages = Arc::new(Messages::default());
        let kinds = Table::builtin();
        let kind = kinds.resource("", "v1", "configmaps").unwrap();
        let versions = [config_map(1, 10), config_map(2, 10)];
        for _ in 0..2 {
            assert!(messages.prepare(&env, kind, versions.iter()));
            assert!(!messages.prepare(&env, kind, versions.iter()));
            for object in &versions {
                let mut expected = Vec::new();
                protobuf::transcode(kind, object.stored(), object.revision(), &mut expected);
                assert_eq!(messages.get(object).unwrap(), expected);
            }
            env.sleep(RETENTION + Duration::from_secs(1)).await;
            assert_eq!(messages.get(&versions[0]), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn object_beyond_the_limit_is_measured_once_and_not_kept() {
        let env = Env::simulated(1);
        let messages = Arc::new(Messages::default());
        let kinds = Table::builtin();
        let kind = kinds.resource("", "v1", "configmaps").unwrap();
        messages.lock().bytes = MAX_KEPT_BYTES - 1500;
        let [first, second] = [1, 2].map(|revision| config_map(revision, 1000));
        for object in [&first, &second] {
            assert!(messages.prepare(&env, kind, [object].into_iter()));
            assert!(!messages.prepare(&env, kind, [object].into_iter()));
        }
        let size = messages.get(&first).unwrap().len() as u32;
        assert_eq!(second.protobuf_bytes.get(), Some(&size));
        assert_eq!(messages.get(&second), None);
    }
}
