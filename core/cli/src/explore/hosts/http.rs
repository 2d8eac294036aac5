//! Canned replies to HTTP requests.

use crate::explore::{document::Field, matching::matches_wildcards};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode,
    header::CONTENT_TYPE, request::Parts,
};
use kube::client::Body;
use std::{fs, path::Path, sync::Arc};

const FIELDS: [&str; 8] = [
    "method",
    "path",
    "bodyContains",
    "status",
    "headers",
    "body",
    "json",
    "file",
];

/// A response, and the requests that get it.
#[derive(Debug)]
pub(in crate::explore) struct Reply {
    method: Option<Method>,
    path: String,
    body_contains: String,
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Reply {
    pub(super) fn read(field: &Field<'_>, folder: &Path) -> Self {
        field.allow_only(&FIELDS);
        let mut headers = HeaderMap::new();
        let body = read_body(field, folder, &mut headers).unwrap_or_default();
        for (name, value) in field.get("headers").entries() {
            let name = name
                .parse::<HeaderName>()
                .inspect_err(|why| value.refuse(why));
            if let (Ok(name), Some(value)) = (name, value.parse(HeaderValue::from_str)) {
                headers.insert(name, value);
            }
        }

        let path = field.get("path").parse(|path| match path.chars().next() {
            Some('/' | '*') => Ok(path.to_owned()),
            _ => Err("expected a path that starts with `/`"),
        });
        let status = field
            .get("status")
            .parse(|text| match text.parse::<StatusCode>() {
                Ok(status) if (200..600).contains(&status.as_u16()) => Ok(status),
                _ => Err("expected a number from 200 to 599"),
            });
        Self {
            method: field
                .get("method")
                .parse(|it| it.to_ascii_uppercase().parse()),
            path: path.unwrap_or_else(|| "*".to_owned()),
            body_contains: field.get("bodyContains").text().unwrap_or_default(),
            status: status.unwrap_or(StatusCode::OK),
            headers,
            body,
        }
    }

    fn matches(&self, request: &Parts, body: &str) -> bool {
        let target = match request.uri.path_and_query() {
            Some(target) if self.path.contains('?') => target.as_str(),
            _ => request.uri.path(),
        };
        self.method
            .as_ref()
            .is_none_or(|method| *method == request.method)
            && matches_wildcards(&self.path, target)
            && body.contains(&self.body_contains)
    }
}

/// Returns the body of a reply, and sets its type if that is known.
fn read_body(reply: &Field<'_>, folder: &Path, headers: &mut HeaderMap) -> Option<Vec<u8>> {
    let forms = ["body", "json", "file"].map(|key| reply.get(key));
    if forms.iter().filter(|it| !it.value.is_null()).count() > 1 {
        reply.refuse("expected only one of body, json and file");
    }
    let [text, json, file] = forms;
    let path = file.path(folder);
    if !json.value.is_null() || path.as_deref().and_then(Path::extension) == Some("json".as_ref()) {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    match path {
        Some(path) => file.problems.check(file.place(), fs::read(path)),
        None if json.value.is_null() => text.text().map(String::into_bytes),
        None => Some(json.value.to_string().into_bytes()),
    }
}

/// Returns the first reply that matches. Without one, it calls `report` and returns the status 501,
/// since an operator would take a 404 for an answer.
pub(super) async fn answer(
    replies: Arc<[Reply]>,
    request: Request<Body>,
    report: impl Fn(String),
) -> kube::Result<Response<Body>> {
    let (request, body) = request.into_parts();
    let body = body.collect_bytes().await?;
    let body = String::from_utf8_lossy(&body);

    let Some(reply) = replies.iter().find(|it| it.matches(&request, &body)) else {
        report(format!("{} {}", request.method, request.uri.path()));
        let mut response = Response::new(b"no reply in luthier.yaml matches\n".to_vec().into());
        *response.status_mut() = StatusCode::NOT_IMPLEMENTED;
        return Ok(response);
    };
    let mut response = Response::new(reply.body.clone().into());
    *response.status_mut() = reply.status;
    *response.headers_mut() = reply.headers.clone();
    Ok(response)
}
