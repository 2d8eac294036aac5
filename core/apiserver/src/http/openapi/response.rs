//! Serves requests for OpenAPI documents.
//!
//! Source: `vendor/k8s.io/kube-openapi/pkg/handler3/handler.go`.

use http::{HeaderValue, header};

use super::{Dialect, Publisher, Remote, hash, index, kinds_at, publisher::root_operation, url_of};
use crate::{
    extend::Context,
    offload,
    request::Request,
    response::{ApiResponse, Body, choices, header_items},
};
use luthier_object::kinds::Table;

const JSON: &str = "application/json";
/// The media type of a version in protobuf, and an older name that is not valid but that client-go
/// asks for.
const V2_PROTOBUF: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
];
const V3_PROTOBUF: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v3.v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v3@v1.0+protobuf",
];

impl Publisher {
    /// Handles a GET below `/openapi/`.
    pub(crate) async fn answer(
        &self,
        cx: &Context,
        request: &Request,
        remote: &Remote,
    ) -> ApiResponse {
        // The first request hashes and renders every definition.
        offload::long_stage().await;
        let table = cx.kinds();
        let (path, protobuf, dialects) = match request
            .info
            .path
            .trim_end_matches('/')
            .strip_prefix("/openapi/")
        {
            Some("v2") => ("", V2_PROTOBUF, [Dialect::V2, Dialect::V2Protobuf]),
            Some("v3") => return ApiResponse::text(200, index(&table, remote).to_string()),
            Some(path) if path.starts_with("v3/") => {
                (&path[3..], V3_PROTOBUF, [Dialect::V3, Dialect::V3Protobuf])
            }
            _ => return ApiResponse::text(404, "404 page not found\n"),
        };
        match negotiate(request, protobuf) {
            Some(media) => self.serve(
                &table,
                request,
                path,
                (media, dialects[usize::from(media != JSON)]),
                remote,
            ),
            None => empty(406),
        }
    }

    fn serve(
        &self,
        table: &Table,
        request: &Request,
        path: &str,
        (media, dialect): (&'static str, Dialect),
        remote: &Remote,
    ) -> ApiResponse {
        let kinds = kinds_at(table, path, remote);
        if !dialect.is_v2() && kinds.is_empty() && root_operation(table, path, &[]).is_none() {
            return empty(404);
        }
        let hash = hash(path, &kinds, if dialect.is_v2() { &remote.v2 } else { &[] });
        // A response requested by hash may be cached forever, so a stale hash redirects.
        if !dialect.is_v2()
            && request
                .query
                .some("hash")
                .is_some_and(|given| given != hash)
        {
            return with_header(empty(301), header::LOCATION, &url_of(path, &hash));
        }
        let tag = format!("\"{hash}{}\"", if media == JSON { "" } else { "01" });
        let mut response = empty(304);
        if !header_items(&request.headers, header::IF_NONE_MATCH).any(|known| known == tag) {
            let document = self.document(table, path, dialect, remote);
            response = document.map_or_else(
                || empty(404),
                |mut chunks| ApiResponse::new(200, media, Body::pieces(move || chunks.next())),
            );
        }
        with_header(
            with_header(response, header::VARY, "Accept"),
            header::ETAG,
            &tag,
        )
    }
}

/// Returns the media type that the client prefers: JSON, or the first of the names in `protobuf`.
fn negotiate(request: &Request, protobuf: [&'static str; 2]) -> Option<&'static str> {
    let accept = request.header(header::ACCEPT).filter(|a| !a.is_empty());
    let choices = choices(accept.unwrap_or("*/*"));
    choices.iter().find_map(|choice| match choice.media {
        JSON | "application/*" | "*/*" => Some(JSON),
        media => protobuf.contains(&media).then_some(protobuf[0]),
    })
}

fn empty(code: u16) -> ApiResponse {
    ApiResponse::new(code, "", Body::full(""))
}

fn with_header(mut response: ApiResponse, name: header::HeaderName, value: &str) -> ApiResponse {
    response
        .headers
        .extend(HeaderValue::from_str(value).map(|value| (name, value)));
    response
}
