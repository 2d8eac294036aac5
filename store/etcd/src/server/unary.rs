//! The calls that every read and write of an object is, without the machinery that tonic has for streams.

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tonic::{Request, Response, Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// Before each message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// Reads one message of at most `limit` bytes, and answers with what `call` makes of it.
pub(super) async fn unary<
    T: Message + Default,
    U: Message,
    F: Future<Output = Result<Response<U>, Status>>,
>(
    body: hyper::body::Incoming,
    limit: usize,
    call: impl FnOnce(Request<T>) -> F,
) -> Result<http::Response<Body>, Status> {
    let request =
        T::decode(read(body, limit).await?).map_err(|e| Status::internal(e.to_string()))?;
    let (_, answer, extensions) = call(Request::new(request)).await?.into_parts();
    let length = answer.encoded_len();
    let announced =
        u32::try_from(length).map_err(|_| Status::resource_exhausted("grpc: message too large"))?;
    let mut data = Vec::with_capacity(PREFIX + length);
    data.push(0);
    data.extend(announced.to_be_bytes());
    answer.encode_raw(&mut data);
    let ok = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(Bytes::from(data)), Frame::trailers(ok)];
    let frames = futures::stream::iter(frames.into_iter().map(Ok::<_, std::convert::Infallible>));
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    *response.extensions_mut() = extensions;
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
    use futures::FutureExt;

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
        crate::mutation::fuzz("framing", vec![b"\0\0\0\0\x03abc".to_vec()], |bytes| {
            let whole = read_in_frames_of(usize::MAX, bytes);
            assert_eq!(whole, read_in_frames_of(2, bytes));
            assert_eq!(whole?, bytes[PREFIX..]);
            Ok::<_, String>("read".to_owned())
        });
    }
}
