//! The encoding and the time limit of requests to the store.

use luthier_env::Env;
use luthier_store::{Error, ErrorKind, Result};
use std::time::Duration;

/// Encodes the value of `key` as JSON.
pub(crate) fn encode(key: &str, value: &impl serde::Serialize) -> Result<Vec<u8>> {
    encode_text(key, value).map(String::into_bytes)
}

pub(crate) fn encode_text(key: &str, value: &impl serde::Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|cause| {
        let error = Error::new(ErrorKind::Invalid, "encode");
        error.with_subject(key).with_source(cause)
    })
}

/// Awaits the requests of the operation `op` for at most `limit`.
pub(crate) async fn within<T>(
    env: &Env,
    limit: Duration,
    op: &'static str,
    requests: impl Future<Output = Result<T>>,
) -> Result<T> {
    env.timeout(limit, requests).await.unwrap_or_else(|_| {
        let error = Error::new(ErrorKind::Indeterminate, op);
        Err(error.with_source(format!("no response from the store in {limit:?}")))
    })
}
