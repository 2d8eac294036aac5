//! The works of `bench fleet queues`, and their counts as a client's watch shows them.
//!
//! Each queue is an endless sequence of works, and gets a new one for each that ends. All queues
//! have equally many, so an order by age gives them equal shares, whatever their weights.

use crate::job::{GANG_SIZE, Job};
use luthier_lab::Outcome;
use luthier_orchestrator::fleet::{State, Work};
use std::{f64::consts::SQRT_2, time::Duration};

/// One work in this many is a member of a gang.
const WORKS_PER_MEMBER: usize = 10;
const MAX_WEIGHT: usize = 4;
/// The multiples of an irrational number have evenly spread fractions.
const GOLDEN_RATIO_FRACTION: f64 = 0.618_033_988_749_895;

#[derive(Copy, Clone, PartialEq)]
pub(crate) enum Mode {
    /// Only its name has a work's queue.
    Plain,
    QueuesAndGangs,
}

pub(crate) struct Load {
    mode: Mode,
    mean_duration: Duration,
    /// The works of each queue that wait or run.
    depth: usize,
    pub(crate) queues: Vec<Counts>,
}

/// The works of one queue.
#[derive(Copy, Clone, Default)]
pub(crate) struct Counts {
    created: usize,
    pub(crate) waiting: usize,
    /// Those that have an agent, and have not ended.
    pub(crate) holding: usize,
    ended: usize,
    /// The members of gangs that have got an agent so far.
    pub(crate) bound_members: usize,
}

impl Counts {
    /// Returns the number of works that have got an agent so far.
    pub(crate) fn bound(&self) -> usize {
        self.holding + self.ended
    }

    fn add(&mut self, work: &Work<Job>, step: isize) {
        let has_ended = matches!(work.state, State::Exited(_));
        let count = match work.agent {
            _ if has_ended => &mut self.ended,
            Some(_) => &mut self.holding,
            None => &mut self.waiting,
        };
        *count = count.saturating_add_signed(step);
        if work.spec.gang.is_some() && (has_ended || work.agent.is_some()) {
            self.bound_members = self.bound_members.saturating_add_signed(step);
        }
    }
}

impl Load {
    pub(crate) fn new(mode: Mode, queues: usize, works: usize, mean_duration: Duration) -> Self {
        Self {
            mode,
            mean_duration,
            depth: works.div_ceil(queues),
            queues: vec![Counts::default(); queues],
        }
    }

    /// Returns the works that fill all queues to their depth, from each queue in turn.
    pub(crate) fn take_missing(&mut self) -> Vec<(String, Job)> {
        let mut missing = vec![];
        for (queue, counts) in self.queues.iter_mut().enumerate() {
            let goal = self.depth + counts.ended;
            missing.extend((counts.created..goal).map(|index| (index, queue)));
            counts.created = goal;
        }
        missing.sort_unstable();
        Vec::from_iter(
            missing
                .into_iter()
                .map(|(index, queue)| self.work(queue, index)),
        )
    }

    /// Counts the change of a work from `old` to `new`.
    pub(crate) fn record(&mut self, old: Option<&Work<Job>>, new: &Work<Job>) -> Outcome {
        if new.runs > 1 || matches!(new.state, State::Exited(code) if code != 0) {
            let Work {
                name,
                state,
                runs,
                message,
                ..
            } = new;
            return Err(
                format!("{name} was disturbed: {state:?} after {runs} runs; {message}").into(),
            );
        }

        let queue = new.name.trim_start_matches('q').split('-').next();
        let counts = &mut self.queues[queue.unwrap_or_default().parse::<usize>()?];
        if let Some(old) = old {
            counts.add(old, -1);
        }
        counts.add(new, 1);
        Ok(())
    }

    fn work(&self, queue: usize, index: usize) -> (String, Job) {
        let name = |index| format!("{}-{index}", queue_name(queue));
        // The offset keeps the queues from reaching their gangs all at once.
        let is_member = (index / GANG_SIZE + queue).is_multiple_of(WORKS_PER_MEMBER);
        let first = if is_member {
            index - index % GANG_SIZE
        } else {
            index
        };

        // With exponential durations, a full fleet's works end at a steady rate from the start.
        let uniform = (first as f64 * GOLDEN_RATIO_FRACTION + queue as f64 * SQRT_2).fract();
        let millis = self.mean_duration.as_millis() as f64 * -(1.0 - uniform).ln();
        let mut job = Job::new(Some((millis as u64).max(1)));
        if self.mode == Mode::QueuesAndGangs {
            job.queue = Some(queue_name(queue));
            job.gang = is_member.then(|| name(first));
        }
        (name(index), job)
    }
}

pub(crate) fn queue_name(queue: usize) -> String {
    format!("q{queue}")
}

pub(crate) fn weight(queue: usize) -> u32 {
    (1 + queue % MAX_WEIGHT) as u32
}
