//! A response before it is converted to HTTP.

mod accept;
mod body;
pub(crate) mod websocket;

pub use accept::{Format, Media, Shape};
pub(crate) use accept::{Offer, ROUTED, check_routable, choices, header_items};
pub use body::Body;
pub(crate) use body::{Attachment, Incoming, erase, guarded};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, header};
use luthier_object::status::Status;

/// A response to an API request.
#[derive(Debug)]
pub struct ApiResponse {
    /// The HTTP status code.
    pub code: u16,
    /// The Content-Type.
    pub media: &'static str,
    /// The response body.
    pub body: Body,
    /// Additional headers.
    pub headers: Vec<(HeaderName, HeaderValue)>,
}

impl ApiResponse {
    /// Creates a response with the given media type.
    pub fn new(code: u16, media: &'static str, body: Body) -> Self {
        Self {
            code,
            media,
            body,
            headers: Vec::new(),
        }
    }

    /// Creates a response from complete JSON.
    pub fn json(code: u16, json: impl Into<Bytes>) -> Self {
        Self::new(code, "application/json", Body::full(json))
    }

    /// Creates a plain-text response.
    pub fn text(code: u16, text: impl Into<Bytes>) -> Self {
        Self::new(code, "text/plain; charset=utf-8", Body::full(text))
    }

    /// Creates a response from a Status: an error, or the confirmation of a deletion.
    pub fn status(status: Status) -> Self {
        let retry = status.details.as_ref().map_or(0, |d| d.retry_after_seconds);
        let mut answer = Self::json(status.code, status.to_json().to_string());
        if retry > 0 {
            answer.headers.push((header::RETRY_AFTER, retry.into()));
        }
        answer
    }
}

impl From<ApiResponse> for Response<Body> {
    fn from(answer: ApiResponse) -> Self {
        let mut response = Response::new(answer.body);
        *response.status_mut() = http::StatusCode::from_u16(answer.code)
            .unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        if !answer.media.is_empty() {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(answer.media));
        }
        for (name, value) in answer.headers {
            headers.append(name, value);
        }
        headers
            .entry(header::CACHE_CONTROL)
            .or_insert(const { HeaderValue::from_static("no-cache, private") });
        response
    }
}
