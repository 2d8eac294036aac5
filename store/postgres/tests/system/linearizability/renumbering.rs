//! The checker's model counts revisions one by one, and the store skips some after each restart.

use luthier_store::{CompareTarget, KeyValue, OpResponse, Revision, SkippedRevisions};
use luthier_store_raft::testing::{Answer, History, Observation, Request};

/// Replaces each revision with its rank among those that were not skipped.
///
/// # Panics
/// Panics if a client has seen a skipped revision, which means that a write was lost.
pub(super) fn close_gaps(history: &mut History, skipped: &SkippedRevisions) {
    let renumber = |revision: &mut Revision| {
        assert!(!skipped.contains(*revision), "{revision} was lost");
        revision.0 = skipped
            .distance(Revision(0), *revision)
            .expect("0 is first");
    };
    let renumber_key = |kv: &mut KeyValue| {
        renumber(&mut kv.created);
        renumber(&mut kv.modified);
    };

    for operation in &mut history.operations {
        if let Request::Txn(txn) = &mut operation.request {
            for compare in &mut txn.when {
                if let CompareTarget::Modified(revision) = &mut compare.with {
                    renumber(revision);
                }
            }
        }
        match &mut operation.ended {
            Some((_, Answer::Range(range))) => {
                renumber(&mut range.revision);
                range.kvs.iter_mut().for_each(renumber_key);
            }
            Some((_, Answer::Txn(txn))) => {
                renumber(&mut txn.revision);
                for response in &mut txn.responses {
                    if let OpResponse::Put(Some(previous)) = response {
                        renumber_key(previous);
                    }
                }
            }
            _ => {}
        }
    }

    for (_, seen) in history.watched.iter_mut().flat_map(|it| &mut it.seen) {
        if let Observation::Changes(changes) = seen {
            renumber(&mut changes.revision);
            for event in &mut changes.events {
                renumber_key(&mut event.kv);
            }
        }
    }
}
