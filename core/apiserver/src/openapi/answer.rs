//! Answers to requests for documents.

use http::{HeaderValue, header};

use super::{RenderedV2, Source, index, v3};
use crate::http::{Answer, Body, choices, header_items};
use crate::request::Request;
use crate::server::Server;
use crate::tree::Tree;

const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// Not a valid media type, but client-go asks for it.
const V2_PROTOBUF_OLD: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// Answers a request below `/openapi/`.
pub(crate) fn answer(server: &Server, request: &Request) -> Answer {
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
        Some("v3") => Answer::text(200, index(source).to_string()),
        Some(path) if path.starts_with("v3/") => document(source, request, &path[3..]),
        _ => Answer::text(404, "404 page not found\n"),
    }
}

fn document_v2(rendered: &RenderedV2, source: Source<'_>, request: &Request) -> Answer {
    let accept = request.header(header::ACCEPT).filter(|a| !a.is_empty());
    let offered = choices(accept.unwrap_or("*/*"))
        .into_iter()
        .find_map(|c| match c.media {
            "application/json" | "application/*" | "*/*" => Some("application/json"),
            V2_PROTOBUF | V2_PROTOBUF_OLD => Some(V2_PROTOBUF),
            _ => None,
        });
    let Some(media) = offered else {
        return Answer::new(406, "", Body::full(""));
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
    let tag = format!("\"{}\"", super::hash(&inputs));
    let mut answer = match media {
        _ if header_items(&request.headers, header::IF_NONE_MATCH).any(|known| known == tag) => {
            Answer::new(304, "", Body::full(""))
        }
        V2_PROTOBUF => Answer::new(200, media, Body::full(rendered.protobuf(source))),
        _ => Answer::json(200, rendered.json(source)),
    };
    answer
        .headers
        .push((header::VARY, HeaderValue::from_static("Accept")));
    answer
        .headers
        .extend(HeaderValue::from_str(&tag).map(|tag| (header::ETAG, tag)));
    answer
}

fn document(source: Source<'_>, request: &Request, path: &str) -> Answer {
    if let Some(hash) = request.query.some("hash") {
        // who asks by a hash may keep the answer for ever, so an old hash leads to the new one
        let index = index(source);
        let url = index["paths"][path]["serverRelativeURL"]
            .as_str()
            .unwrap_or_default();
        if !url.is_empty() && !url.ends_with(&format!("hash={hash}")) {
            let mut answer = Answer::new(301, "", Body::full(""));
            answer.headers.extend(
                HeaderValue::from_str(url)
                    .ok()
                    .map(|url| (header::LOCATION, url)),
            );
            return answer;
        }
    }
    match v3(source, path) {
        Some(document) => Answer::json(200, document.to_string()),
        None => Answer::new(404, "", Body::full("")),
    }
}
