//! Answers to requests for documents.

use http::{HeaderValue, header};

use super::{Source, index, v2, v3};
use crate::http::{Answer, Body};
use crate::request::Request;
use crate::server::Server;
use crate::tree::Tree;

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
        Some("v2") => Answer::json(200, v2(source).to_string()),
        Some("v3") => Answer::text(200, index(source).to_string()),
        Some(path) if path.starts_with("v3/") => document(source, request, &path[3..]),
        _ => Answer::text(404, "404 page not found\n"),
    }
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
