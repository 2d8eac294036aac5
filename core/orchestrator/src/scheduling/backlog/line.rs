//! Refused workloads with the same constraints, by rank, with an index of their requests.

use super::Rank;
use luthier_sched::{PodInfo, Resources};
use std::sync::Arc;

const MAX_BLOCK_MEMBERS: usize = 512;

pub(super) struct Line {
    /// In order, and none is empty.
    blocks: Vec<Block>,
    /// The requests of all members, until two have differed.
    uniform: Option<Resources>,
    /// The requests that were refused since the last event although a gap would hold them. Such a
    /// gap is closed to this line for another reason than its size.
    refused: Vec<Resources>,
}

#[derive(Default)]
struct Block {
    members: Vec<(Rank, Arc<PodInfo>)>,
    /// Each member requests at least one of these. Some may be of members that have left.
    smallest: Vec<Resources>,
}

impl Line {
    pub(super) fn new(requests: &Resources) -> Self {
        Self {
            blocks: vec![],
            uniform: Some(requests.clone()),
            refused: vec![],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn is_uniform(&self) -> bool {
        self.uniform.is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Rank> {
        self.blocks
            .iter()
            .flat_map(|block| &block.members)
            .map(|(rank, _)| rank)
    }

    pub(super) fn insert(&mut self, rank: Rank, pod: Arc<PodInfo>) {
        self.uniform.take_if(|requests| *requests != pod.requests);
        let at = self.block_of(&rank);
        if self.is_empty() {
            self.blocks.push(Block::default());
        }
        let block = &mut self.blocks[at];
        keep_extremes(&mut block.smallest, &pod.requests, fits);
        block.members.insert(block.behind(&rank), (rank, pod));

        if block.members.len() > MAX_BLOCK_MEMBERS {
            let mut second = Block {
                members: block.members.split_off(MAX_BLOCK_MEMBERS / 2),
                smallest: vec![],
            };
            block.members.shrink_to_fit();
            block.index();
            second.index();
            self.blocks.insert(at + 1, second);
        }
    }

    pub(super) fn remove(&mut self, rank: &Rank) {
        let at = self.block_of(rank);
        if let Some(block) = self.blocks.get_mut(at)
            && let Ok(found) = block.members.binary_search_by(|(own, _)| own.cmp(rank))
        {
            block.members.remove(found);
            if block.members.is_empty() {
                self.blocks.remove(at);
            }
        }
    }

    pub(super) fn next(&self, rank: &Rank) -> Option<&Rank> {
        let mut blocks = self.blocks[self.block_of(rank)..].iter();
        blocks.find_map(|block| Some(&block.members.get(block.behind(rank))?.0))
    }

    pub(super) fn reopen_gaps(&mut self) {
        self.refused.clear();
    }

    /// Returns the first member behind `rank`, whose `requests` were refused, that an open gap holds.
    pub(super) fn next_fitting(
        &mut self,
        rank: &Rank,
        requests: &Resources,
        gaps: &[Resources],
    ) -> Option<Rank> {
        let mut largest = vec![];
        for gap in gaps {
            if self.refused.iter().any(|refused| fits(refused, gap)) {
                continue;
            }
            if fits(requests, gap) {
                keep_extremes(&mut self.refused, requests, fits);
            } else {
                keep_extremes(&mut largest, gap, |a, b| fits(b, a));
            }
        }
        if largest.is_empty() {
            return None;
        }

        let has_gap = |requests: &Resources| largest.iter().any(|gap| fits(requests, gap));
        let first = self.block_of(rank);
        for block in &mut self.blocks[first..] {
            if !block.smallest.iter().any(has_gap) {
                continue;
            }
            let behind = &block.members[block.behind(rank)..];
            if let Some((found, _)) = behind.iter().find(|(_, pod)| has_gap(&pod.requests)) {
                return Some(found.clone());
            }
            block.index();
        }
        None
    }

    fn block_of(&self, rank: &Rank) -> usize {
        let later = self
            .blocks
            .partition_point(|block| block.members[0].0 <= *rank);
        later.saturating_sub(1)
    }
}

impl Block {
    fn behind(&self, rank: &Rank) -> usize {
        self.members.partition_point(|(own, _)| own <= rank)
    }

    fn index(&mut self) {
        self.smallest.clear();
        for (_, pod) in &self.members {
            keep_extremes(&mut self.smallest, &pod.requests, fits);
        }
    }
}

/// Adds `new` to a set in which no member `covers` another.
fn keep_extremes(
    set: &mut Vec<Resources>,
    new: &Resources,
    covers: impl Fn(&Resources, &Resources) -> bool,
) {
    if !set.iter().any(|old| covers(old, new)) {
        set.retain(|old| !covers(new, old));
        set.push(new.clone());
    }
}

fn fits(requests: &Resources, room: &Resources) -> bool {
    requests.cpu <= room.cpu
        && requests.memory <= room.memory
        && requests.ephemeral_storage <= room.ephemeral_storage
        && requests
            .others
            .iter()
            .all(|(name, amount)| amount <= room.others.get(name).unwrap_or(&0))
}
