//! The record of the heartbeats that came with a copied or restored store.

use super::record::{Inherited, Record};
use crate::{DataDir, Error};
use std::collections::BTreeMap;

impl DataDir {
    /// Returns whether the store was ever copied or restored.
    pub(crate) fn has_inherited_store(&self) -> Result<bool, Error> {
        Ok(Record::read(&self.path)?.is_some_and(|record| record.heartbeats.is_some()))
    }

    /// Records and returns those of the `current` heartbeats, by node, that another server received.
    /// That of `own_node` always counts, since the original may have taken its port meanwhile.
    pub(crate) fn inherited_heartbeats(
        &self,
        mut current: BTreeMap<String, String>,
        own_node: &str,
    ) -> Result<BTreeMap<String, String>, Error> {
        let mut record = Record::of(self)?;
        if let Some(Inherited::Only(known)) = &record.heartbeats {
            current.retain(|node, time| node == own_node || known.get(node) == Some(&*time));
        }
        record.heartbeats = Some(Inherited::Only(current.clone()));
        if let Err(error) = record.write(&self.path) {
            // Not fatal: the earlier record covers the same nodes.
            warn!("cannot record which nodes have reported: {error}");
        }
        Ok(current)
    }
}
