use crate::{KeyRange, LeaseId, record::Record};
use bytes::Bytes;
use imbl::OrdMap;
use std::{
    ops::{Bound, Range},
    sync::Arc,
};

/// The ordered index of live keys. Clones share pages, which are copied on write.
///
/// With pages, a key costs one pointer, and a range can be counted or removed without visiting each
/// key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    /// Pages by lower bound. Invariant: no page is empty, and a page's keys lie between its bound
    /// and the next page's.
    pages: OrdMap<Bytes, Arc<Page>>,
    keys: u64,
    bytes: u64,
}

/// A run of records in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Page {
    records: Vec<Record>,
    /// The [`tag`] of each record. A binary search would incur a CPU cache miss at every record
    /// that it visits.
    tags: Vec<u8>,
    bytes: u64,
    /// Whether the page holds, or once held, a record with a lease.
    leased: bool,
}

/// Number of records at which a page is split. Small in unit tests, so that small states have many
/// pages.
pub(crate) const MAX_PAGE_RECORDS: usize = if cfg!(test) { 4 } else { 128 };

impl Index {
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the sum of [`Record::size`] over all records.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        let (_, page) = self.pages.get_prev(key)?;
        page.records.get(page.find(key)?)
    }

    /// Returns the records in `keys` in key order, one slice per page.
    pub(crate) fn slices<'a>(&'a self, keys: &'a KeyRange) -> impl Iterator<Item = &'a [Record]> {
        // Most requests name a single key and need no scan.
        let (one, many) = match keys {
            KeyRange::One(key) => (self.get(key).map(std::slice::from_ref), None),
            keys => (None, Some(self.pages_of(keys))),
        };
        let many = many.into_iter().flatten();
        one.into_iter()
            .chain(many.map(|(_, page)| page.in_range(keys)))
    }

    #[cfg(feature = "journal")]
    pub(crate) fn into_pages(self) -> impl Iterator<Item = Arc<Page>> {
        self.pages.into_iter().map(|(_, page)| page)
    }

    /// Replaces the record of `key` with the result of `make`. Returns the new and the old record.
    pub(crate) fn upsert(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&Record>) -> Record,
    ) -> (Record, Option<Record>) {
        let page = Arc::make_mut(match self.pages.get_prev_mut(key) {
            Some((_, page)) => page,
            None => self.pages.entry(Bytes::new()).or_default(),
        });
        let found = page.find(key);
        let new = make(found.map(|at| &page.records[at]));
        self.bytes -= page.bytes;
        let old = page.put(found, new.clone());
        self.bytes += page.bytes;
        self.keys += u64::from(old.is_none());
        if page.records.len() == MAX_PAGE_RECORDS {
            let upper = page.cut(MAX_PAGE_RECORDS / 2..MAX_PAGE_RECORDS);
            self.pages
                .insert(Bytes::copy_from_slice(upper.first_key()), upper);
        }
        (new, old)
    }

    /// Removes the records in `keys`, and returns them as non-empty pages in key order.
    pub(crate) fn cut(&mut self, keys: &KeyRange) -> Vec<Arc<Page>> {
        let spans = self
            .pages_of(keys)
            .map(|(bound, page)| (bound.clone(), page.span(keys), page.records.len()));
        let spans: Vec<_> = spans.filter(|(_, span, _)| !span.is_empty()).collect();
        let mut cut = Vec::with_capacity(spans.len());
        for (bound, span, length) in spans {
            let page = if span.len() == length {
                self.pages.remove(&bound)
            } else {
                self.pages
                    .get_mut(&bound)
                    .map(|page| Arc::make_mut(page).cut(span))
            };
            let page = page.expect("the bound was just read from the map");
            self.keys -= page.records.len() as u64;
            self.bytes -= page.bytes;
            cut.push(page);
        }
        cut
    }

    /// Returns the pages that may overlap `keys`.
    fn pages_of<'a>(
        &'a self,
        keys: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Arc<Page>)> {
        let start = keys.start();
        let first = self.pages.get_prev(start).map_or(start, |(bound, _)| bound);
        let pages = self
            .pages
            .range::<_, Bytes>((Bound::Included(first), Bound::Unbounded));
        pages.take_while(|(bound, _)| !keys.ends_before(bound))
    }
}

impl Page {
    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    /// Returns the sum of [`Record::size`] over the page.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn may_have_leases(&self) -> bool {
        self.leased
    }

    pub(crate) fn first_key(&self) -> &[u8] {
        self.records[0].key()
    }

    pub(crate) fn last_key(&self) -> &[u8] {
        self.records[self.records.len() - 1].key()
    }

    pub(crate) fn in_range(&self, keys: &KeyRange) -> &[Record] {
        &self.records[self.span(keys)]
    }

    fn span(&self, keys: &KeyRange) -> Range<usize> {
        if keys.contains(self.first_key()) && keys.contains(self.last_key()) {
            return 0..self.records.len();
        }
        let start = self.records.partition_point(|r| r.key() < keys.start());
        start..start + self.records[start..].partition_point(|r| !keys.ends_before(r.key()))
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        let wanted = tag(key);
        let mut all = self.tags.iter().zip(&self.records);
        all.position(|(tag, record)| *tag == wanted && record.key() == key)
    }

    /// Inserts a record, or replaces the one at position `found`.
    fn put(&mut self, found: Option<usize>, record: Record) -> Option<Record> {
        self.bytes += record.size();
        self.leased |= record.meta().lease != LeaseId::NONE;
        if let Some(at) = found {
            self.bytes -= self.records[at].size();
            return Some(std::mem::replace(&mut self.records[at], record));
        }
        let at = self.records.partition_point(|r| r.key() < record.key());
        self.tags.insert(at, tag(record.key()));
        self.records.insert(at, record);
        None
    }

    fn cut(&mut self, span: Range<usize>) -> Arc<Self> {
        let records: Vec<_> = self.records.drain(span.clone()).collect();
        let cut = Self {
            tags: self.tags.drain(span).collect(),
            bytes: records.iter().map(Record::size).sum(),
            leased: self.leased && records.iter().any(|r| r.meta().lease != LeaseId::NONE),
            records,
        };
        self.bytes -= cut.bytes;
        if self.records.len() * 2 <= self.records.capacity() {
            // Reallocate, because `shrink_to_fit` may leave the allocation in place.
            self.records = self.records.drain(..).collect();
            self.tags = self.tags.drain(..).collect();
        }
        Arc::new(cut)
    }
}

/// Returns a one-byte hash that differs between most neighbouring keys. Deliberate collisions cost
/// at most a scan of one page.
fn tag(key: &[u8]) -> u8 {
    key.iter()
        .fold(0, |tag, byte| tag.wrapping_mul(37).wrapping_add(*byte))
}
