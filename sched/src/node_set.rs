//! A bitset of nodes.

use crate::NodeId;

/// A set of nodes, stored as one bit per [`NodeId`].
///
/// ```
/// use luthier_sched::{NodeId, NodeSet};
///
/// let mut nodes = NodeSet::first(3);
/// nodes.remove(NodeId(1));
/// assert!(nodes.iter().eq([NodeId(0), NodeId(2)]));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSet(Vec<u64>);

impl NodeSet {
    /// Creates the set of the nodes `0..n`.
    pub fn first(n: usize) -> Self {
        let mut words = vec![u64::MAX; n / 64];
        if !n.is_multiple_of(64) {
            words.push((1 << (n % 64)) - 1);
        }
        Self(words)
    }

    /// Returns the words of the bitset, for plugins that process whole columns. Node `i` is bit
    /// `i % 64` of word `i / 64`, counted from the least significant bit.
    pub fn words(&self) -> &[u64] {
        &self.0
    }

    /// Returns the words mutably. Bits past the end of a column must stay zero.
    pub fn words_mut(&mut self) -> &mut [u64] {
        &mut self.0
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.0.iter().map(|w| w.count_ones() as usize).sum()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        // Without an early exit, the compiler vectorises this loop.
        self.0.iter().fold(0, |any, w| any | w) == 0
    }

    /// Returns whether the set contains `node`.
    pub fn contains(&self, node: NodeId) -> bool {
        self.0
            .get(node.index() / 64)
            .is_some_and(|w| w >> (node.0 % 64) & 1 == 1)
    }

    /// Adds `node`.
    pub fn insert(&mut self, node: NodeId) {
        let word = node.index() / 64;
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (node.0 % 64);
    }

    /// Returns the nodes of the set for which `margin(a[node], b[node])` is negative.
    pub(crate) fn where_negative(
        &self,
        (a, b): (&[i64], &[i64]),
        margin: impl Fn(i64, i64) -> i64,
    ) -> Self {
        let mut found = self.clone();
        for (block, word) in found.0.iter_mut().enumerate().filter(|(_, w)| **w != 0) {
            let (a, b) = (&a[block * 64..], &b[block * 64..]);
            *word &= match (a.first_chunk(), b.first_chunk()) {
                (Some(a), Some(b)) if word.count_ones() > 8 => sign_bits(a, b, &margin),
                _ => bits(*word).fold(0, |all, i| all | u64::from(margin(a[i], b[i]) < 0) << i),
            };
        }
        found
    }

    /// Removes `node`.
    pub fn remove(&mut self, node: NodeId) {
        if let Some(w) = self.0.get_mut(node.index() / 64) {
            *w &= !(1 << (node.0 % 64));
        }
    }

    /// Removes all nodes and keeps the allocation.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Keeps only the nodes that are also in `other`.
    pub fn intersect(&mut self, other: &Self) {
        for (w, o) in self.0.iter_mut().zip(&other.0) {
            *w &= o;
        }
        if let Some(beyond) = self.0.get_mut(other.0.len()..) {
            beyond.fill(0);
        }
    }

    /// Removes the nodes that are in `other`.
    pub fn subtract(&mut self, other: &Self) {
        for (w, o) in self.0.iter_mut().zip(&other.0) {
            *w &= !o;
        }
    }

    /// Adds the nodes that are in `other`.
    pub fn union(&mut self, other: &Self) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        for (w, o) in self.0.iter_mut().zip(&other.0) {
            *w |= o;
        }
    }

    /// Returns the nodes in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> + '_ {
        let words = self.0.iter().enumerate();
        words.flat_map(|(i, word)| bits(*word).map(move |bit| NodeId((i * 64 + bit) as u32)))
    }
}

/// Returns the indexes of the set bits in ascending order.
pub(crate) fn bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| word.trailing_zeros() as usize);
        word &= word.wrapping_sub(1);
        bit
    })
}

/// Returns a word whose bit `i` is the sign bit of `margin(a[i], b[i])`.
fn sign_bits(a: &[i64; 64], b: &[i64; 64], margin: impl Fn(i64, i64) -> i64) -> u64 {
    // Baseline x86-64 can subtract and mask vectors of 64-bit integers, but not compare them.
    const BIT: [u64; 64] = {
        let mut all = [0; 64];
        let mut i = 0;
        while i < 64 {
            all[i] = 1 << i;
            i += 1;
        }
        all
    };
    (0..64).fold(0, |all, i| all | (margin(a[i], b[i]) >> 63) as u64 & BIT[i])
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        let mut set = Self::default();
        for node in nodes {
            set.insert(node);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn where_negative_handles_dense_sparse_and_partial_words() {
        let a: Vec<_> = (0..200).map(|n| n * 7 % 11).collect();
        let b: Vec<_> = (0..200).map(|n| n * 5 % 13).collect();
        for step in [1, 3, 20] {
            let nodes: NodeSet = (0..200).step_by(step).map(NodeId).collect();
            let less = nodes.iter().filter(|n| a[n.index()] < b[n.index()]);
            assert!(nodes.where_negative((&a, &b), |a, b| a - b).iter().eq(less));
        }
    }

    #[test]
    fn set_operations_match_btree_set() {
        let a: Vec<_> = (0..200).step_by(3).map(NodeId).collect();
        let b: Vec<_> = (0..130).step_by(2).map(NodeId).collect();
        let (sa, sb): (BTreeSet<_>, BTreeSet<_>) =
            (a.iter().copied().collect(), b.iter().copied().collect());
        let set = |v: &Vec<NodeId>| v.iter().copied().collect::<NodeSet>();
        let mut both = set(&a);
        both.intersect(&set(&b));
        assert!(both.iter().eq(sa.intersection(&sb).copied()));
        let mut less = set(&a);
        less.subtract(&set(&b));
        assert!(less.iter().eq(sa.difference(&sb).copied()));
        let mut more = set(&b);
        more.union(&set(&a));
        assert!(more.iter().eq(sa.union(&sb).copied()));
        assert_eq!(NodeSet::first(130).len(), 130);
        assert_eq!(NodeSet::first(128).len(), 128);
        assert!(!NodeSet::first(128).contains(NodeId(128)));
    }
}
