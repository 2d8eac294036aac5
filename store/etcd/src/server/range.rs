//! Range requests, including the sorting and revision filters that etcd has and a store lacks.

use crate::{
    proto::{
        self,
        range_request::{SortOrder, SortTarget},
    },
    status::{BAD_SORT, EMPTY_KEY},
    wire,
};
use luthier_store::{KeyValue, RangeRequest, RangeResponse, Revision};
use std::ops::RangeInclusive;
use tonic::Status;

/// The sorting, filtering and limit to apply to the store's response.
#[derive(Clone, Debug)]
pub(crate) struct RangeOptions {
    by: SortTarget,
    descending: bool,
    modified: RangeInclusive<u64>,
    created: RangeInclusive<u64>,
    limit: usize,
    keys_only: bool,
}

/// Converts a range request. If it needs sorting or filtering, the store request has no limit.
pub(crate) fn read(r: proto::RangeRequest) -> Result<(RangeRequest, Option<RangeOptions>), Status> {
    if r.key.is_empty() {
        return Err(EMPTY_KEY.into());
    }
    let order = SortOrder::try_from(r.sort_order).map_err(|_| BAD_SORT)?;
    let by = SortTarget::try_from(r.sort_target).map_err(|_| BAD_SORT)?;
    let limit = wire::unsigned(r.limit) as usize;
    let up_to = |max: i64| match max {
        0 => u64::MAX,
        max => wire::unsigned(max),
    };
    let options = RangeOptions {
        by,
        descending: order == SortOrder::Descend,
        modified: wire::unsigned(r.min_mod_revision)..=up_to(r.max_mod_revision),
        created: wire::unsigned(r.min_create_revision)..=up_to(r.max_create_revision),
        limit,
        keys_only: r.keys_only,
    };
    let mut request = RangeRequest::new(wire::keys(r.key, r.range_end)).with_total();
    request.stale = r.serializable;
    if r.revision > 0 {
        request = request.with_revision(Revision(wire::unsigned(r.revision)));
    }
    if r.count_only {
        return Ok((request.with_count_only(), None)); // As in etcd, the count ignores the filters.
    }
    request.keys_only = r.keys_only && by != SortTarget::Value;
    if options.needed() {
        return Ok((request, Some(options)));
    }
    Ok((request.with_limit(limit), None))
}

impl RangeOptions {
    fn needed(&self) -> bool {
        let all = 0..=u64::MAX;
        self.by != SortTarget::Key || self.descending || self.modified != all || self.created != all
    }

    /// Returns whether enough keys have been read to make [`prune`](Self::prune) worthwhile.
    pub(crate) fn should_prune(&self, kvs: &[KeyValue]) -> bool {
        (1..kvs.len() / 2).contains(&self.limit)
    }

    /// Filters, sorts stably, and keeps one key more than the limit.
    pub(crate) fn prune(&self, kvs: &mut Vec<KeyValue>) {
        kvs.retain(|kv| {
            self.modified.contains(&kv.modified.0) && self.created.contains(&kv.created.0)
        });
        let order = |a: &KeyValue, b: &KeyValue| match self.by {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.created.cmp(&b.created),
            SortTarget::Mod => a.modified.cmp(&b.modified),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if self.descending {
            kvs.sort_by(|a, b| order(b, a));
        } else if self.by != SortTarget::Key {
            kvs.sort_by(order);
        }
        if self.limit > 0 {
            kvs.truncate(self.limit + 1);
        }
    }

    /// Turns the store's complete response into the final one.
    pub(crate) fn apply(&self, response: &mut RangeResponse) {
        let kvs = &mut response.kvs;
        self.prune(kvs);
        response.more = self.limit > 0 && kvs.len() > self.limit;
        if response.more {
            kvs.truncate(self.limit);
        }
        if self.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
    }
}

/// Returns the approximate encoded size of `kvs`.
pub(crate) fn size(kvs: &[KeyValue]) -> usize {
    kvs.iter()
        .map(|kv| kv.key.len() + kv.value.len() + 32)
        .sum()
}
