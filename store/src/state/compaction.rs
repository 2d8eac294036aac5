//! Forgetting history. What happened at the compacted revision itself can still be watched, as etcd's clients expect.

use super::{ApplyResult, State};
use crate::{
    Error, ErrorKind, Result, Revision,
    history::Change,
    record::{Meta, OVERHEAD, Record},
};
use std::sync::Arc;

/// Bytes of the keys of a revision whose changes are kept, at most: they are copied while writers wait, and count against no quota.
const KEPT: u64 = 256 << 10;

impl State {
    pub(super) fn compact(&mut self, revision: Revision) -> Result<ApplyResult> {
        if revision > self.revision {
            let current = self.revision;
            return Err(Error::new(ErrorKind::Future { current }, "compact"));
        }
        if revision > self.compacted {
            self.at_compaction = self.bare_changes(revision);
            self.compacted = revision;
        }
        Ok(ApplyResult::Done(self.revision))
    }

    /// The changes of a revision without what they replaced, unless they are too many.
    fn bare_changes(&self, revision: Revision) -> Option<Arc<[Change]>> {
        let changes = self.versions.history().since(revision);
        let (mut bare, mut room) = (vec![], KEPT);
        for change in changes.take_while(|c| c.revision() == revision) {
            for record in change.subjects() {
                room = room.checked_sub(record.key().len() as u64 + OVERHEAD)?;
                bare.push(match change {
                    Change::Put(..) => Change::Put(record.clone(), None),
                    _ => bare_deletion(record.key(), revision),
                });
            }
        }
        Some(bare.into())
    }
}

pub(crate) fn bare_deletion(key: &[u8], at: Revision) -> Change {
    let nothing = Record::new(key, &[], Meta::default(), Default::default());
    Change::Delete(at, nothing)
}
