//! The responses of the HTTP API.

use crate::api_error::{ApiError, ErrorView};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http::{
    HeaderValue, Response, StatusCode,
    header::{CONTENT_TYPE, ETAG, RETRY_AFTER, SEC_WEBSOCKET_VERSION, UPGRADE, WWW_AUTHENTICATE},
};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use serde::Serialize;
use std::io;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

pub(crate) type Reply = Response<UnsyncBoxBody<Bytes, io::Error>>;

pub(crate) fn empty(status: StatusCode) -> Reply {
    let mut reply = Reply::default();
    *reply.status_mut() = status;
    reply
}

pub(crate) fn whole(status: StatusCode, media_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let body = Full::new(body.into()).map_err(|never| match never {});
    let mut reply = empty(status).map(|_| body.boxed_unsync());
    (reply.headers_mut()).insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    reply
}

/// Returns a response whose connection is broken off if `chunks` fails.
pub(crate) fn streamed(
    media_type: &'static str,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Reply {
    let body = StreamBody::new(chunks.map_ok(Frame::data));
    whole(StatusCode::OK, media_type, "").map(|_| body.boxed_unsync())
}

pub(crate) fn json(status: StatusCode, value: &impl Serialize) -> Result<Reply, ApiError> {
    Ok(whole(status, JSON, line(value)?))
}

/// Returns an item with its revision as the entity tag.
pub(crate) fn item(value: &impl Serialize, revision: u64) -> Result<Reply, ApiError> {
    let mut reply = json(StatusCode::OK, value)?;
    let tag = HeaderValue::try_from(format!("\"{revision}\""));
    (reply.headers_mut()).insert(ETAG, tag.expect("digits in quotes should be a header"));
    Ok(reply)
}

/// Returns JSON on one line, with its end.
pub(crate) fn line(value: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    let mut line = serde_json::to_vec(value)
        .map_err(|cause| ApiError::new(500, format!("cannot encode the response: {cause}")))?;
    line.push(b'\n');
    Ok(line)
}

pub(crate) fn refusal(error: ApiError) -> Reply {
    let status = error.status;
    let body = line(&ErrorView::from(error)).expect("a number and texts should encode");
    let mut reply = whole(status, JSON, body);
    let headers: &[_] = match status {
        StatusCode::UNAUTHORIZED => &[(WWW_AUTHENTICATE, "Bearer")],
        StatusCode::UPGRADE_REQUIRED => &[(UPGRADE, "websocket"), (SEC_WEBSOCKET_VERSION, "13")],
        StatusCode::SERVICE_UNAVAILABLE => &[(RETRY_AFTER, "1")],
        _ => &[],
    };
    for (name, value) in headers {
        reply
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    reply
}
