//! Waiting for the seats of a priority level, and holding them.

use super::{
    Ticket,
    config::Schema,
    queues::{Limits, Origin, Place, Queues, Rejection},
};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_object::status::{Result, Status};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::oneshot;

pub(super) struct Level {
    pub(super) name: String,
    pub(super) env: Env,
    queues: Mutex<Queues<oneshot::Sender<()>>>,
}

/// The seats of a request, returned on drop.
pub(crate) struct Seats {
    schema: Arc<Schema>,
    place: Place,
    origin: Origin,
    /// `None` while the request waits.
    seated_at: Option<MonotonicTime>,
}

impl Ticket {
    /// Waits for seats, for at most `patience`. Fails with 429.
    pub(crate) async fn take_seats(
        &self,
        is_in_process: bool,
        patience: Duration,
    ) -> Result<Seats> {
        let origin = if is_in_process {
            Origin::InProcess
        } else {
            Origin::Remote
        };
        self.wait(origin, patience).await.map_err(|rejection| {
            lock(&self.schema.counts).rejected[rejection as usize] += 1;
            let cause = match rejection {
                Rejection::ConcurrencyLimit => "has no free seat".into(),
                Rejection::QueueFull => "has no room in its queues".into(),
                Rejection::TimeOut => format!("had no free seat for {patience:?}"),
            };
            let level = &self.schema.level.name;
            Status::too_many_requests(
                format!(
                    "Too many requests, please try again later: priority level {level:?} {cause}"
                ),
                1,
            )
        })
    }

    pub(super) async fn wait(
        &self,
        origin: Origin,
        patience: Duration,
    ) -> std::result::Result<Seats, Rejection> {
        let Schema { level, counts, .. } = &*self.schema;
        let arrived_at = level.env.now();
        let mut turn = None;
        let waker = || {
            let (sender, receiver) = oneshot::channel();
            turn = Some(receiver);
            sender
        };
        let place = level.change(|queues| queues.enter(self.flow, self.width, origin, waker))?;
        let mut seats = Seats {
            schema: self.schema.clone(),
            place,
            origin,
            seated_at: None,
        };
        let was_queued = turn.is_some();
        let mut now = arrived_at;
        if let Some(turn) = turn {
            lock(counts).waiting += 1;
            level
                .env
                .timeout(patience, turn)
                .await
                .map(drop)
                .map_err(|_| Rejection::TimeOut)?;
            lock(counts).waiting -= 1;
            now = level.env.now();
        }
        seats.seated_at = Some(now);
        lock(counts).start(
            place.width,
            (origin != Origin::Continued).then(|| now - arrived_at),
        );
        if place.width > 1 || was_queued || origin == Origin::Continued {
            // Work that never awaits would find its level empty each time, and would queue in the
            // runtime, ahead of other users. Yielding lets the requests behind it reach their queues.
            tokio::task::yield_now().await;
        }
        Ok(seats)
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        let Schema { level, counts, .. } = &*self.schema;
        let took = self.seated_at.map(|start| level.env.now() - start);
        level.change(|queues| queues.leave(self.place, took));
        match took {
            Some(took) => lock(counts).finish(
                self.place.width,
                (self.origin != Origin::Continued).then_some(took),
            ),
            None => lock(counts).waiting -= 1,
        }
    }
}

impl Level {
    pub(super) fn new(env: &Env, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            env: env.clone(),
            queues: Mutex::new(Queues::new()),
        }
    }

    pub(super) fn configure(&self, limits: Limits) {
        self.change(|queues| queues.limits = limits);
    }

    pub(super) fn seats(&self) -> usize {
        lock(&self.queues).limits.seats
    }

    pub(super) fn set_seats(&self, seats: usize) {
        self.change(|queues| queues.limits.seats = seats);
    }

    /// Returns the peak demand since the last call, or the present one. An exempt level needs no loan.
    pub(super) fn take_demand(&self, is_peak: bool) -> usize {
        let mut queues = lock(&self.queues);
        let (peak, current) = queues.take_demand();
        let demand = if is_peak { peak } else { current };
        if queues.limits.is_exempt {
            demand.min(queues.limits.seats)
        } else {
            demand
        }
    }

    /// Changes the queues, and wakes the requests that then fit.
    fn change<T>(&self, change: impl FnOnce(&mut Queues<oneshot::Sender<()>>) -> T) -> T {
        let mut queues = lock(&self.queues);
        let result = change(&mut queues);
        while let Some(waker) = queues.dispatch() {
            // A request that has given up returns the seats when it drops its place.
            let _ = waker.send(());
        }
        result
    }
}
