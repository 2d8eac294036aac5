//! Runs an authorized request within its deadline and its share of the server.

use super::{
    ApiResponse,
    flow::{Account, Lane, Seats, USER_SEATS, too_many},
    receive::{self, SMALL_BYTES},
};
use crate::{
    registry::Call,
    request::Request,
    status::{Result, Status},
};
use bytes::Bytes;
use futures::FutureExt;
use http::Method;
use luthier_env::{Env, MonotonicTime};
use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

/// The longest time for a request that is not long-running, as in Kubernetes.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(60);
/// The longest wait for seats.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(15);
/// A write takes one more seat for each multiple of this size in its body and the stored object.
const WRITE_BYTES_PER_SEAT: usize = 8 << 10;
/// A read takes one more seat for each multiple of this size in the stored object.
const READ_BYTES_PER_SEAT: usize = 64 << 10;
const LIST_SEATS: usize = 8;
const DELETE_COLLECTION_SEATS: usize = 32;

/// The sender of a request.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) account: Arc<Account>,
    /// Its body is in this process's memory already, so rejecting it would save nothing.
    pub(super) in_process: bool,
}

/// The time that a request may take.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    start: MonotonicTime,
    limit: Duration,
}

impl Deadline {
    /// Starts the clock. `timeout` is the parameter of that name, which can only shorten the time.
    fn new(env: &Env, timeout: Option<&str>) -> Result<Self> {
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
            start: env.now(),
            limit: asked.map_or(MAX_REQUEST_TIME, |t| t.unsigned_abs().min(MAX_REQUEST_TIME)),
        })
    }

    /// Runs `work` until the deadline. No timer is made for work that is ready at once.
    async fn run<T>(self, env: &Env, work: impl Future<Output = T>) -> Option<T> {
        luthier_env::select! {
            done = work => Some(done),
            () = async { env.sleep_until(self.start + self.limit).await } => None,
        }
    }

    fn exceeded(self) -> Status {
        let message = format!(
            "Timeout: request did not complete within the allotted timeout of {:?}",
            self.limit
        );
        Status::new(504, "Timeout", message).with_empty_details()
    }

    fn body_stalled(self) -> Status {
        let message = format!(
            "Timeout: the request body did not arrive in time, limit is {:?}",
            self.limit
        );
        Status::new(408, "Timeout", message)
    }

    async fn take_seats(self, env: &Env, caller: &Caller, lane: Lane, n: usize) -> Result<Seats> {
        let limit = self.limit.min(env.now() - self.start + MAX_QUEUE_TIME);
        let seats = Self { limit, ..self }.run(env, caller.account.take_seats(lane, n));
        let full = || {
            Err(too_many(
                "seats for the requests in flight of one user",
                USER_SEATS,
            ))
        };
        seats.await.unwrap_or_else(full)
    }
}

/// Converts a panic into a 500 response that reports it.
pub(super) async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .await
        .map_err(|panic| {
            // The text may quote objects, so it goes to the log alone.
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            tracing::error!(panic = text, "a request panicked");
            Status::internal("the request caused a panic; see the server's log")
        })
}

/// Handles a request for a non-resource path. Health checks take no seat.
pub(super) async fn non_resource(
    env: &Env,
    request: &Request,
    caller: &Caller,
    answer: impl Future<Output = ApiResponse>,
) -> Result<ApiResponse> {
    let deadline = Deadline::new(env, request.query.some("timeout"))?;
    let _seats = match request.info.path.split('/').nth(1) {
        Some("healthz" | "livez" | "readyz") => None,
        _ => Some(deadline.take_seats(env, caller, Lane::Read, 1).await?),
    };
    deadline
        .run(env, answer)
        .await
        .ok_or_else(|| deadline.exceeded())
}

/// Reads the body of a request for a resource, and runs the request.
pub(super) async fn resource<B>(
    call: &Arc<Call>,
    method: &Method,
    body: B,
    caller: &Caller,
) -> Result<ApiResponse>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let env = &call.server.env;
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let is_stream = matches!(
        call.subresource(),
        "attach" | "exec" | "log" | "portforward" | "proxy"
    );
    let is_long_running = is_stream || call.request.info.verb == "watch";
    let timeout = call.request.query.some("timeout");
    let deadline = Deadline::new(env, timeout.filter(|_| !is_long_running))?;

    let mut received = (!caller.in_process).then(|| caller.account.receive());
    let body = if is_read && call.subresource() != "proxy" {
        Bytes::new()
    } else {
        let body = receive::read(env, body, received.as_mut(), is_lease(call));
        deadline
            .run(env, body)
            .await
            .ok_or_else(|| deadline.body_stalled())??
    };

    if is_long_running {
        // A watch counts itself, since it may outlive its response as a WebSocket.
        let slot = is_stream
            .then(|| caller.account.open_stream())
            .transpose()?;
        let mut answer = call.run(method, body).boxed().await?;
        slot.into_iter().for_each(|slot| answer.body.hold(slot));
        return Ok(answer);
    }

    let bytes = body.len() + stored_bytes(call);
    let (lane, count) = seats_for(call, is_read, bytes);
    let seats = deadline.take_seats(env, caller, lane, count).await?;
    if bytes > SMALL_BYTES {
        let room = deadline.run(env, caller.account.room_to_send()).await;
        room.ok_or_else(|| deadline.exceeded())?;
    }
    if is_read {
        let done = deadline.run(env, call.run(method, body).boxed()).await;
        return done.unwrap_or_else(|| Err(deadline.exceeded()));
    }

    // A write continues after a disconnect or its `timeout`, so that it is not left half done.
    let longest = Deadline {
        limit: MAX_REQUEST_TIME,
        ..deadline
    };
    let (call, method) = (call.clone(), method.clone());
    let task = env.spawn("apiserver/write", async move {
        let _held = (seats, received);
        let work = catch_panic(call.run(&method, body).boxed());
        let done = longest.run(&call.server.env, work).await;
        done.ok_or_else(|| longest.exceeded())??
    });
    let done = match deadline.limit < longest.limit {
        true => deadline
            .run(env, task)
            .await
            .ok_or_else(|| deadline.exceeded())?,
        false => task.await,
    };
    done.map_err(|_| Status::new(503, "ServiceUnavailable", "the server is shutting down"))?
}

fn is_lease(call: &Call) -> bool {
    call.resource == "coordination.k8s.io/leases"
}

/// Returns the size of the object that the path names; 0 if there is none.
fn stored_bytes(call: &Call) -> usize {
    if call.name().is_empty() {
        return 0;
    }
    let view = call.server.view();
    let object = view
        .collection(&call.resource)
        .get(call.namespace(), call.name());
    object.map_or(0, |object| object.stored().len())
}

/// Returns the lane and the number of seats for a request that handles `bytes` of JSON.
fn seats_for(call: &Call, is_read: bool, bytes: usize) -> (Lane, usize) {
    let write_seats = 1 + bytes / WRITE_BYTES_PER_SEAT;
    match call.request.info.verb.as_str() {
        "list" => (Lane::Read, LIST_SEATS),
        "deletecollection" => (Lane::LargeWrite, DELETE_COLLECTION_SEATS.max(write_seats)),
        _ if is_lease(call) && bytes <= SMALL_BYTES => (Lane::Lease, write_seats),
        _ if is_read => (Lane::Read, 1 + bytes / READ_BYTES_PER_SEAT),
        _ if bytes <= SMALL_BYTES => (Lane::Write, write_seats),
        _ => (Lane::LargeWrite, write_seats),
    }
}
