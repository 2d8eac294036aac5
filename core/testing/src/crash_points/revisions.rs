//! The states in which the writes of processes have left objects.
//!
//! A value that is derived from a resource version cannot be predicted, but it can be outdated. Two
//! runs of one seed have the same versions up to the disturbance. If the disturbed run still ends
//! with a value from that common start, which the other has replaced, it has lost an update.

use super::variation::Place;
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};

const MAX_REVISIONS: usize = 2000;
/// The kinds that are not compared, or are too large to keep.
const SKIPPED_KINDS: [&str; 3] = ["CustomResourceDefinition", "Event", "Lease"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Revisions {
    /// The states of each object, oldest first, by its key in an end state.
    objects: BTreeMap<String, Vec<Arc<Value>>>,
    count: usize,
}

impl Revisions {
    /// Records the response to a write.
    pub(crate) fn record(&mut self, object: &Value) {
        let metadata = &object["metadata"];
        let Some((kind, name)) = object["kind"].as_str().zip(metadata["name"].as_str()) else {
            return;
        };
        if self.count == MAX_REVISIONS || SKIPPED_KINDS.contains(&kind) {
            return;
        }

        let key = match metadata["namespace"].as_str() {
            Some(namespace) => format!("{kind} {namespace}/{name}"),
            None => format!("{kind} {name}"),
        };
        let states = self.objects.entry(key).or_default();
        if states.last().is_none_or(|last| **last != *object) {
            states.push(Arc::new(object.clone()));
            self.count += 1;
        }
    }

    /// Returns whether the last value at a place was written while this run still equalled `other`.
    pub(super) fn ends_with_shared_value(&self, other: &Self, (key, pointer): &Place) -> bool {
        let Some((own, others)) = self.objects.get(key).zip(other.objects.get(key)) else {
            return false;
        };
        let last = own.last().and_then(|state| state.pointer(pointer));
        let mut shared = own
            .iter()
            .zip(others)
            .take_while(|(own, other)| own == other);
        self.count < MAX_REVISIONS
            && last.is_some()
            && shared.any(|(state, _)| state.pointer(pointer) == last)
    }
}
