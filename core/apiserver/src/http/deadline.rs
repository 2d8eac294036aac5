//! The time limit of a request.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/request_deadline.go`.

use luthier_env::{Env, MonotonicTime};
use luthier_object::status::{Result, Status};
use std::{future::poll_fn, pin::Pin, task::Poll, time::Duration};

/// The longest time for a request that is not long-running, as in Kubernetes.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(60);
/// The cap on a configured limit, which keeps the sum with the start from overflowing.
const MAX_CONFIGURED_TIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// The time that a request may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) start: MonotonicTime,
    limit: Duration,
}

impl Deadline {
    /// Creates a deadline. `timeout` is the parameter of that name, which can only shorten the time.
    pub(super) fn new(start: MonotonicTime, timeout: Option<&str>) -> Result<Self> {
        let asked = timeout
            .map(luthier_apimachinery::duration::parse)
            .transpose();
        let asked = asked.map_err(|error| {
            Status::bad_request(format!(
                "invalid timeout specified in the request URL - {error}"
            ))
        })?;
        let asked = asked.filter(|asked| asked.is_positive());
        Ok(Self {
            start,
            limit: asked.map_or(MAX_REQUEST_TIME, |t| t.unsigned_abs().min(MAX_REQUEST_TIME)),
        })
    }

    /// Runs `work` until the deadline. No timer is made for work that is ready at once.
    pub(super) fn run<F: Future + Unpin>(
        self,
        env: &Env,
        mut work: F,
    ) -> impl Future<Output = Option<F::Output>> {
        let mut timer = None;
        poll_fn(move |task| match Pin::new(&mut work).poll(task) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => timer
                .get_or_insert_with(|| env.sleep_until(self.start + self.limit))
                .as_mut()
                .poll(task)
                .map(|()| None),
        })
    }

    /// Returns the deadline of a request without a `timeout`.
    pub(super) fn longest(start: MonotonicTime) -> Self {
        Self {
            start,
            limit: MAX_REQUEST_TIME,
        }
    }

    /// Replaces the limit, also by a longer one.
    pub(super) fn with_limit(self, limit: Duration) -> Self {
        Self {
            limit: limit.min(MAX_CONFIGURED_TIME),
            ..self
        }
    }

    /// Returns the longest wait in a queue: a quarter of the time, as in Kubernetes.
    pub(super) fn patience(self) -> Duration {
        self.limit.min(MAX_REQUEST_TIME) / 4
    }

    pub(super) fn exceeded(self) -> Status {
        let message = format!(
            "Timeout: request did not complete within the allotted timeout of {:?}",
            self.limit
        );
        Status::new(504, "Timeout", message).with_empty_details()
    }

    pub(super) fn body_stalled(self) -> Status {
        let message = format!(
            "Timeout: the request body did not arrive in time, limit is {:?}",
            self.limit
        );
        Status::new(408, "Timeout", message)
    }
}
