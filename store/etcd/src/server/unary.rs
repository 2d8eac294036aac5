//! The calls that every read and write of an object is, without the machinery that tonic has for streams.

use super::{
    Core,
    flight::Held,
    http::{Answering, SLACK},
    kv::KvService,
};
use crate::status::NO_LEADER;
use bytes::{Buf, Bytes, BytesMut};
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// Before each message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// A method of the KV service.
type Method<T, U> = fn(&KvService, Request<T>) -> BoxFuture<'_, Result<Response<U>, Status>>;

/// Reads one message, and answers with what `method` makes of it.
pub(super) fn unary<T: Message + Default + 'static, U: Message + 'static>(
    core: Arc<Core>,
    request: http::Request<Incoming>,
    method: Method<T, U>,
) -> Answering {
    let needs_leader = core.needs_leader(request.headers());
    let (kv, body) = (KvService(core), request.into_body());
    let answer = async move {
        if needs_leader && !Box::pin(kv.0.has_leader()).await {
            return Err(NO_LEADER.into());
        }
        let message = read(body, kv.0.options.request + SLACK).await?;
        let call = T::decode(message).map(|request| method(&kv, Request::new(request)));
        reply(call.map_err(|e| Status::internal(e.to_string()))?.await?)
    };
    Box::pin(answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))))
}

fn reply(answer: Response<impl Message>) -> Result<http::Response<Body>, Status> {
    let (_, answer, mut extensions) = answer.into_parts();
    let length = answer.encoded_len();
    let announced =
        u32::try_from(length).map_err(|_| Status::resource_exhausted("grpc: message too large"))?;
    let mut data = Vec::with_capacity(PREFIX + length);
    data.push(0);
    data.extend(announced.to_be_bytes());
    answer.encode_raw(&mut data);
    let ok = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let held: Held = extensions.remove().unwrap_or_default();
    let frames = [Frame::data(held.until_sent(data)), Frame::trailers(ok)];
    let frames = futures::stream::iter(frames.into_iter().map(Ok::<_, std::convert::Infallible>));
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    Ok(response)
}

async fn read(
    mut body: impl hyper::body::Body<Data = Bytes, Error: ToString> + Unpin,
    limit: usize,
) -> Result<Bytes, Status> {
    let mut all = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| Status::cancelled(e.to_string()))?;
        all.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        if announced(&all, limit)?.is_some_and(|length| all.len() > PREFIX + length) {
            break;
        }
    }
    if announced(&all, limit)?.is_none_or(|length| all.len() != PREFIX + length) {
        return Err(Status::internal(
            "grpc: the request is not exactly one message",
        ));
    }
    all.advance(PREFIX);
    Ok(all.freeze())
}

/// The length of the message that begins so, once that is known.
fn announced(bytes: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(&[compressed, length @ ..]) = bytes.first_chunk::<PREFIX>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(length) as usize;
    if compressed != 0 {
        return Err(Status::unimplemented(
            "grpc: compressed messages are not supported",
        ));
    }
    if length > limit {
        return Err(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({length} vs. {limit})"
        )));
    }
    Ok(Some(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_in_frames_of(size: usize, bytes: &[u8]) -> Result<Bytes, String> {
        let frames = bytes
            .chunks(size)
            .map(|part| Ok::<_, String>(Frame::data(Bytes::copy_from_slice(part))));
        let read = read(StreamBody::new(futures::stream::iter(frames)), 100);
        read.now_or_never()
            .unwrap()
            .map_err(|e| e.message().to_owned())
    }

    #[test]
    fn fuzz_framing() {
        luthier_fuzz::fuzz("framing", vec![b"\0\0\0\0\x03abc".to_vec()], |bytes| {
            let whole = read_in_frames_of(usize::MAX, bytes);
            assert_eq!(whole, read_in_frames_of(2, bytes));
            assert_eq!(whole?, bytes[PREFIX..]);
            Ok::<_, String>("read".to_owned())
        });
    }
}
