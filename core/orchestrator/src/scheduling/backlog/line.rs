//! Refused workloads with the same constraints, by queue and rank, with an index of their requests.

use crate::scheduling::queues::{QueueId, Rank};
use luthier_sched::{PodInfo, Resources};
use std::{collections::BTreeMap, sync::Arc};

const MAX_BLOCK_MEMBERS: usize = 512;

pub(super) struct Line {
    /// None is empty.
    lanes: BTreeMap<QueueId, Lane>,
    /// The requests of all members, until two have differed.
    uniform: Option<Resources>,
    /// The requests that were refused since the last event although a gap would hold them. Such a
    /// gap is closed to this line for another reason than its size.
    refused: Vec<Resources>,
}

/// The members of a line that are in one queue.
#[derive(Default)]
pub(super) struct Lane {
    /// In order, and none is empty.
    blocks: Vec<Block>,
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
            lanes: BTreeMap::new(),
            uniform: Some(requests.clone()),
            refused: vec![],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn is_uniform(&self) -> bool {
        self.uniform.is_some()
    }

    pub(super) fn lanes(&self) -> impl ExactSizeIterator<Item = (QueueId, &Lane)> {
        self.lanes.iter().map(|(queue, lane)| (*queue, lane))
    }

    pub(super) fn lane(&self, queue: QueueId) -> Option<&Lane> {
        self.lanes.get(&queue)
    }

    pub(super) fn lane_mut(&mut self, queue: QueueId) -> Option<&mut Lane> {
        self.lanes.get_mut(&queue)
    }

    pub(super) fn insert(&mut self, queue: QueueId, rank: Rank, pod: Arc<PodInfo>) {
        self.uniform.take_if(|requests| *requests != pod.requests);
        self.lanes.entry(queue).or_default().insert(rank, pod);
    }

    pub(super) fn remove(&mut self, queue: QueueId, rank: &Rank) {
        if let Some(lane) = self.lanes.get_mut(&queue) {
            lane.remove(rank);
            if lane.blocks.is_empty() {
                self.lanes.remove(&queue);
            }
        }
    }

    pub(super) fn reopen_gaps(&mut self) {
        self.refused.clear();
    }

    /// Returns the first member of each lane that an open gap holds, now that `requests` were refused
    /// for the member at `rank` of `queue`. In that lane, only those behind it count.
    pub(super) fn next_fitting(
        &mut self,
        (queue, rank): (QueueId, &Rank),
        requests: &Resources,
        gaps: &[Resources],
    ) -> Vec<(QueueId, Rank)> {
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
            return vec![];
        }

        let firsts = self.lanes.iter_mut().filter_map(|(own, lane)| {
            let after = (*own == queue).then_some(rank);
            Some((*own, lane.first_fitting(after, &largest, |_| true)?))
        });
        firsts.collect()
    }
}

impl Lane {
    pub(super) fn first(&self) -> &Rank {
        &self.blocks[0].members[0].0
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Rank> {
        self.blocks
            .iter()
            .flat_map(|block| &block.members)
            .map(|(rank, _)| rank)
    }

    fn insert(&mut self, rank: Rank, pod: Arc<PodInfo>) {
        let at = self.block_of(&rank);
        if self.blocks.is_empty() {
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

    fn remove(&mut self, rank: &Rank) {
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

    /// Returns the first member behind `after` that one of `gaps` holds, and that `is_eligible`.
    pub(super) fn first_fitting(
        &mut self,
        after: Option<&Rank>,
        gaps: &[Resources],
        is_eligible: impl Fn(&PodInfo) -> bool,
    ) -> Option<Rank> {
        let has_gap = |requests: &Resources| gaps.iter().any(|gap| fits(requests, gap));
        let first = after.map_or(0, |rank| self.block_of(rank));
        for block in &mut self.blocks[first..] {
            if !block.smallest.iter().any(has_gap) {
                continue;
            }
            let behind = &block.members[after.map_or(0, |rank| block.behind(rank))..];
            let mut fitting = behind
                .iter()
                .filter(|(_, pod)| has_gap(&pod.requests))
                .peekable();
            let is_index_stale = fitting.peek().is_none();
            if let Some((found, _)) = fitting.find(|(_, pod)| is_eligible(pod)) {
                return Some(found.clone());
            }
            if is_index_stale {
                block.index();
            }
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

pub(super) fn fits(requests: &Resources, room: &Resources) -> bool {
    requests.cpu <= room.cpu
        && requests.memory <= room.memory
        && requests.ephemeral_storage <= room.ephemeral_storage
        && requests
            .others
            .iter()
            .all(|(name, amount)| amount <= room.others.get(name).unwrap_or(&0))
}
