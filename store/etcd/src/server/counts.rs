//! A cache of the remaining key count of paginated lists.
//!
//! Every page reports the number of keys from its start to the end of the range, and counting them
//! costs as much as reading them. At a fixed revision, the next page's count is this page's count
//! minus its keys.

use bytes::Bytes;
use luthier_env::lock;
use luthier_store::{KeyRange, RangeRequest, RangeResponse, Revision};
use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

/// Maximum number of cached counts. After an eviction, that list is counted again.
const MAX_ENTRIES: usize = 256;

/// The remaining key counts of lists in progress.
#[derive(Debug, Default)]
pub(crate) struct CountCache(Mutex<VecDeque<Remaining>>);

#[derive(Debug)]
struct Remaining {
    at: Revision,
    /// The last key of the previous page.
    last: Bytes,
    end: Bytes,
    count: u64,
}

impl CountCache {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Remaining>> {
        lock(&self.0)
    }

    /// Returns the number of keys in the request's range, if the previous page recorded it.
    pub(crate) fn get(&self, request: &RangeRequest) -> Option<u64> {
        let (at, KeyRange::Between(start, end)) = (request.at?, &request.keys) else {
            return None;
        };
        let last = start.strip_suffix(&[0])?;
        let lists = self.lock();
        let remaining = lists
            .iter()
            .rfind(|l| l.at == at && l.last == last && l.end == end)?;
        Some(remaining.count)
    }

    /// Records the number of keys that remain after `page`.
    pub(crate) fn record(&self, request: &RangeRequest, page: &RangeResponse) {
        let (true, KeyRange::Between(_, end), Some(last)) =
            (page.more, &request.keys, page.kvs.last())
        else {
            return;
        };
        let remaining = Remaining {
            at: request.at.unwrap_or(page.revision),
            last: last.key.clone(),
            end: end.clone(),
            count: page.count - page.kvs.len() as u64,
        };
        let mut lists = self.lock();
        if lists.len() == MAX_ENTRIES {
            lists.pop_front();
        }
        lists.push_back(remaining);
    }
}
