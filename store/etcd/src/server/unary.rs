//! A fast path for unary KV calls, which bypasses tonic's streaming machinery.

use super::{
    ServerState,
    frames::{self, PREFIX_BYTES},
    http::{GRPC_OVERHEAD_BYTES, ResponseFuture},
    inflight::{Reservation, SMALL_MESSAGE_BYTES},
    kv::KvService,
};
use crate::status::NO_LEADER;
use bytes::{Buf, Bytes, BytesMut};
use futures::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message;
use std::{sync::Arc, time::Duration};
use tonic::{Request, Response, Status};

/// Time allowed for receiving a large request.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// A method of the KV service.
type Method<T, U> = fn(&KvService, Request<T>) -> BoxFuture<'_, Result<Response<U>, Status>>;

/// Reads one request message, calls `method`, and encodes its response.
pub(super) fn unary<T: Message + Default + 'static, U: Message + 'static>(
    core: Arc<ServerState>,
    request: http::Request<Incoming>,
    method: Method<T, U>,
) -> ResponseFuture {
    let needs_leader = core.needs_leader(request.headers());
    let (kv, (head, body)) = (KvService(core), request.into_parts());
    let headers = head.headers;
    let response = async move {
        if needs_leader && !Box::pin(kv.0.has_leader()).await {
            return Err(NO_LEADER.into());
        }
        let message = read(&kv.0, body).await?;
        let call = T::decode(message).map(|request| method(&kv, Request::new(request)));
        let response = call.map_err(|e| Status::internal(e.to_string()))?.await?;
        let reservation: Reservation = response.extensions().get().cloned().unwrap_or_default();
        let message = response.into_inner();
        let encode = move || {
            let mut data = vec![];
            frames::encode(&message, 0, &mut data).map(|()| data)
        };
        let data = reservation.work(&kv.0.env, encode).await??;
        Ok(frames::one(headers, reservation.until_sent(data)))
    };
    Box::pin(response.map(|response| Ok(response.unwrap_or_else(Status::into_http))))
}

async fn read(
    core: &ServerState,
    mut body: impl hyper::body::Body<Data = Bytes, Error: ToString> + Unpin,
) -> Result<Bytes, Status> {
    let limit = core.options.request + GRPC_OVERHEAD_BYTES;
    let mut buffer = BytesMut::new();
    let mut reservations = vec![];
    let mut deadline = None;
    loop {
        let timeout = OptionFuture::from(deadline.as_mut());
        let frame = luthier_env::select! {
            frame = body.frame() => frame,
            Some(()) = timeout => return Err(Status::deadline_exceeded("grpc: timed out receiving the request")),
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|e| Status::cancelled(e.to_string()))?;
        buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        let Some(length) = message_length(&buffer, limit)? else {
            continue;
        };
        if buffer.len() > PREFIX_BYTES + length {
            break;
        }
        while reservations.len() < buffer.len() / SMALL_MESSAGE_BYTES {
            reservations.push(core.requests.reserve(SMALL_MESSAGE_BYTES)?);
            deadline.get_or_insert_with(|| core.env.sleep(RECEIVE_TIMEOUT));
        }
    }
    if message_length(&buffer, limit)?.is_none_or(|length| buffer.len() != PREFIX_BYTES + length) {
        return Err(Status::internal(
            "grpc: the request is not exactly one message",
        ));
    }
    buffer.advance(PREFIX_BYTES);
    Ok(buffer.freeze())
}

/// Returns the length from the message prefix, or `None` if the prefix is incomplete.
fn message_length(bytes: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some(&[compressed, length @ ..]) = bytes.first_chunk::<PREFIX_BYTES>() else {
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
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    fn core() -> Arc<ServerState> {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(luthier_store::MemoryStore::new(&env));
        let options = crate::ServerOptions::default().with_replies(1 << 20);
        crate::EtcdServer::new(&env, store, options).core
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_requests_are_bounded_in_memory_and_time() {
        use futures::{StreamExt, stream};
        use tonic::Code::{DeadlineExceeded, ResourceExhausted};
        let core = core();
        let half_a_mebibyte = async || {
            let half = Bytes::from([&[0, 0, 16, 0, 0][..], &vec![0; 1 << 19]].concat());
            let frames =
                stream::iter([Ok::<_, String>(Frame::data(half))]).chain(stream::pending());
            read(&core, StreamBody::new(frames))
                .await
                .unwrap_err()
                .code()
        };
        for _ in 0..2 {
            let codes = futures::future::join_all((0..3).map(|_| half_a_mebibyte())).await;
            assert_eq!(
                codes,
                [DeadlineExceeded, DeadlineExceeded, ResourceExhausted]
            );
        }
    }

    fn read_in_frames_of(core: &ServerState, size: usize, bytes: &[u8]) -> Result<Bytes, String> {
        let frames = bytes
            .chunks(size)
            .map(|part| Ok::<_, String>(Frame::data(Bytes::copy_from_slice(part))));
        let read = read(core, StreamBody::new(futures::stream::iter(frames)));
        read.now_or_never()
            .unwrap()
            .map_err(|e| e.message().to_owned())
    }

    #[test]
    fn fuzz_framing() {
        let core = luthier_fuzz::in_virtual_time(async { core() });
        luthier_fuzz::fuzz("framing", vec![b"\0\0\0\0\x03abc".to_vec()], |bytes| {
            let whole = read_in_frames_of(&core, usize::MAX, bytes);
            assert_eq!(whole, read_in_frames_of(&core, 2, bytes));
            assert_eq!(whole?, bytes[PREFIX_BYTES..]);
            Ok::<_, String>("read".to_owned())
        });
    }
}
