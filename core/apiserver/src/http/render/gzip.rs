//! Compression of large responses, from kube-apiserver's size on and at its level.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/responsewriters/writers.go`.

use crate::response::{ApiResponse, Body, header_items};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, header};
use std::io::Write;

/// A body up to this size is not compressed.
pub(super) const MIN_BYTES: usize = 128 << 10;
const INFALLIBLE: &str = "a Vec takes every write";

pub(super) fn is_accepted(headers: &HeaderMap) -> bool {
    header_items(headers, header::ACCEPT_ENCODING).any(|coding| coding == "gzip")
}

pub(super) fn compress(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder
        .write_all(bytes)
        .and_then(|()| encoder.finish())
        .expect(INFALLIBLE)
}

/// Returns a body that compresses each chunk when the connection can take more.
pub(super) fn stream(mut chunks: impl Iterator<Item = Vec<u8>> + Send + 'static) -> Body {
    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::fast()));
    Body::pieces(move || {
        let open = encoder.as_mut()?;
        for chunk in &mut chunks {
            open.write_all(&chunk).expect(INFALLIBLE);
            if !open.get_ref().is_empty() {
                return Some(Bytes::from(std::mem::take(open.get_mut())));
            }
        }
        Some(encoder.take()?.finish().expect(INFALLIBLE).into())
    })
}

/// Returns the response with a compressed body.
pub(super) fn response(code: u16, media: &'static str, body: Body) -> ApiResponse {
    let mut response = ApiResponse::new(code, media, body);
    response.headers = vec![
        (header::CONTENT_ENCODING, HeaderValue::from_static("gzip")),
        (header::VARY, HeaderValue::from_static("Accept-Encoding")),
    ];
    response
}
