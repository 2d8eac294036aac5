//! A request's query, precondition and body. What a route would ignore is refused.

use crate::{api_error::ApiError, route::Route};
use http::{
    HeaderMap,
    header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE},
};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use luthier_env::Env;
use luthier_orchestrator::fleet::kit::Visitor;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

const MAX_BODY_BYTES: usize = 1 << 20;
/// The size from which a body needs one of the server's seats for large requests.
const LARGE_BODY_BYTES: usize = 128 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

pub(super) fn query<W>(
    route: &Route<W>,
    text: Option<&str>,
) -> Result<BTreeMap<String, String>, ApiError> {
    let mut query = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(text.unwrap_or_default().as_bytes()) {
        if !route.query.contains(&&*name) {
            let why = format!(
                "unknown parameter {name:?}; this route has {:?}",
                route.query
            );
            return Err(ApiError::new(400, why));
        }
        if query.insert(name.to_string(), value.into_owned()).is_some() {
            return Err(ApiError::new(
                400,
                format!("the parameter {name} is given twice"),
            ));
        }
    }
    Ok(query)
}

/// Returns the revision in `If-Match`. A read may ignore its preconditions, since it changes nothing.
pub(super) fn precondition<W>(
    route: &Route<W>,
    headers: &HeaderMap,
) -> Result<Option<u64>, ApiError> {
    let refuse = |why| Err(ApiError::new(400, why));
    if route.parts().0 == "GET" {
        return Ok(None);
    }
    if headers.contains_key(IF_NONE_MATCH) || headers.contains_key(IF_UNMODIFIED_SINCE) {
        return refuse("the only precondition is If-Match");
    }

    let mut values = headers.get_all(IF_MATCH).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if !route.is_conditional {
        return refuse("this route does not take If-Match");
    }
    let text = value.to_str().ok().filter(|_| values.next().is_none());
    match text.map(|it| (it, it.trim_matches('"').parse())) {
        // Each conditional route needs its item to exist anyway.
        Some(("*", _)) => Ok(None),
        Some((_, Ok(revision))) => Ok(Some(revision)),
        _ => refuse("expected one revision in If-Match, such as \"812\""),
    }
}

/// Reads a body as JSON, or as null if it is empty. Keep the second result for as long as the first.
pub(super) async fn body<'a>(
    env: &Env,
    visitor: &'a Visitor,
    mut body: Incoming,
) -> Result<(Value, Option<impl Send + use<'a>>), ApiError> {
    let too_large = || ApiError::new(413, format!("a body has at most {MAX_BODY_BYTES} bytes"));
    if body.is_end_stream() {
        return Ok((Value::Null, None));
    }
    if body.size_hint().lower() > MAX_BODY_BYTES as u64 {
        return Err(too_large());
    }

    let mut bytes = vec![];
    let mut reservation = None;
    let read = async {
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|e| ApiError::new(400, format!("cannot read the body: {e}")))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
            if bytes.len() > MAX_BODY_BYTES {
                return Err(too_large());
            }
            if bytes.len() > LARGE_BODY_BYTES && reservation.is_none() {
                reservation = Some(visitor.reserve_large_request().await?);
            }
        }
        Ok(())
    };
    let too_slow = |_| ApiError::new(408, format!("the body took more than {BODY_TIMEOUT:?}"));
    env.timeout(BODY_TIMEOUT, read).await.map_err(too_slow)??;

    // serde_json refuses more than 128 levels, before it could exhaust the stack.
    let value = match bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&bytes) {
        [] => Value::Null,
        json => serde_json::from_slice(json).map_err(|cause| {
            ApiError::new(400, format!("cannot read the body as JSON: {cause}"))
        })?,
    };
    Ok((value, reservation))
}
