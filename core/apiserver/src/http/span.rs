//! The `tracing` span of a request.

use crate::request::{Info, Query};
use http::request::Parts;
use tracing::{Span, field::Empty};

/// Creates the span `request`. The path is parsed for it only if a subscriber wants the span. The
/// query and the headers are left out, because they may hold commands and credentials.
pub(super) fn of_request(head: &Parts) -> Span {
    let span = tracing::debug_span!(
        "request",
        verb = Empty,
        resource = Empty,
        subresource = Empty,
        namespace = Empty,
        name = Empty,
        path = Empty,
    );
    if span.is_disabled() {
        return span;
    }

    let query = Query::parse(head.uri.query().unwrap_or(""));
    let info = Info::new(&head.method, &head.uri, &query);
    let path = if info.is_resource { "" } else { &info.path };
    for (field, value) in [
        ("verb", &*info.verb),
        ("resource", &*info.resource),
        ("subresource", &*info.subresource),
        ("namespace", &*info.namespace),
        ("name", &*info.name),
        ("path", path),
    ] {
        if !value.is_empty() {
            span.record(field, value);
        }
    }
    span
}
