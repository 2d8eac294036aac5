//! Handling of the `hasleader` metadata. Without it, a watch on a partitioned member would stay
//! open and silent forever.

use super::{ServerState, frames};
use crate::status::NO_LEADER;
use http::{HeaderMap, HeaderName, Request, Response};
use hyper::body::Body as _;
use std::{sync::Arc, time::Duration};
use tonic::{Status, body::Body};

/// Consecutive checks without a leader after which a stream ends, as in etcd. A normal election is
/// shorter.
const MAX_MISSED_CHECKS: u32 = 3;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl ServerState {
    /// Runs `handle`. A call with `hasleader: true` is rejected, or its stream ended, while this
    /// member has no leader.
    pub(super) async fn require_leader<B, F: Future<Output = Response<Body>>>(
        self: &Arc<Self>,
        request: Request<B>,
        handle: impl FnOnce(Request<B>) -> F,
    ) -> Response<Body> {
        let required = self.needs_leader(request.headers());
        if required && !self.has_leader().await {
            return Status::from(NO_LEADER).into_http();
        }
        handle(request).await.map(|body| {
            if required && !body.is_end_stream() {
                frames::until(body, self.clone().leader_lost())
            } else {
                body
            }
        })
    }

    async fn leader_lost(self: Arc<Self>) -> Status {
        let mut missed = 0;
        while missed < MAX_MISSED_CHECKS {
            self.env.sleep(CHECK_INTERVAL).await;
            missed = if self.has_leader().await {
                0
            } else {
                missed + 1
            };
        }
        NO_LEADER.into()
    }

    pub(super) fn needs_leader(&self, metadata: &HeaderMap) -> bool {
        static NAME: HeaderName = HeaderName::from_static("hasleader");
        metadata.get(&NAME).is_some_and(|v| v == "true") && self.store.membership().is_some()
    }

    pub(super) async fn has_leader(&self) -> bool {
        self.cluster().await.is_ok_and(|c| c.leader().is_some())
    }
}
