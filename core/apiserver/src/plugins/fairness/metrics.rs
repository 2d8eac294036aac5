//! The `apiserver_flowcontrol_*` metrics.
//!
//! Source: `k8s.io/apiserver/pkg/util/flowcontrol/metrics/metrics.go`.

use super::{Fairness, borrowing::Shares, level::Level};
use crate::storage::View;
use luthier_core::{Histogram, MetricSet};
use luthier_env::lock;
use std::time::Duration;

const BOUNDS_SECONDS: &[f64] = &[
    0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0,
];
/// The label of each `Rejection`.
const REASONS: [&str; 3] = ["concurrency-limit", "queue-full", "time-out"];

/// The counters of one FlowSchema.
#[derive(Clone)]
pub(super) struct Counts {
    pub(super) waiting: usize,
    pub(super) rejected: [usize; 3],
    dispatched: usize,
    running: usize,
    seats: usize,
    wait_seconds: Histogram,
    run_seconds: Histogram,
}

impl Default for Counts {
    fn default() -> Self {
        let empty = Histogram::new(BOUNDS_SECONDS);
        Self {
            waiting: 0,
            rejected: [0; 3],
            dispatched: 0,
            running: 0,
            seats: 0,
            wait_seconds: empty.clone(),
            run_seconds: empty,
        }
    }
}

impl Counts {
    /// Counts taken seats. `waited` is `None` for a response that continues.
    pub(super) fn start(&mut self, seats: usize, waited: Option<Duration>) {
        self.running += 1;
        self.seats += seats;
        if let Some(waited) = waited {
            self.dispatched += 1;
            self.wait_seconds.observe(waited.as_secs_f64());
        }
    }

    pub(super) fn finish(&mut self, seats: usize, took: Option<Duration>) {
        self.running -= 1;
        self.seats -= seats;
        if let Some(took) = took {
            self.run_seconds.observe(took.as_secs_f64());
        }
    }
}

impl Fairness {
    pub(crate) fn export(&self, view: &View, set: MetricSet) -> MetricSet {
        let config = self.config(view);
        let name = |suffix| format!("apiserver_flowcontrol_{suffix}");
        let levels = |value: fn(&Level, &Shares) -> usize| {
            config.levels.values().map(move |(level, shares)| {
                (
                    [("priority_level", &*level.name)],
                    value(level, shares) as f64,
                )
            })
        };
        let mut all = Vec::from_iter(config.schemas.iter().map(|schema| {
            (
                [
                    ("flow_schema", &*schema.name),
                    ("priority_level", &*schema.level.name),
                ],
                lock(&schema.counts).clone(),
            )
        }));
        all.retain(|(_, counts)| {
            counts.dispatched + counts.waiting > 0 || counts.rejected != [0; 3]
        });
        let schemas = |value: fn(&Counts) -> usize| {
            all.iter()
                .map(move |(labels, counts)| (*labels, value(counts) as f64))
        };
        let rejected = all.iter().flat_map(|([schema, level], counts)| {
            let each = REASONS
                .into_iter()
                .zip(counts.rejected)
                .filter(|(_, count)| *count > 0);
            each.map(|(reason, count)| ([*schema, *level, ("reason", reason)], count as f64))
        });
        let waits = all.iter().map(|([schema, level], counts)| {
            (
                [("execute", "true"), *schema, *level],
                counts.wait_seconds.clone(),
            )
        });
        let runs = all
            .iter()
            .map(|(labels, counts)| (*labels, counts.run_seconds.clone()));
        set.with_gauge(
            &name("nominal_limit_seats"),
            "Seats by the level's shares",
            levels(|_, shares| shares.nominal),
        )
        .with_gauge(
            &name("lower_limit_seats"),
            "Seats that the level never lends",
            levels(|_, shares| shares.nominal - shares.lendable),
        )
        .with_gauge(
            &name("upper_limit_seats"),
            "Seats with all that the level may borrow",
            levels(|_, shares| shares.nominal.saturating_add(shares.borrowable)),
        )
        .with_gauge(
            &name("current_limit_seats"),
            "Seats with those that the level has borrowed",
            levels(|level, _| level.seats()),
        )
        .with_gauge(
            &name("current_inqueue_requests"),
            "Requests that wait for seats",
            schemas(|counts| counts.waiting),
        )
        .with_gauge(
            &name("current_executing_requests"),
            "Requests that hold seats",
            schemas(|counts| counts.running),
        )
        .with_gauge(
            &name("current_executing_seats"),
            "Seats in use",
            schemas(|counts| counts.seats),
        )
        .with_counter(
            &name("dispatched_requests_total"),
            "Requests that got seats",
            schemas(|counts| counts.dispatched),
        )
        .with_counter(
            &name("rejected_requests_total"),
            "Requests that got 429",
            rejected,
        )
        .with_histogram(
            &name("request_wait_duration_seconds"),
            "Time until a request got seats",
            waits,
        )
        .with_histogram(
            &name("request_execution_seconds"),
            "Time for which a request held seats",
            runs,
        )
    }
}
