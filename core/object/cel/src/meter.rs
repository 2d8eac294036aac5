//! The accounting of one evaluation.

use crate::{
    allowance::{self, COMPILATION_BYTES_PER_COST},
    error::Error,
    pattern::Pattern,
};
use luthier_object::tree::{Kind, NodeId, Tree, hash};
use std::{collections::BTreeMap, sync::Arc};

/// Larger arrays and objects are indexed, because a tree links its children in a list.
const MAX_SCANNED_CHILDREN: usize = 48;
/// The work of indexing one child.
const INDEX_WORK_BYTES: u64 = 64;
/// The text that one unit of cost stands for.
const COST_BYTES: u64 = 10;
/// The bytes that one pass over an expression's literal arguments may allocate or scan.
const MAX_COMPILATION_BYTES: u64 = 256 << 20;

/// The cost of one evaluation. A call costs 1, unless it charges something itself.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) spent: u64,
    pub(crate) limit: u64,
    pub(crate) charges: u64,
    /// Bytes that may still be allocated or scanned, independent of the cost.
    pub(crate) work: u64,
    /// Whether the running call has a fixed cost, so that its charges count as work.
    pub(crate) is_prepaid: bool,
    /// The patterns compiled so far, by source. The work reserved for each bounds them.
    pub(crate) patterns: BTreeMap<String, Arc<Pattern>>,
    /// By the address of the tree, which is borrowed for longer than the meter lives.
    indexes: BTreeMap<(usize, NodeId), Vec<NodeId>>,
}

impl Meter {
    pub(crate) fn new(limit: u64, work: u64) -> Self {
        Self {
            limit,
            work,
            ..Self::default()
        }
    }

    /// Runs a pass of a compilation, and takes its work from the allowance.
    pub(crate) fn compiling<T>(pass: impl FnOnce(&mut Self) -> T) -> T {
        let allowed = allowance::remaining().saturating_mul(COMPILATION_BYTES_PER_COST);
        let work = allowed.min(MAX_COMPILATION_BYTES);
        let mut meter = Self::new(u64::MAX, work);
        let result = pass(&mut meter);
        allowance::spend((work - meter.work) / COMPILATION_BYTES_PER_COST);
        result
    }

    /// Charges Kubernetes' cost, before the work is done.
    pub(crate) fn charge(&mut self, cost: u64) -> Result<(), Error> {
        if self.is_prepaid {
            return self.reserve(cost.saturating_mul(COST_BYTES));
        }
        self.charges += 1;
        self.spent = self.spent.saturating_add(cost);
        if self.spent > self.limit {
            Err(Error::cost_limit())
        } else {
            Ok(())
        }
    }

    /// Charges a tenth for each unit of `size`, rounded up.
    pub(crate) fn traverse(&mut self, size: u64) -> Result<(), Error> {
        self.charge(size.div_ceil(COST_BYTES))
    }

    /// Accounts for memory or time that Kubernetes' cost underrates.
    pub(crate) fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        let rest = self.work.checked_sub(bytes);
        self.work = rest.unwrap_or(0);
        rest.map(drop)
            .ok_or_else(|| Error::exceeded("too much time or memory is needed"))
    }

    /// Takes back the cost of reading a variable, where cel-go does not charge it.
    pub(crate) fn refund(&mut self) {
        self.spent = self.spent.saturating_sub(1);
    }

    pub(crate) fn count(&mut self, tree: &Tree, at: NodeId) -> Result<usize, Error> {
        match children(tree, at).take(MAX_SCANNED_CHILDREN).count() {
            MAX_SCANNED_CHILDREN => Ok(self.index(tree, at)?.len()),
            few => Ok(few),
        }
    }

    pub(crate) fn item(
        &mut self,
        tree: &Tree,
        at: NodeId,
        index: usize,
    ) -> Result<Option<NodeId>, Error> {
        if index < MAX_SCANNED_CHILDREN {
            return Ok(children(tree, at).nth(index));
        }
        Ok(self.index(tree, at)?.get(index).copied())
    }

    pub(crate) fn field(
        &mut self,
        tree: &Tree,
        at: NodeId,
        name: &str,
    ) -> Result<Option<NodeId>, Error> {
        let wanted = hash(name.as_bytes());
        let mut next = tree.first(at);
        for _ in 0..MAX_SCANNED_CHILDREN {
            match next {
                Some(field) if tree.key_hash(field) != wanted || tree.key(field) != name => {
                    next = tree.next(field);
                }
                found => return Ok(found),
            }
        }
        let sorted = self.index(tree, at)?;
        let found = sorted.binary_search_by(|at| {
            tree.key_hash(*at)
                .cmp(&wanted)
                .then_with(|| tree.key(*at).cmp(name))
        });
        Ok(found.ok().map(|index| sorted[index]))
    }

    fn index(&mut self, tree: &Tree, at: NodeId) -> Result<&[NodeId], Error> {
        let key = (std::ptr::from_ref(tree).addr(), at);
        if !self.indexes.contains_key(&key) {
            let mut all = Vec::from_iter(children(tree, at));
            self.reserve(all.len() as u64 * INDEX_WORK_BYTES)?;
            if tree.kind(at) == Kind::Object {
                all.sort_by_cached_key(|at| (tree.key_hash(*at), tree.key(*at)));
            }
            self.indexes.insert(key, all);
        }
        Ok(&self.indexes[&key])
    }
}

fn children(tree: &Tree, at: NodeId) -> impl Iterator<Item = NodeId> {
    std::iter::successors(tree.first(at), |at| tree.next(*at))
}
