//! Shuffle-sharded fair queuing, without time or tasks.
//!
//! A flow's hash deals it a hand of queues, and its request joins the shortest. Each queue counts
//! the seat-time that it has received, and the one that will have received least goes next.
//!
//! Sources: `k8s.io/apiserver/pkg/util/flowcontrol/fairqueuing/queueset/queueset.go` and
//! `k8s.io/apiserver/pkg/util/shufflesharding`.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// The duration that is assumed for a request until it has finished.
const ESTIMATED_MICROS: u64 = 3_000;

/// The settings of one priority level.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Limits {
    pub(super) seats: usize,
    /// The most seats that one request takes.
    pub(super) max_width: usize,
    /// `None` if a request without a seat is rejected.
    pub(super) queuing: Option<Queuing>,
    pub(super) is_exempt: bool,
    /// Whether no administrator has chosen these settings.
    pub(super) is_default: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Queuing {
    pub(super) queues: usize,
    pub(super) hand_size: usize,
    pub(super) length: usize,
}

/// The origin of a demand for seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Remote,
    /// A client in this process, which does not retry. The default levels let it wait in a full queue.
    InProcess,
    /// A response that has begun. It cannot be rejected, and goes before new requests.
    Continued,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
}

/// A request that waits or runs. It must be passed to [`Queues::leave`] once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) width: usize,
    /// The queue and the request's number; `None` if it was seated at once.
    queued: Option<(usize, u64)>,
}

/// The state of one level. `W` wakes a request.
pub(super) struct Queues<W> {
    pub(super) limits: Limits,
    /// Only those with a request that waits or runs.
    queues: BTreeMap<usize, Queue<W>>,
    running_seats: usize,
    waiting_seats: usize,
    peak_demand: usize,
    /// The service of the queue that went last. A new queue starts here, so idleness earns no credit.
    progress: u64,
    arrivals: u64,
}

struct Queue<W> {
    waiting: VecDeque<Waiting<W>>,
    /// The seats of its waiting and running requests.
    seats: usize,
    /// In seat-microseconds.
    service: u64,
}

struct Waiting<W> {
    number: u64,
    width: usize,
    origin: Origin,
    waker: W,
}

impl<W> Queues<W> {
    pub(super) fn new() -> Self {
        Self {
            limits: Limits::default(),
            queues: BTreeMap::new(),
            running_seats: 0,
            waiting_seats: 0,
            peak_demand: 0,
            progress: 0,
            arrivals: 0,
        }
    }

    /// Seats a request, or queues it with the result of `waker`.
    pub(super) fn enter(
        &mut self,
        flow: u64,
        width: usize,
        origin: Origin,
        waker: impl FnOnce() -> W,
    ) -> Result<Place, Rejection> {
        let width = width.min(self.limits.max_width);
        self.peak_demand = self
            .peak_demand
            .max(self.running_seats + self.waiting_seats + width);
        if self.waiting_seats == 0 && self.fits(width) {
            self.running_seats += width;
            return Ok(Place {
                width,
                queued: None,
            });
        }
        let (index, length) = match self.limits.queuing {
            Some(queuing) => {
                let load = |index: &usize| {
                    self.queues.get(index).map_or((false, 0), |queue| {
                        (queue.waiting.len() >= queuing.length, queue.seats)
                    })
                };
                (
                    deal(flow, queuing)
                        .into_iter()
                        .min_by_key(load)
                        .unwrap_or(0),
                    queuing.length,
                )
            }
            None if origin == Origin::Continued => (0, 0),
            None => return Err(Rejection::ConcurrencyLimit),
        };
        let is_bounded =
            origin == Origin::Remote || origin == Origin::InProcess && !self.limits.is_default;
        if is_bounded
            && self
                .queues
                .get(&index)
                .map_or(0, |queue| queue.waiting.len())
                >= length
        {
            return Err(Rejection::QueueFull);
        }
        let queue = self.queues.entry(index).or_insert(Queue {
            waiting: VecDeque::new(),
            seats: 0,
            service: 0,
        });
        if queue.waiting.is_empty() {
            queue.service = queue.service.max(self.progress);
        }
        let position = match origin {
            Origin::Continued => queue
                .waiting
                .partition_point(|other| other.origin == origin),
            _ => queue.waiting.len(),
        };
        self.arrivals += 1;
        queue.waiting.insert(
            position,
            Waiting {
                number: self.arrivals,
                width,
                origin,
                waker: waker(),
            },
        );
        queue.seats += width;
        self.waiting_seats += width;
        Ok(Place {
            width,
            queued: Some((index, self.arrivals)),
        })
    }

    /// Removes a request that has run for `took`, or that has given up waiting.
    pub(super) fn leave(&mut self, Place { width, queued }: Place, took: Option<Duration>) {
        let Some((index, number)) = queued else {
            self.running_seats -= width;
            return;
        };
        let queue = self
            .queues
            .get_mut(&index)
            .expect("a queue outlives its requests");
        // One that gives up may have been seated meanwhile.
        if took.is_none()
            && let Some(position) = queue
                .waiting
                .iter()
                .position(|other| other.number == number)
        {
            queue.waiting.remove(position);
            self.waiting_seats -= width;
        } else {
            queue.service += width as u64 * took.unwrap_or_default().as_micros().max(1) as u64;
            queue.service -= width as u64 * ESTIMATED_MICROS;
            self.running_seats -= width;
        }
        queue.seats -= width;
        if queue.seats == 0 {
            self.queues.remove(&index);
        }
    }

    /// Seats the request whose turn it is, if it fits. Narrower ones do not overtake it.
    pub(super) fn dispatch(&mut self) -> Option<W> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let head = queue.waiting.front()?;
            Some((
                queue.service + head.width as u64 * ESTIMATED_MICROS,
                head.number,
                *index,
                head.width,
            ))
        });
        let (finish, _, index, width) = heads.min().filter(|(.., width)| self.fits(*width))?;
        // Progress is made even if each request has a new queue, or a wide one would starve.
        let step = (width as u64 * ESTIMATED_MICROS).div_ceil(self.queues.len() as u64);
        let queue = self.queues.get_mut(&index)?;
        self.progress = queue.service + step;
        queue.service = finish;
        self.waiting_seats -= width;
        self.running_seats += width;
        queue.waiting.pop_front().map(|head| head.waker)
    }

    /// Returns the most seats that were wanted since the last call, and those that are wanted now.
    pub(super) fn take_demand(&mut self) -> (usize, usize) {
        let current = self.running_seats + self.waiting_seats;
        (std::mem::replace(&mut self.peak_demand, current), current)
    }

    fn fits(&self, width: usize) -> bool {
        self.limits.is_exempt
            || self.running_seats == 0
            || self.running_seats + width <= self.limits.seats
    }
}

/// Returns distinct queues, by reading the hash as digits of a falling base.
fn deal(mut hash: u64, queuing: Queuing) -> Vec<usize> {
    let mut hand = Vec::with_capacity(queuing.hand_size);
    for remaining in (1..=queuing.queues as u64).rev().take(queuing.hand_size) {
        let mut index = (hash % remaining) as usize;
        let mut position = 0;
        hash /= remaining;
        while hand.get(position).is_some_and(|dealt| *dealt <= index) {
            (index, position) = (index + 1, position + 1);
        }
        hand.insert(position, index);
    }
    hand
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_hand_of_distinct_queues_is_equally_likely() {
        let mut counts = BTreeMap::new();
        for hash in 0..6 * 5 * 4 {
            let hand = deal(
                hash,
                Queuing {
                    queues: 6,
                    hand_size: 3,
                    length: 1,
                },
            );
            assert!(hand.is_sorted_by(|a, b| a < b) && hand[2] < 6, "{hand:?}");
            *counts.entry(hand).or_insert(0) += 1;
        }
        assert_eq!(Vec::from_iter(counts.into_values()), [6; 20]);
    }

    #[test]
    fn backlogged_flows_get_equal_seat_time_and_all_seats_come_back() {
        let mut level = Queues::new();
        let queuing = Some(Queuing {
            queues: 2,
            hand_size: 1,
            length: 100,
        });
        level.limits = Limits {
            seats: 1,
            max_width: 1,
            queuing,
            ..Limits::default()
        };
        let mut places = BTreeMap::from_iter(
            (0..200).map(|n| (n, level.enter(n % 2, 1, Origin::Remote, || n).unwrap())),
        );
        assert_eq!(
            level.enter(1, 1, Origin::Remote, || 0).unwrap_err(),
            Rejection::QueueFull
        );
        let mut running = 0;
        let mut millis = [0_u64; 2];
        for _ in 0..100 {
            let flow = running as usize % 2;
            let took = [5, 50][flow];
            millis[flow] += took;
            level.leave(
                places.remove(&running).unwrap(),
                Some(Duration::from_millis(took)),
            );
            running = level.dispatch().unwrap();
            assert_eq!(level.dispatch(), None);
        }
        assert!(millis[0].abs_diff(millis[1]) <= 55, "{millis:?}");
        places
            .into_values()
            .for_each(|place| level.leave(place, None));
        assert_eq!((level.take_demand().1, level.queues.len()), (0, 0));
    }
}
