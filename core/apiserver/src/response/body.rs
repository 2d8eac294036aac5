//! Response bodies: complete, generated in chunks while sending, or streamed.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use std::{
    convert::Infallible,
    fmt,
    pin::Pin,
    task::{Context, Poll},
};
use tower::BoxError;

/// A body that this server receives, from a client or from another server.
pub(crate) type Incoming = UnsyncBoxBody<Bytes, BoxError>;

pub(crate) fn erase<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static>(
    body: B,
) -> Incoming {
    body.map_err(Into::into).boxed_unsync()
}

/// Keeps `guard` for as long as any part of `bytes` is in memory. That can be after the end of
/// their body: an HTTP/2 connection takes a chunk as soon as it may send one byte of it.
pub(crate) fn guarded(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        bytes: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Guarded {
        bytes,
        _guard: guard,
    })
}

/// A value that lives until a response has ended.
pub(crate) trait Attachment: Send + 'static {
    /// Receives the size of each chunk.
    fn add_sent(&mut self, _bytes: usize) {}
}

/// The body of a response.
pub struct Body {
    inner: Inner,
    attachments: Vec<Box<dyn Attachment>>,
}

enum Inner {
    Full(Bytes),
    Pieces(Box<dyn FnMut() -> Option<Bytes> + Send>),
    Stream(Pin<Box<dyn Stream<Item = Bytes> + Send>>),
}

impl Body {
    fn new(inner: Inner) -> Self {
        Self {
            inner,
            attachments: Vec::new(),
        }
    }

    /// Creates a body from complete bytes.
    pub fn full(bytes: impl Into<Bytes>) -> Self {
        Self::new(Inner::Full(bytes.into()))
    }

    /// Returns the bytes if the body is complete.
    pub(crate) fn whole(&self) -> Option<&Bytes> {
        match &self.inner {
            Inner::Full(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Creates a body whose next chunk is generated when the previous one has been sent.
    pub fn pieces(next: impl FnMut() -> Option<Bytes> + Send + 'static) -> Self {
        Self::new(Inner::Pieces(Box::new(next)))
    }

    /// Creates a body that sends each chunk of a stream as it arrives.
    pub fn stream(pieces: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        Self::new(Inner::Stream(Box::pin(pieces)))
    }

    /// Keeps a value until the body is dropped, or drops it now if the body is complete.
    pub(crate) fn attach(&mut self, mut attachment: impl Attachment) {
        match self.whole() {
            Some(bytes) => attachment.add_sent(bytes.len()),
            None => self.attachments.push(Box::new(attachment)),
        }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match &mut self.inner {
            Inner::Full(bytes) => Some(std::mem::take(bytes)).filter(|b| !b.is_empty()),
            Inner::Pieces(next) => next(),
            Inner::Stream(pieces) => match pieces.poll_next_unpin(cx) {
                Poll::Ready(next) => next,
                Poll::Pending => return Poll::Pending,
            },
        };
        for attachment in &mut self.attachments {
            attachment.add_sent(next.as_ref().map_or(0, Bytes::len));
        }
        Poll::Ready(next.map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.inner, Inner::Full(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Inner::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.inner {
            Inner::Full(bytes) => f.debug_tuple("Full").field(bytes).finish(),
            _ => f.write_str("Stream"),
        }
    }
}
