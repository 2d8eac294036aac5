//! Tracks what a connection does, to close one that is idle or whose client does not read.

use super::{
    Body, Router,
    flow::{Account, Charge},
    handle::Handled,
};
use crate::response::guarded;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::Response;
use http_body::{Frame, SizeHint};
use std::{
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::sync::Notify;

/// The time for the head of a connection's first request.
pub(super) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a connection may be without a request, as in Kubernetes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a client may leave a response unread.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The same, while other responses wait for the memory that it holds.
const CONGESTED_STALL_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The further pause between checks while all responses wait for the server, as the watches of
/// thousands of nodes do.
const QUIET_INTERVAL: Duration = Duration::from_secs(30);
/// A response is handed to hyper in slices of this size, so that it cannot buffer all of a large
/// one, and so that progress shows.
const SLICE_BYTES: usize = 128 << 10;
/// A response up to this size takes less than its stream does, and is not counted.
const UNCOUNTED_BYTES: usize = 2 << 10;

/// The reason for closing a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// The connection has had no request for some time.
    Idle,
    /// The client does not read, or has never sent a request.
    Stalled,
}

/// The counters of one connection.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Requests so far.
    begun: AtomicUsize,
    /// Requests whose response has not ended.
    open: AtomicUsize,
    /// Slices that were handed to hyper so far.
    slices: AtomicUsize,
    /// The size of the chunks that hyper has not finished sending.
    unsent_bytes: AtomicUsize,
    /// Ends a [`QUIET_INTERVAL`]: the last response has ended, or much is unsent.
    changed: Notify,
    /// Whether a response has produced a frame while others were open.
    expects_more: AtomicBool,
}

impl Activity {
    /// Counts a request until its response has ended.
    pub(super) fn begin(self: &Arc<Self>) -> OpenRequest {
        self.begun.fetch_add(1, Relaxed);
        self.open.fetch_add(1, Relaxed);
        OpenRequest {
            activity: self.clone(),
        }
    }

    /// Returns whether there are new frames that those of other responses may follow at once.
    pub(super) fn take_expects_more(&self) -> bool {
        self.expects_more.swap(false, Relaxed)
    }

    /// Waits until the connection should be closed, and returns the reason.
    pub(super) async fn watch(self: Arc<Self>, router: Arc<Router>) -> CloseReason {
        // Intervals are counted, so that a pause of this process is not blamed on the client.
        let (mut idle, mut stalled) = (Duration::ZERO, Duration::ZERO);
        let (mut begun, mut slices) = (0, 0);
        loop {
            router.cx.env.sleep(CHECK_INTERVAL).await;
            let was_begun = std::mem::replace(&mut begun, self.begun.load(Relaxed));
            let was_sent = std::mem::replace(&mut slices, self.slices.load(Relaxed));
            let unsent_bytes = self.unsent_bytes.load(Relaxed);
            idle = if begun == was_begun && self.open.load(Relaxed) == 0 {
                idle + CHECK_INTERVAL
            } else {
                Duration::ZERO
            };
            stalled = if slices == was_sent && unsent_bytes > 0 {
                stalled + CHECK_INTERVAL
            } else {
                Duration::ZERO
            };
            let is_in_the_way = unsent_bytes >= SLICE_BYTES / 4 && router.flow.is_congested();
            if stalled >= STALL_TIMEOUT || is_in_the_way && stalled >= CONGESTED_STALL_TIMEOUT {
                tracing::warn!(
                    unsent_bytes,
                    ?stalled,
                    "closing a connection that is not read"
                );
                return CloseReason::Stalled;
            }
            if begun == 0 && idle >= FIRST_REQUEST_TIMEOUT {
                return CloseReason::Stalled;
            }
            if idle >= IDLE_TIMEOUT {
                return CloseReason::Idle;
            }
            if unsent_bytes == 0 && self.open.load(Relaxed) > 0 {
                let changed = self.changed.notified();
                let _ = router.cx.env.timeout(QUIET_INTERVAL, changed).await;
            }
        }
    }
}

/// One request and its response.
#[derive(Debug)]
pub(super) struct OpenRequest {
    activity: Arc<Activity>,
}

impl OpenRequest {
    /// Wraps the response so that its bytes are counted until they are sent.
    pub(super) fn respond(self, (response, account): Handled) -> Response<Metered> {
        let is_success = response.status().is_success();
        response.map(|body| Metered {
            is_success,
            is_whole: body.whole().is_some(),
            body,
            rest: Bytes::new(),
            request: self,
            account,
            room: None,
        })
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if self.activity.open.fetch_sub(1, Relaxed) == 1 {
            self.activity.changed.notify_one();
        }
    }
}

/// A chunk that the connection has not finished sending.
struct Unsent {
    activity: Arc<Activity>,
    bytes: usize,
    _charge: Option<Charge>,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.activity.unsent_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// A response body on a connection.
pub(super) struct Metered {
    body: Body,
    /// A whole body is in memory already, so holding it back would save nothing.
    is_whole: bool,
    is_success: bool,
    /// The unsent remainder of the current chunk.
    rest: Bytes,
    request: OpenRequest,
    /// None for a request that was not authenticated.
    account: Option<Arc<Account>>,
    room: Option<BoxFuture<'static, ()>>,
}

impl Metered {
    /// Waits until the user may have another piece in memory.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let account = self.account.as_ref().filter(|_| !self.is_whole);
        if let Some(account) = account.filter(|account| !account.has_room_to_send()) {
            let account = account.clone();
            let wait = || async move { account.room_to_send().await }.boxed();
            ready!(self.room.get_or_insert_with(wait).poll_unpin(cx));
        }
        self.room = None;
        Poll::Ready(())
    }
}

impl http_body::Body for Metered {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            ready!(this.poll_room(cx));
            let Some(Ok(frame)) = ready!(Pin::new(&mut this.body).poll_frame(cx)) else {
                return Poll::Ready(None);
            };
            this.rest = frame.into_data().unwrap_or_default();
            let bytes = this.rest.len();
            let activity = &this.request.activity;
            if bytes < SLICE_BYTES / 4 && activity.open.load(Relaxed) > 1 {
                activity.expects_more.store(true, Relaxed);
            }

            let is_immediate = this.is_whole && (bytes <= SLICE_BYTES || !this.is_success);
            if is_immediate
                && bytes > UNCOUNTED_BYTES
                && let Some(account) = &this.account
            {
                this.rest = guarded(
                    std::mem::take(&mut this.rest),
                    account.send_immediate(bytes),
                );
            }
            if this.is_whole && bytes < SLICE_BYTES / 4 {
                // Small responses do not prove that the client reads the large ones on this
                // connection.
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.rest)))));
            }

            if activity.unsent_bytes.fetch_add(bytes, Relaxed) + bytes >= SLICE_BYTES / 4 {
                activity.changed.notify_one();
            }
            let unsent = Unsent {
                activity: activity.clone(),
                bytes,
                _charge: this.account.as_ref().map(|account| account.send(bytes)),
            };
            this.rest = guarded(std::mem::take(&mut this.rest), unsent);
        }
        this.request.activity.slices.fetch_add(1, Relaxed);
        let slice = if this.rest.len() > SLICE_BYTES {
            this.rest.split_to(SLICE_BYTES)
        } else {
            // Even an empty remainder could keep the charge.
            std::mem::take(&mut this.rest)
        };
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.body.size_hint().exact() {
            Some(left) => SizeHint::with_exact(left + self.rest.len() as u64),
            None => SizeHint::default(),
        }
    }
}
