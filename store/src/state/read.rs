//! Range reads at the current and at older revisions.

use super::State;
use crate::{Error, ErrorKind, RangeRequest, RangeResponse, Result, record::Record};

impl State {
    /// Reads a range of keys.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.check_readable(request, "range")?;
        let keys = &request.keys;
        Ok(match request.at.filter(|at| *at < self.revision) {
            Some(at) => self.build_response(request, self.versions.at(keys, at)),
            // `count` on flattened slices only sums their lengths.
            None => self.build_response(request, self.versions.live().slices(keys).flatten()),
        })
    }

    /// Checks that the requested revision is not compacted, in a gap or in the future.
    pub(super) fn check_readable(&self, request: &RangeRequest, op: &'static str) -> Result<()> {
        let (oldest, current) = (self.compacted, self.revision);
        let kind = match request.at {
            Some(at) if at > current => ErrorKind::Future { current },
            Some(at) if at < oldest => ErrorKind::Compacted { oldest },
            Some(at) if let Some(gap) = self.gap_at(at) => ErrorKind::Compacted { oldest: gap.end },
            _ => return Ok(()),
        };
        Err(Error::new(kind, op).with_key(request.keys.start()))
    }

    fn build_response<'a>(
        &self,
        request: &RangeRequest,
        mut found: impl Iterator<Item = &'a Record>,
    ) -> RangeResponse {
        if request.count_only {
            return RangeResponse::new(self.revision, vec![])
                .with_count(found.count() as u64, false);
        }
        let limit = if request.limit == 0 {
            usize::MAX
        } else {
            request.limit
        };
        let copy = if request.keys_only {
            Record::without_value
        } else {
            Record::to_kv
        };
        let kvs: Vec<_> = found.by_ref().take(limit).map(copy).collect();
        let more = kvs.len() == limit && found.next().is_some();
        let rest = if more && request.total {
            found.count()
        } else {
            0
        };
        let count = kvs.len() + usize::from(more) + rest;
        RangeResponse::new(self.revision, kvs).with_count(count as u64, more)
    }
}
