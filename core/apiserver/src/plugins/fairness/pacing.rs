//! Seats for the responses that are encoded while they are sent.
//!
//! A list that kept its seats until its last byte would let a client that does not read block its
//! level. Instead it queues again after each turn.

use super::{Ticket, queues::Origin};
use crate::response::Body;
use futures::{poll, stream};
use http_body_util::BodyExt;
use std::{task::Poll, time::Duration};

/// A turn ends after this time of encoding. The time between two chunks does not count: on a busy
/// server it is longer than this, so each chunk would wait for a turn of its own.
const TURN_TIME: Duration = Duration::from_millis(2);
/// A turn also ends after this size, because a client in this process decodes on the same task.
const TURN_BYTES: usize = 512 << 10;
/// A response that has begun cannot be rejected, so after this time it goes on without seats.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The work since a response last had seats.
#[derive(Default)]
struct Turn {
    time: Duration,
    bytes: usize,
}

impl Ticket {
    /// Paces a body until it first has to wait for data: all of a list, and the initial events of a
    /// watch.
    pub(crate) fn pace(&self, body: Body) -> Body {
        if self.width == 1 || body.whole().is_some() {
            return body;
        }
        Body::stream(stream::unfold(
            (self.clone(), body, Some(Turn::default())),
            |(ticket, mut body, mut turn)| async move {
                let env = &ticket.schema.level.env;
                let mut seats = None;
                if let Some(turn) = &mut turn
                    && (turn.time >= TURN_TIME || turn.bytes >= TURN_BYTES)
                {
                    seats = Box::pin(ticket.wait(Origin::Continued, MAX_PAUSE))
                        .await
                        .ok();
                    *turn = Turn::default();
                }

                let started_at = turn.as_ref().map(|_| env.now());
                let polled = poll!(body.frame());
                drop(seats);
                let frame = match polled {
                    Poll::Ready(frame) => frame,
                    Poll::Pending => {
                        turn = None;
                        body.frame().await
                    }
                };
                let Ok(frame) = frame?;
                let chunk = frame.into_data().unwrap_or_default();
                if let Some((turn, started_at)) = turn.as_mut().zip(started_at) {
                    turn.time += env.now() - started_at;
                    turn.bytes += chunk.len();
                }
                Some((chunk, (ticket, body, turn)))
            },
        ))
    }
}
