use crate::{NodeId, Taint};
use std::collections::BTreeMap;

/// The distinct taint sets of the nodes. There are usually few, so each is evaluated once per pod.
#[derive(Clone, Debug, Default)]
pub(super) struct Taints {
    /// Each set, with the number of nodes that have it.
    pub(super) sets: Vec<(Vec<Taint>, u32)>,
    /// For each node, the index of its set.
    pub(super) of: Vec<u32>,
    indexes: BTreeMap<Vec<Taint>, u32>,
}

impl Taints {
    pub(super) fn grow(&mut self) {
        if self.sets.is_empty() {
            self.sets.push((vec![], 0));
            self.indexes.insert(vec![], 0);
        }
        self.of.push(0);
        self.sets[0].1 += 1;
    }

    pub(super) fn put(&mut self, id: NodeId, taints: &[Taint]) {
        let old = self.of[id.index()] as usize;
        if self.sets[old].0 == taints {
            return;
        }
        self.sets[old].1 -= 1;
        if self.sets[old].1 == 0 && old != 0 {
            let unused_set = std::mem::take(&mut self.sets[old].0);
            self.indexes.remove(&unused_set);
        }
        let index = match self.indexes.get(taints) {
            Some(n) => *n,
            None => {
                // Index 0 is always the empty set. Other indexes are reused once no node has their
                // set.
                let unused = self.sets.iter().skip(1).position(|(_, users)| *users == 0);
                let n = unused.map_or(self.sets.len(), |i| i + 1);
                if n == self.sets.len() {
                    self.sets.push((vec![], 0));
                }
                self.sets[n].0 = taints.to_vec();
                self.indexes.insert(taints.to_vec(), n as u32);
                n as u32
            }
        };
        self.sets[index as usize].1 += 1;
        self.of[id.index()] = index;
    }
}
