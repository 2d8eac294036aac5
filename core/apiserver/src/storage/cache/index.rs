//! The keys of a collection's objects, by label and by node.
//!
//! The index holds no object, so a write that keeps the labels and the node does not touch it.

use super::Object;
use imbl::OrdMap;
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

/// An object with more labels is listed under [`Term::MANY_LABELS`], which bounds its entries.
const MAX_INDEXED_LABELS: usize = 64;
/// The keys of a label are counted up to this number to find the rarest.
const MAX_COUNTED_KEYS: usize = 512;

/// The hash of a label or of a node's name. Hashes can collide, so readers test what they find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Term(u64);

type Entry = (Term, Arc<str>);

#[derive(Clone, Debug, Default)]
pub(super) struct Index(OrdMap<Entry, ()>);

impl Term {
    const MANY_LABELS: Self = Self(0);

    pub(super) fn node(name: &str) -> Self {
        Self::of(name)
    }

    fn of(value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        // Every term has a successor, at which its range ends.
        Self(hasher.finish() >> 1)
    }

    fn all_of(object: &Object) -> impl Iterator<Item = Self> {
        let has_many = object.label_count() > MAX_INDEXED_LABELS;
        let labels = object.labels().take_while(move |_| !has_many);
        let node = object.node();
        let node = (!node.is_empty()).then(|| Self::node(&node));
        labels
            .map(Self::of)
            .chain(has_many.then_some(Self::MANY_LABELS))
            .chain(node)
    }
}

impl Index {
    /// Records that an object was created, replaced or deleted.
    pub(super) fn change(&mut self, old: Option<&Object>, new: Option<&Object>) {
        if let Some((old, new)) = old.zip(new)
            && old.labels_text() == new.labels_text()
        {
            let before = old.node();
            let after = new.node();
            if before == after {
                return;
            }
            if before.is_empty() {
                self.0.insert((Term::node(&after), new.key().clone()), ());
                return;
            }
        }

        if let Some(old) = old {
            for term in Term::all_of(old) {
                self.0.remove(&(term, old.key().clone()));
            }
        }
        if let Some(new) = new {
            for term in Term::all_of(new) {
                self.0.insert((term, new.key().clone()), ());
            }
        }
    }

    /// Returns the rarest of `labels` among the keys that [`keys`](Self::keys) would visit, or
    /// `None` if an object there is not indexed by its labels.
    pub(super) fn rarest(
        &self,
        labels: &[(&str, &str)],
        namespace: &str,
        start: &str,
    ) -> Option<Term> {
        let keys = |term| self.keys(term, namespace, start);
        let terms = labels.iter().map(Term::of);
        let rarest = match labels {
            [only] => Term::of(only),
            _ => terms.min_by_key(|term| keys(*term).take(MAX_COUNTED_KEYS).count())?,
        };
        keys(Term::MANY_LABELS).next().is_none().then_some(rarest)
    }

    /// Iterates over the keys with a term in a namespace, or in all if it is empty, from `start` on.
    pub(super) fn keys<'a>(
        &'a self,
        term: Term,
        namespace: &str,
        start: &str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let range = if namespace.is_empty() {
            (term, Arc::from(start))..(Term(term.0 + 1), Arc::from(""))
        } else {
            // `0` is the character after `/`.
            let first = [namespace, "/"].concat();
            let end = [namespace, "0"].concat();
            (term, Arc::from(start.max(&first)))..(term, Arc::from(end))
        };
        let entries = (!range.is_empty()).then(|| self.0.range::<_, Entry>(range));
        entries.into_iter().flatten().map(|((_, key), ())| &**key)
    }
}
