//! Reads a blob across any number of responses (containerd: core/remotes/docker/httpreadseeker.go;
//! RFC 9110, 14).
//!
//! Each request starts at the registry, so that it gets a valid token and a freshly signed redirect.

use super::{Session, retry::Attempts, transport::Response, url};
use crate::error::{ImageError, ImageResult, Transience};
use bytes::{Buf, Bytes};
use http::StatusCode;
use luthier_runtime::ImageFailure;

/// A response that adds less than this counts as a failed attempt, so that a trickle ends.
const MIN_GAIN_BYTES: u64 = 1 << 10;

/// A reader of a blob. The caller verifies the content.
pub(crate) struct Blob<'a> {
    session: &'a Session,
    digest: &'a str,
    size: Option<u64>,
    /// The number of bytes returned so far.
    offset: u64,
    /// The value of `offset` when the last request was sent.
    requested_at: u64,
    attempts: Attempts<'a>,
    body: Option<Body>,
}

struct Body {
    response: Response,
    /// The offset in the blob of the response's next byte. It is behind the reader's offset if the
    /// server has ignored the range.
    position: u64,
}

impl<'a> Blob<'a> {
    /// Creates a reader. No request is sent until the first read.
    pub(crate) fn new(session: &'a Session, digest: &'a str, size: Option<u64>) -> Self {
        Self {
            session,
            digest,
            size,
            offset: 0,
            requested_at: 0,
            attempts: Attempts::new(session),
            body: None,
        }
    }

    /// Reads a whole blob of at most `limit` bytes.
    pub(crate) async fn bytes(mut self, limit: u64) -> ImageResult<Vec<u8>> {
        let mut all = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if self.offset > limit {
                return Err(ImageError::invalid(format!("it is over {limit} bytes")));
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all)
    }

    /// Returns the next part, which is not empty, or `None` at the end.
    pub(crate) async fn chunk(&mut self) -> ImageResult<Option<Bytes>> {
        loop {
            if self.body.is_none() {
                self.attempts.begin().await?;
                self.requested_at = self.offset;
            }
            let fault = match self.read().await {
                Ok(chunk) => return Ok(chunk),
                Err(fault) => fault,
            };

            let was_reading = self.body.take().is_some();
            if was_reading && self.size == Some(self.offset) {
                return Ok(None);
            }
            if self.offset - self.requested_at >= MIN_GAIN_BYTES {
                tracing::debug!(error = %fault, offset = self.offset, "resuming a download");
                self.attempts.progressed();
            } else {
                self.attempts.failed(fault).await?;
            }
        }
    }

    async fn read(&mut self) -> ImageResult<Option<Bytes>> {
        let body = match self.body.take() {
            Some(body) => body,
            None => open(self.session, self.digest, self.offset).await?,
        };
        let body = self.body.insert(body);

        while let Some(mut chunk) = body.response.chunk().await? {
            let known = (self.offset - body.position).min(chunk.len() as u64);
            body.position += chunk.len() as u64;
            chunk.advance(known as usize);
            if !chunk.is_empty() {
                self.offset = body.position;
                return Ok(Some(chunk));
            }
        }

        // A server may send part of a range, and a body without a length ends with its connection
        let response = &body.response;
        let is_whole = response.status == StatusCode::OK && response.has_length();
        if is_whole || self.size.is_none_or(|size| self.offset >= size) {
            return Ok(None);
        }
        let why = format!("the response was cut off at byte {}", body.position);
        let fault = ImageError::registry(why).context(url::without_query(&response.url));
        Err(fault.with_transience(Transience::Transient))
    }
}

/// Requests a blob from `offset` on.
async fn open(session: &Session, digest: &str, offset: u64) -> ImageResult<Body> {
    let mut response = session.blob(digest, offset).await?;
    // Bad Request, Range Not Satisfiable and Not Implemented: the server refuses ranges
    if offset > 0 && matches!(response.status.as_u16(), 400 | 416 | 501) {
        response = session.blob(digest, 0).await?;
    }

    let is_partial = response.status == StatusCode::PARTIAL_CONTENT;
    if !is_partial && response.status != StatusCode::OK {
        let fault = session.refusal(&mut response).await;
        // These credentials got the blob's start, so a token or a cached redirect has expired. Some
        // servers report that with 403, without a challenge.
        if offset > 0 && fault.failure == ImageFailure::Unauthorized {
            session.forget_tokens();
            return Err(fault.with_transience(Transience::Transient));
        }
        return Err(fault);
    }

    let position = match response.header("content-range") {
        Some(range) => range_start(range),
        None if is_partial => Some(offset),
        None => Some(0),
    };
    match position.filter(|position| *position <= offset) {
        Some(position) => Ok(Body { response, position }),
        None => {
            let why = format!("the Content-Range does not include byte {offset}");
            Err(ImageError::registry(why).context(url::without_query(&response.url)))
        }
    }
}

/// Returns the first position of `bytes FIRST-LAST/LENGTH`.
fn range_start(range: &str) -> Option<u64> {
    let (unit, positions) = range.trim().split_once([' ', '='])?;
    let (first, _) = positions.split_once('-')?;
    let first = first.trim().parse().ok()?;
    unit.eq_ignore_ascii_case("bytes").then_some(first)
}
