//! Compaction of the history. The compacted revision itself can still be watched, as etcd clients
//! expect.

use super::{ApplyResult, State};
use crate::{
    Error, ErrorKind, Result, Revision,
    history::Change,
    record::{Meta, OVERHEAD_BYTES, Record},
};
use std::sync::Arc;

/// Maximum size of the keys retained from the compacted revision. They are copied while writers are
/// blocked, and do not count against the quota.
const MAX_RETAINED_KEY_BYTES: u64 = 256 << 10;

impl State {
    pub(super) fn compact(&mut self, revision: Revision) -> Result<ApplyResult> {
        if revision > self.revision {
            let current = self.revision;
            return Err(Error::new(ErrorKind::Future { current }, "compact"));
        }

        // The compacted revision must stay readable.
        let revision = self.gap_at(revision).map_or(revision, |gap| gap.end);
        if revision > self.compacted {
            self.at_compaction = self.changes_without_prev(revision);
            self.compacted = revision;
            self.gaps.retain(|gap| gap.end > revision);
        }
        Ok(ApplyResult::Done(self.revision))
    }

    /// Returns the changes of `revision` without their previous values, or `None` if they are too
    /// large.
    fn changes_without_prev(&self, revision: Revision) -> Option<Arc<[Change]>> {
        let changes = self.versions.history().since(revision);
        let mut retained = vec![];
        let mut room = MAX_RETAINED_KEY_BYTES;
        for change in changes.take_while(|c| c.revision() == revision) {
            for record in change.affected() {
                room = room.checked_sub(record.key().len() as u64 + OVERHEAD_BYTES)?;
                retained.push(match change {
                    Change::Put(..) => Change::Put(record.clone(), None),
                    _ => tombstone(record.key(), revision),
                });
            }
        }
        Some(retained.into())
    }
}

pub(crate) fn tombstone(key: &[u8], at: Revision) -> Change {
    let record = Record::new(key, &[], Meta::default(), Default::default());
    Change::Delete(at, record)
}
