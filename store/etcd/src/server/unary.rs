//! The calls that every read and write of an object is, without the machinery that tonic has for streams.

use super::{
    Core,
    flight::{Held, SMALL},
    frames::{self, PREFIX},
    http::{Answering, SLACK},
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

/// How long a large request may take to arrive.
const PATIENCE: Duration = Duration::from_secs(30);

/// A method of the KV service.
type Method<T, U> = fn(&KvService, Request<T>) -> BoxFuture<'_, Result<Response<U>, Status>>;

/// Reads one message, and answers with what `method` makes of it.
pub(super) fn unary<T: Message + Default + 'static, U: Message + 'static>(
    core: Arc<Core>,
    request: http::Request<Incoming>,
    method: Method<T, U>,
) -> Answering {
    let needs_leader = core.needs_leader(request.headers());
    let (kv, (head, body)) = (KvService(core), request.into_parts());
    let room = head.headers;
    let answer = async move {
        if needs_leader && !Box::pin(kv.0.has_leader()).await {
            return Err(NO_LEADER.into());
        }
        let message = read(&kv.0, body).await?;
        let call = T::decode(message).map(|request| method(&kv, Request::new(request)));
        let answer = call.map_err(|e| Status::internal(e.to_string()))?.await?;
        let held: Held = answer.extensions().get().cloned().unwrap_or_default();
        let message = answer.into_inner();
        let encode = move || {
            let mut data = vec![];
            frames::encode(&message, 0, &mut data).map(|()| data)
        };
        let data = held.work(&kv.0.env, encode).await??;
        Ok(frames::one(room, held.until_sent(data)))
    };
    Box::pin(answer.map(|answer| Ok(answer.unwrap_or_else(Status::into_http))))
}

async fn read(
    core: &Core,
    mut body: impl hyper::body::Body<Data = Bytes, Error: ToString> + Unpin,
) -> Result<Bytes, Status> {
    let (limit, mut all) = (core.options.request + SLACK, BytesMut::new());
    let (mut held, mut deadline) = (vec![], None);
    loop {
        let late = OptionFuture::from(deadline.as_mut());
        let frame = luthier_env::select! {
            frame = body.frame() => frame,
            Some(()) = late => return Err(Status::deadline_exceeded("grpc: the rest of the request did not come")),
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|e| Status::cancelled(e.to_string()))?;
        all.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
        let Some(length) = announced(&all, limit)? else {
            continue;
        };
        if all.len() > PREFIX + length {
            break;
        }
        while held.len() < all.len() / SMALL {
            held.push(core.requests.hold(SMALL)?);
            deadline.get_or_insert_with(|| core.env.sleep(PATIENCE));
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
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    fn core() -> Arc<Core> {
        let env = luthier_env::Env::simulated(1);
        let store = Arc::new(luthier_store::MemoryStore::new(&env));
        let options = crate::ServerOptions::default().with_replies(1 << 20);
        crate::EtcdServer::new(&env, store, options).core
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_never_end_take_bounded_room_for_a_bounded_time() {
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

    fn read_in_frames_of(core: &Core, size: usize, bytes: &[u8]) -> Result<Bytes, String> {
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
            assert_eq!(whole?, bytes[PREFIX..]);
            Ok::<_, String>("read".to_owned())
        });
    }
}
