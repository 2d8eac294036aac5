//! Reads, with what etcd can do to an answer and a store cannot: sort it, and leave out by revision.

use crate::{
    proto::{
        self,
        range_request::{SortOrder, SortTarget},
    },
    status::{BAD_SORT, NO_KEY},
    wire,
};
use luthier_store::{KeyValue, RangeRequest, RangeResponse, Revision};
use std::ops::RangeInclusive;
use tonic::Status;

/// What is left to do when the store has answered.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    by: SortTarget,
    descending: bool,
    modified: RangeInclusive<u64>,
    created: RangeInclusive<u64>,
    limit: usize,
    keys_only: bool,
}

/// What to ask of the store. Where its answer needs a shape, it is asked for everything in the range.
pub(crate) fn read(r: proto::RangeRequest) -> Result<(RangeRequest, Option<Shape>), Status> {
    if r.key.is_empty() {
        return Err(NO_KEY.into());
    }
    let order = SortOrder::try_from(r.sort_order).map_err(|_| BAD_SORT)?;
    let by = SortTarget::try_from(r.sort_target).map_err(|_| BAD_SORT)?;
    let limit = wire::unsigned(r.limit) as usize;
    let up_to = |max: i64| match max {
        0 => u64::MAX,
        max => wire::unsigned(max),
    };
    let shape = Shape {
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
        return Ok((request.with_count_only(), None)); // what is left out is counted too
    }
    request.keys_only = r.keys_only && by != SortTarget::Value;
    if shape.needed() {
        return Ok((request, Some(shape)));
    }
    Ok((request.with_limit(limit), None))
}

impl Shape {
    fn needed(&self) -> bool {
        let all = 0..=u64::MAX;
        self.by != SortTarget::Key || self.descending || self.modified != all || self.created != all
    }

    /// Whether it pays to [`thin`](Self::thin) what was read so far.
    pub(crate) fn can_thin(&self, kvs: &[KeyValue]) -> bool {
        (1..kvs.len() / 2).contains(&self.limit)
    }

    /// Sorts, leaves out, and keeps one more than the limit. Keys that are equal in what they are sorted by stay in their own order.
    pub(crate) fn thin(&self, kvs: &mut Vec<KeyValue>) {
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

    /// Makes the answer of all that was read.
    pub(crate) fn apply(&self, answer: &mut RangeResponse) {
        let kvs = &mut answer.kvs;
        self.thin(kvs);
        answer.more = self.limit > 0 && kvs.len() > self.limit;
        if answer.more {
            kvs.truncate(self.limit);
        }
        if self.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
    }
}

/// Bytes that an answer takes on the wire, about.
pub(crate) fn size(kvs: &[KeyValue]) -> usize {
    kvs.iter()
        .map(|kv| kv.key.len() + kv.value.len() + 32)
        .sum()
}
