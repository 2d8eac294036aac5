//! Sets of completion indexes, in the text format of a Job's status: `0,2-5,7`.
//!
//! Source: `pkg/controller/job/indexed_job_utils.go`.

use std::{collections::BTreeMap, fmt, ops::Range};

/// Disjoint runs of indexes, each from its first to just past its last. A few bytes of text can
/// name billions of indexes, so they are never expanded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Indexes(BTreeMap<usize, usize>);

impl Indexes {
    /// Parses a set. Malformed parts and indexes from `completions` upwards are ignored.
    pub(crate) fn parse(text: &str, completions: usize) -> Self {
        let mut all = Self::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<usize>(), last.parse::<usize>()) {
                all.add(first..last.saturating_add(1).min(completions));
            }
        }
        all
    }

    pub(crate) fn insert(&mut self, index: usize) {
        self.add(index..index + 1);
    }

    fn add(&mut self, mut run: Range<usize>) {
        if run.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.0.range(..=run.end).next_back()
            && end >= run.start
        {
            self.0.remove(&start);
            run = start.min(run.start)..end.max(run.end);
        }
        self.0.insert(run.start, run.end);
    }

    pub(crate) fn contains(&self, index: usize) -> bool {
        let before = self.0.range(..=index).next_back();
        before.is_some_and(|(_, end)| index < *end)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut all = self.clone();
        other
            .0
            .iter()
            .for_each(|(start, end)| all.add(*start..*end));
        all
    }

    /// Returns the indexes below `completions` that are not in the set, in order.
    pub(crate) fn missing(&self, completions: usize) -> impl Iterator<Item = usize> {
        let starts = [0].into_iter().chain(self.0.values().copied());
        let ends = self.0.keys().copied().chain([completions]);
        starts
            .zip(ends)
            .flat_map(move |(start, end)| start..end.min(completions))
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut between = "";
        for (first, end) in &self.0 {
            let last = end - 1;
            write!(f, "{between}{first}")?;
            match last - first {
                0 => {}
                1 => write!(f, ",{last}")?,
                _ => write!(f, "-{last}")?,
            }
            between = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn consecutive_indexes_are_formatted_as_ranges() {
        let text = "0,2,3,5-9";
        assert_eq!(Indexes::parse(text, 100).to_string(), text);
        assert_eq!(Indexes::parse(text, 7).to_string(), "0,2,3,5,6");
        assert_eq!(Indexes::parse("", 7).len(), 0);
    }

    #[test]
    fn run_of_billions_is_not_expanded() {
        let all = Indexes::parse("0-1999999999", 2_000_000_001);
        assert_eq!(all.len(), 2_000_000_000);
        assert!(all.missing(2_000_000_001).eq([2_000_000_000]));
    }

    proptest! {
        #[test]
        fn runs_hold_exactly_what_was_inserted(all in prop::collection::vec(0..50usize, 0..50)) {
            let mut indexes = Indexes::default();
            all.iter().for_each(|i| indexes.insert(*i));
            prop_assert!((0..50).all(|i| indexes.contains(i) == all.contains(&i)));
            prop_assert!(indexes.missing(50).eq((0..50).filter(|i| !all.contains(i))));
            prop_assert_eq!(&Indexes::parse(&indexes.to_string(), 50), &indexes);
        }
    }
}
