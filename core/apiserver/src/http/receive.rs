//! Reads the body of a request within the limits on its size and on all bodies in flight.
//!
//! A body is read as it arrives and never waits for room: on HTTP/2 an unread stream would use up
//! its connection's window and stop the other requests on it.

use super::flow::{Account, Charge, MAX_RECEIVED_BYTES, too_many};
use crate::response::Incoming;
use bytes::Bytes;
use http::request::Parts;
use http_body::Body;
use http_body_util::BodyExt;
use luthier_env::Env;
use luthier_object::{
    limits::too_large,
    status::{Result, Status},
};
use std::{sync::Arc, time::Duration};

/// Bodies and objects up to this size are small.
pub(super) const SMALL_BYTES: usize = 64 << 10;
/// Room that only small bodies may use, so that large ones do not crowd them out. Leases have as
/// much again.
const RESERVE_BYTES: usize = 8 << 20;
/// Charged for a request besides its body, which bounds the number of stalled ones.
pub(super) const REQUEST_BYTES: usize = 16 << 10;
/// The number of bytes of a rejected body that are read and discarded. A client that is
/// disconnected while it sends does not see the response.
const MAX_DISCARDED_BYTES: usize = 64 << 20;
/// As long as a request may take, since a busy server reads many bodies slowly.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest pause of a client whose body is being discarded.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The memory of a parsed header or parameter, besides its text.
const FIELD_BYTES: usize = 128;

/// The limits of one body.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) max_bytes: usize,
    pub(super) is_lease: bool,
}

impl Limits {
    /// Charges `added` bytes of a body of at least `size`. Fails with 413 or 429.
    pub(super) fn admit(
        self,
        charge: Option<&mut Charge>,
        added: usize,
        size: usize,
    ) -> Result<()> {
        let reserve = match size {
            size if size > self.max_bytes => {
                return Err(too_large(format!("limit is {}", self.max_bytes)));
            }
            size if size > SMALL_BYTES => 0,
            _ if self.is_lease => 2 * RESERVE_BYTES,
            _ => RESERVE_BYTES,
        };
        if charge.is_none_or(|charge| charge.try_add(added, MAX_RECEIVED_BYTES, reserve)) {
            return Ok(());
        }
        Err(too_many(
            "bytes of request bodies of one user",
            MAX_RECEIVED_BYTES,
        ))
    }
}

/// Charges the memory of an unusually large head like a body, because a watch or a queued request
/// keeps it. Fails with 429.
pub(super) fn charge_head(account: &Arc<Account>, head: &Parts) -> Result<Option<Charge>> {
    let query = head.uri.query().unwrap_or("");
    let fields = head.headers.len() + query.split('&').count();
    let headers = head.headers.iter();
    let headers: usize = headers
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    // The URL is kept as it was sent, and decoded.
    let bytes = fields * FIELD_BYTES + headers + 2 * (head.uri.path().len() + query.len());
    let Some(excess) = bytes.checked_sub(REQUEST_BYTES) else {
        return Ok(None);
    };

    let mut charge = account.receive();
    if !charge.try_add(excess, MAX_RECEIVED_BYTES, 0) {
        return Err(too_many(
            "bytes of request bodies, headers and URLs of one user",
            MAX_RECEIVED_BYTES,
        ));
    }
    Ok(Some(charge))
}

/// Reads a body, and adds its bytes to `charge` if there is one.
///
/// # Errors
/// 413 if it is too large, 429 if there is no room for it, 400 if it breaks off.
pub(super) async fn read(
    env: &Env,
    mut body: Incoming,
    mut charge: Option<&mut Charge>,
    limits: Limits,
) -> Result<Bytes> {
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut admit =
        |added: usize, size: usize| limits.admit(charge.as_deref_mut(), added, size.max(declared));
    // Most bodies are one frame; the frames of others are copied, since each pins a buffer.
    let (mut first, mut all) = (Bytes::new(), Vec::new());
    let mut admitted = admit(REQUEST_BYTES, 0);
    while admitted.is_ok() {
        let frame = match body.frame().await {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Err(Status::bad_request(error.to_string())),
            None if all.is_empty() => return Ok(first),
            None => {
                all.shrink_to_fit();
                return Ok(all.into());
            }
        };
        let data = frame.into_data().unwrap_or_default();
        admitted = admit(data.len(), first.len() + all.len() + data.len());
        if first.is_empty() && all.is_empty() {
            first = data;
        } else if admitted.is_ok() {
            all.extend_from_slice(&std::mem::take(&mut first));
            all.extend_from_slice(&data);
        }
    }
    abandon(env, body);
    admitted.map(|()| Bytes::new())
}

/// Reads the rest of a body that is not needed, so that its connection can be used again.
pub(super) fn abandon(env: &Env, body: Incoming) {
    if body.size_hint().lower() <= MAX_DISCARDED_BYTES as u64 {
        let timer = env.clone();
        let work = async move { timer.timeout(DISCARD_TIMEOUT, discard(&timer, body)).await };
        env.spawn("apiserver/discard body", work).detach();
    }
}

async fn discard(env: &Env, mut body: Incoming) {
    let mut discarded = 0;
    while discarded <= MAX_DISCARDED_BYTES {
        let Ok(Some(Ok(frame))) = env.timeout(DISCARD_IDLE_TIMEOUT, body.frame()).await else {
            return;
        };
        discarded += frame.data_ref().map_or(0, Bytes::len);
    }
}

#[cfg(test)]
mod tests {
    use super::{Bytes, Duration, Env, abandon};
    use crate::response::erase;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use std::convert::Infallible;
    use tokio::sync::mpsc;

    /// Abandons a body that gets `frames` frames, one every 7 s, and then stalls. Returns the
    /// virtual time after which it is dropped.
    async fn seconds_until_dropped(frames: usize) -> u64 {
        let env = Env::simulated(1);
        let start = env.now();
        let (sender, mut receiver) = mpsc::unbounded_channel::<Result<Frame<Bytes>, Infallible>>();
        let stream = futures::stream::poll_fn(move |cx| receiver.poll_recv(cx));
        abandon(&env, erase(StreamBody::new(stream)));
        for _ in 0..frames {
            env.sleep(Duration::from_secs(7)).await;
            let sent = sender.send(Ok(Frame::data(Bytes::from_static(b"x"))));
            assert!(sent.is_ok(), "the body was dropped early");
        }
        let dropped = env.timeout(Duration::from_secs(100), sender.closed()).await;
        assert!(dropped.is_ok(), "the body was never dropped");
        (env.now() - start).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_rejected_body_is_dropped_10_seconds_after_its_last_frame() {
        assert_eq!(seconds_until_dropped(0).await, 10);
        assert_eq!(seconds_until_dropped(2).await, 24);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_rejected_body_is_dropped_after_60_seconds() {
        // The idle limit alone would keep it for 66 s.
        assert_eq!(seconds_until_dropped(8).await, 60);
    }
}
