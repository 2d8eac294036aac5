//! Serves requests for OpenAPI documents.

use http::{HeaderValue, header};

use super::{RenderedV2, Source, index, protobuf, v3};
use crate::http::{ApiResponse, Body, choices, header_items};
use crate::request::Request;
use crate::server::Server;
use crate::tree::Tree;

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

/// Handles a request below `/openapi/`.
pub(crate) fn answer(server: &Server, request: &Request) -> ApiResponse {
    let kinds = server.kinds();
    let view = server.view();
    let definitions = view.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let mut definitions: Vec<Tree> = definitions.iter().map(|object| object.tree()).collect();
    definitions.extend(server.computed.iter().map(|c| c.definition.clone()));
    let source = Source {
        kinds: &kinds,
        definitions: &definitions,
    };
    let path = request.info.path.trim_end_matches('/');
    match path.strip_prefix("/openapi/") {
        Some("v2") => document_v2(&server.openapi_v2, source, request),
        Some("v3") => ApiResponse::text(200, index(source).to_string()),
        Some(path) if path.starts_with("v3/") => document_v3(source, request, &path[3..]),
        _ => ApiResponse::text(404, "404 page not found\n"),
    }
}

fn document_v2(rendered: &RenderedV2, source: Source<'_>, request: &Request) -> ApiResponse {
    let Some(media) = negotiate(request, V2_PROTOBUF) else {
        return ApiResponse::new(406, "", Body::full(""));
    };
    // The tag is a hash of the inputs, so a client that has the document costs no rendering.
    let mut inputs = format!("{media} {}", env!("CARGO_PKG_VERSION"));
    for kind in source.kinds.iter() {
        inputs += &format!(
            " {}/{}/{}",
            kind.qualified(),
            kind.version,
            kind.subresources.len()
        );
    }
    inputs.extend(source.definitions.iter().map(Tree::to_string));
    tagged(request, media, &inputs, || match media {
        JSON => rendered.json(source).into(),
        _ => rendered.protobuf(source),
    })
}

fn document_v3(source: Source<'_>, request: &Request, path: &str) -> ApiResponse {
    let Some(media) = negotiate(request, V3_PROTOBUF) else {
        return ApiResponse::new(406, "", Body::full(""));
    };
    if let Some(hash) = request.query.some("hash") {
        // A response requested by hash may be cached forever, so a stale hash redirects to the
        // current one.
        let index = index(source);
        let url = index["paths"][path]["serverRelativeURL"]
            .as_str()
            .unwrap_or_default();
        if !url.is_empty() && !url.ends_with(&format!("hash={hash}")) {
            let mut answer = ApiResponse::new(301, "", Body::full(""));
            answer.headers.extend(
                HeaderValue::from_str(url)
                    .ok()
                    .map(|url| (header::LOCATION, url)),
            );
            return answer;
        }
    }
    let Some(document) = v3(source, path) else {
        return ApiResponse::new(404, "", Body::full(""));
    };
    let json = document.to_string();
    tagged(request, media, &format!("{media} {json}"), || match media {
        JSON => json.into(),
        _ => protobuf::v3::document(&document),
    })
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

/// Returns the rendered document with a hash of `inputs` as its ETag, or 304 if the client has it.
fn tagged(
    request: &Request,
    media: &'static str,
    inputs: &str,
    render: impl FnOnce() -> Vec<u8>,
) -> ApiResponse {
    let tag = format!("\"{}\"", super::hash(inputs));
    let is_known = header_items(&request.headers, header::IF_NONE_MATCH).any(|known| known == tag);
    let mut answer = match is_known {
        true => ApiResponse::new(304, "", Body::full("")),
        false => ApiResponse::new(200, media, Body::full(render())),
    };
    answer
        .headers
        .push((header::VARY, HeaderValue::from_static("Accept")));
    answer
        .headers
        .extend(HeaderValue::from_str(&tag).map(|tag| (header::ETAG, tag)));
    answer
}
