use crate::{KeyRange, LeaseId, record::Record};
use bytes::Bytes;
use imbl::OrdMap;
use std::{
    ops::{Bound, Range},
    sync::Arc,
};

/// The keys that are there now, in order. A clone shares all pages, and a page is copied when it is next written to.
///
/// Pages make a key cost one pointer, and let a range be counted or cut out without a look at each of its keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    /// Invariant: no page is empty, and its keys lie between its bound and that of the next page.
    pages: OrdMap<Bytes, Arc<Page>>,
    keys: u64,
    bytes: u64,
}

/// Records in the order of their keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Page {
    records: Vec<Record>,
    /// The [`tag`] of each. A binary search would miss the processor's cache at every record that it looks at.
    tags: Vec<u8>,
    bytes: u64,
    /// A record with a lease is here, or was.
    leased: bool,
}

/// Records of a page, at most. Few in unit tests, so that small states have many pages.
pub(crate) const PAGE: usize = if cfg!(test) { 4 } else { 128 };

impl Index {
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    /// The sum of [`Record::size`].
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        let (_, page) = self.pages.get_prev(key)?;
        page.records.get(page.find(key)?)
    }

    /// The records among `keys` in their order, those of a page at a time.
    pub(crate) fn slices<'a>(&'a self, keys: &'a KeyRange) -> impl Iterator<Item = &'a [Record]> {
        // most requests name one key, and need no walk
        let (one, many) = match keys {
            KeyRange::One(key) => (self.get(key).map(std::slice::from_ref), None),
            keys => (None, Some(self.pages_of(keys))),
        };
        let many = many.into_iter().flatten();
        one.into_iter()
            .chain(many.map(|(_, page)| page.among(keys)))
    }

    #[cfg(feature = "journal")]
    pub(crate) fn into_pages(self) -> impl Iterator<Item = Arc<Page>> {
        self.pages.into_iter().map(|(_, page)| page)
    }

    /// Puts what `make` makes of the record of `key` in its place. Returns the new one and the old.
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
        if page.records.len() == PAGE {
            let upper = page.cut(PAGE / 2..PAGE);
            self.pages
                .insert(Bytes::copy_from_slice(upper.first_key()), upper);
        }
        (new, old)
    }

    /// Takes out the records among `keys`, as pages in order of which none is empty.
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
            let page = page.expect("it was just found");
            self.keys -= page.records.len() as u64;
            self.bytes -= page.bytes;
            cut.push(page);
        }
        cut
    }

    /// The pages that may have some of `keys`.
    fn pages_of<'a>(
        &'a self,
        keys: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Arc<Page>)> {
        let start = keys.start();
        let first = self.pages.get_prev(start).map_or(start, |(bound, _)| bound);
        let pages = self
            .pages
            .range::<_, Bytes>((Bound::Included(first), Bound::Unbounded));
        pages.take_while(|(bound, _)| !keys.end_before(bound))
    }
}

impl Page {
    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    /// The sum of [`Record::size`].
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

    pub(crate) fn among(&self, keys: &KeyRange) -> &[Record] {
        &self.records[self.span(keys)]
    }

    fn span(&self, keys: &KeyRange) -> Range<usize> {
        if keys.contains(self.first_key()) && keys.contains(self.last_key()) {
            return 0..self.records.len();
        }
        let start = self.records.partition_point(|r| r.key() < keys.start());
        start..start + self.records[start..].partition_point(|r| !keys.end_before(r.key()))
    }

    fn find(&self, key: &[u8]) -> Option<usize> {
        let wanted = tag(key);
        let mut all = self.tags.iter().zip(&self.records);
        all.position(|(tag, record)| *tag == wanted && record.key() == key)
    }

    /// Adds a record, in place of the one that was `found` for its key.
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
            // `shrink_to_fit` may leave them where they are
            self.records = self.records.drain(..).collect();
            self.tags = self.tags.drain(..).collect();
        }
        Arc::new(cut)
    }
}

/// One byte that differs between most neighbours. Keys that are chosen to collide cost a look at one page.
fn tag(key: &[u8]) -> u8 {
    key.iter()
        .fold(0, |tag, byte| tag.wrapping_mul(37).wrapping_add(*byte))
}
