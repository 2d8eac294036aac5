//! gRPC response framing.
//!
//! This replaces tonic's encoder, which copies each message into a buffer that stays as large as
//! the largest message for the life of the stream.

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use std::{collections::VecDeque, task::Poll};
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// Size of the gRPC message prefix: a compression flag and the length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Ready messages are batched up to this size, one HTTP/2 frame. Larger payloads are not copied.
const MAX_BATCH_BYTES: usize = 16 << 10;

/// Appends a length-prefixed message. The length includes `more` bytes that the caller appends.
pub(super) fn encode(
    message: &impl Message,
    more: usize,
    into: &mut Vec<u8>,
) -> Result<(), Status> {
    let length = message.encoded_len();
    let announced = u32::try_from(length + more);
    let announced = announced.map_err(|_| Status::resource_exhausted("grpc: message too large"))?;
    into.reserve(PREFIX_BYTES + length);
    into.push(0);
    into.extend(announced.to_be_bytes());
    message.encode_raw(into);
    Ok(())
}

/// Builds a unary response. `headers` is the request's header map, reused for its allocation.
pub(super) fn one(mut headers: HeaderMap, message: Bytes) -> Response<Body> {
    headers.clear();
    let frames = [Ok(Frame::data(message)), end(Ok(()))];
    respond(headers, stream::iter(frames))
}

/// Builds a streaming response that ends at the first error. Each message comes with further fields
/// that are already encoded.
pub(super) fn many<T: Message>(
    messages: impl Stream<Item = Result<(T, Bytes), Status>> + Send + 'static,
) -> Response<Body> {
    let (mut messages, mut ready) = (Some(Box::pin(messages)), VecDeque::new());
    let frames = stream::poll_fn(move |cx| {
        let mut data = vec![];
        while ready.is_empty()
            && data.len() < MAX_BATCH_BYTES
            && let Some(open) = &mut messages
            && let Poll::Ready(next) = open.poll_next_unpin(cx)
        {
            let encoded = next.map(|next| {
                let (message, rest) = next?;
                encode(&message, rest.len(), &mut data).map(|()| rest)
            });
            match encoded.transpose() {
                Ok(Some(rest)) if rest.len() < MAX_BATCH_BYTES => data.extend_from_slice(&rest),
                Ok(Some(rest)) => ready.push_back(Ok(Frame::data(rest))),
                ended => {
                    ready.push_back(end(ended.map(drop)));
                    messages = None;
                }
            }
        }
        if !data.is_empty() {
            ready.push_front(Ok(Frame::data(data.into())));
        }
        match ready.pop_front() {
            None if messages.is_some() => Poll::Pending,
            next => Poll::Ready(next),
        }
    });
    respond(HeaderMap::new(), frames)
}

/// Ends a stream early with the status that `cause` returns.
pub(super) fn until(body: Body, cause: impl Future<Output = Status> + Send + 'static) -> Body {
    let frames = stream::unfold(Some((body, Box::pin(cause))), |open| async {
        let (mut body, mut cause) = open?;
        luthier_env::select! {
            frame = body.frame() => Some((frame?, Some((body, cause)))),
            status = &mut cause => Some((end(Err(status)), None)),
        }
    });
    Body::new(StreamBody::new(frames.fuse()))
}

/// Builds the trailers frame with the gRPC status.
pub(super) fn end(outcome: Result<(), Status>) -> Result<Frame<Bytes>, Status> {
    let mut trailers = HeaderMap::with_capacity(1);
    match outcome {
        Ok(()) => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
        Err(status) => status.add_header(&mut trailers)?,
    }
    Ok(Frame::trailers(trailers))
}

fn respond(
    mut headers: HeaderMap,
    frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static,
) -> Response<Body> {
    headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    *response.headers_mut() = headers;
    response
}
