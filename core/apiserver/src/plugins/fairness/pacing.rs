//! Seats for the responses that are encoded while they are sent.
//!
//! A list that kept its seats until its last byte would let a client that does not read block its
//! level. Instead it queues again after each slice of time.

use super::{Ticket, queues::Origin};
use crate::response::Body;
use futures::{poll, stream};
use http_body_util::BodyExt;
use std::{task::Poll, time::Duration};

const TIME_SLICE: Duration = Duration::from_millis(2);
/// A response that has begun cannot be rejected, so after this time it goes on without seats.
const MAX_PAUSE: Duration = Duration::from_secs(60);

impl Ticket {
    /// Paces a body until it first has to wait for data: all of a list, and the initial events of a
    /// watch.
    pub(crate) fn pace(&self, body: Body) -> Body {
        if self.width == 1 || body.whole().is_some() {
            return body;
        }
        let due = Some(self.schema.level.env.now() + TIME_SLICE);
        Body::stream(stream::unfold(
            (self.clone(), body, due),
            |(ticket, mut body, mut due)| async move {
                let (env, mut seats) = (&ticket.schema.level.env, None);
                if due.is_some_and(|due| env.now() >= due) {
                    seats = Box::pin(ticket.wait(Origin::Continued, MAX_PAUSE))
                        .await
                        .ok();
                    due = Some(env.now() + TIME_SLICE);
                }
                let polled = poll!(body.frame());
                drop(seats);
                let (frame, due) = match polled {
                    Poll::Ready(frame) => (frame, due),
                    Poll::Pending => (body.frame().await, None),
                };
                let Ok(frame) = frame?;
                Some((frame.into_data().unwrap_or_default(), (ticket, body, due)))
            },
        ))
    }
}
