//! Forwards logs, exec, attach and port-forward requests to the pod's kubelet.

use super::{
    Call,
    create::text,
    exchange::{self, end_to_end_headers},
};
use crate::{
    hooks::{self, Operation},
    http::{
        ApiResponse, Body,
        websocket::{self, Handshake, Message},
    },
    nodes::{NodeAddress, NodeStream},
    status::{FieldError, Result, Status},
    tree::Tree,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Incoming;

/// A node's error message is cut off after this size.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// The WebSocket subprotocols for logs.
const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";

impl Call {
    pub(super) async fn forward(&self, method: &Method, body: Bytes) -> Result<ApiResponse> {
        let sub = self.subresource();
        let write = self.write(Operation::Connect, self.name(), None);
        if sub != "log" {
            // A WebSocket starts with a GET, which must not let a reader run commands.
            let mut info = self.request.info.clone();
            info.verb = "create".into();
            hooks::authorize_as(&self.server, &self.request, &info)?;
            hooks::admit(&self.server, &write, Some(&Tree::object())).await?;
        }
        let (namespace, name) = (self.namespace(), self.name());
        let found = self.server.read(&self.stored, namespace, name).await?;
        let pod = found.ok_or_else(|| self.not_found(name))?.tree();
        let node = pod.path(&["spec", "nodeName"]).and_then(|at| pod.str(at));
        let node = node.unwrap_or_default().into_owned();
        if sub == "log" {
            self.check_log_options()?;
            let container = self.container(&pod, false)?;
            if node.is_empty() {
                return Ok(ApiResponse::new(204, "", Body::full(""))); // nothing has run yet
            }
            let query = self.query_text(&["container"]);
            let path = format!("/containerLogs/{namespace}/{name}/{container}");
            return self.logs(&node, &with_query(&path, &query)).await;
        }
        if sub == "portforward" {
            if node.is_empty() {
                return Err(Status::bad_request(format!(
                    "pod {name} does not have a host assigned"
                )));
            }
            let path = format!("/portForward/{namespace}/{name}");
            let query = self.query_text(&[]);
            return self
                .to_node(&node, method, &with_query(&path, &query), body)
                .await;
        }
        let container = self.container(&pod, true)?;
        if node.is_empty() {
            return Err(Status::bad_request(format!(
                "pod {name} does not have a host assigned"
            )));
        }
        // The kubelet's parameters have other names than the API's.
        let mut query = Vec::new();
        for (ours, theirs) in [
            ("stdin", "input"),
            ("stdout", "output"),
            ("stderr", "error"),
            ("tty", "tty"),
        ] {
            if self.request.query.is_on(ours) {
                query.push(format!("{theirs}=1"));
            }
        }
        let words = self.request.query.all("command");
        query.extend(words.map(|w| format!("command={}", encode(w))));
        let path = format!("/{sub}/{namespace}/{name}/{container}");
        self.to_node(&node, method, &with_query(&path, &query.join("&")), body)
            .await
    }

    fn check_log_options(&self) -> Result<()> {
        let mut errors = Vec::new();
        let number = |name: &str| {
            let value = self.request.query.some(name);
            value.map(super::options::integer).transpose()
        };
        if let Some(n) = number("tailLines")?.filter(|n| *n < 0) {
            let why = "must be greater than or equal to 0";
            errors.push(FieldError::invalid("tailLines", n, why));
        }
        if let Some(n) = number("limitBytes")?.filter(|n| *n < 1) {
            errors.push(FieldError::invalid(
                "limitBytes",
                n,
                "must be greater than 0",
            ));
        }
        let since = number("sinceSeconds")?;
        if since.is_some() && self.request.query.some("sinceTime").is_some() {
            let why = "at most one of `sinceTime` or `sinceSeconds` may be specified";
            errors.push(FieldError::forbidden("[]", why));
        } else if let Some(n) = since.filter(|n| *n < 1) {
            errors.push(FieldError::invalid(
                "sinceSeconds",
                n,
                "must be greater than 0",
            ));
        }
        if self
            .request
            .query
            .some("stream")
            .is_some_and(|s| s != "All")
        {
            errors.push(FieldError::forbidden("stream", "may not be specified"));
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(Status::invalid("", "PodLogOptions", self.name(), errors))
    }

    /// Returns the target container: the one that is named, or the only one.
    fn container(&self, pod: &Tree, annotated: bool) -> Result<String> {
        let names = |field: &str| -> Vec<String> {
            let all = pod.path(&["spec", field]);
            let all = all.into_iter().flat_map(|all| pod.items(all));
            all.map(|c| text(pod, c, "name")).collect()
        };
        let (own, init) = (names("containers"), names("initContainers"));
        let name = self.name();
        if let Some(wanted) = self.request.query.some("container") {
            let ephemeral = names("ephemeralContainers");
            let known = own
                .iter()
                .chain(&init)
                .chain(&ephemeral)
                .any(|c| c == wanted);
            return match known {
                true => Ok(wanted.to_owned()),
                false => Err(Status::bad_request(format!(
                    "container {wanted} is not valid for pod {name}"
                ))),
            };
        }
        let notes = pod.path(&["metadata", "annotations"]);
        let default = notes.map(|at| text(pod, at, "kubectl.kubernetes.io/default-container"));
        if let Some(default) = default.filter(|d| annotated && own.contains(d)) {
            return Ok(default);
        }
        match &own[..] {
            [one] => Ok(one.clone()),
            [] => Err(Status::bad_request(format!(
                "a container name must be specified for pod {name}"
            ))),
            all => {
                let mut message = format!(
                    "a container name must be specified for pod {name}, choose one of: [{}]",
                    all.join(" ")
                );
                if !init.is_empty() {
                    message += &format!(" or one of the init containers: [{}]", init.join(" "));
                }
                Err(Status::bad_request(message))
            }
        }
    }

    /// Returns the request's query string without the parameters in `without`.
    fn query_text(&self, without: &[&str]) -> String {
        let all = self.request.query.iter();
        let kept = all.filter(|(name, _)| !without.contains(name));
        let pairs: Vec<String> = kept
            .map(|(k, v)| format!("{}={}", encode(k), encode(v)))
            .collect();
        pairs.join("&")
    }

    async fn logs(&self, node: &str, uri: &str) -> Result<ApiResponse> {
        let headers = &self.request.headers;
        if !websocket::is_requested(headers) {
            return self.to_node(node, &Method::GET, uri, Bytes::new()).await;
        }
        let protocol = websocket::protocols(headers).find(|p| [BINARY, BASE64].contains(p));
        if protocol.is_none() && websocket::protocols(headers).next().is_some() {
            return Err(Status::bad_request(format!(
                "the WebSocket subprotocol for logs must be {BINARY} or {BASE64}"
            )));
        }
        let handshake = Handshake::new(headers, self.upgrade.clone(), protocol)?;
        let response = self.ask_node(node, &Method::GET, uri, HeaderMap::new(), Bytes::new());
        let pieces = exchange::chunks(response.await?.into_body())
            .filter(|piece| std::future::ready(!piece.is_empty()));
        let as_text = protocol == Some(BASE64);
        // An empty first message shows that the stream is open.
        let messages = stream::iter([Bytes::new()])
            .chain(pieces)
            .map(move |piece| match as_text {
                true => Message::text(STANDARD.encode(piece)),
                false => Message::Binary(piece),
            });
        Ok(handshake.send(&self.server.env, self.closing.clone(), messages))
    }

    async fn to_node(
        &self,
        name: &str,
        method: &Method,
        uri: &str,
        body: Bytes,
    ) -> Result<ApiResponse> {
        let mut headers = end_to_end_headers(&self.request.headers);
        headers.remove(header::COOKIE);
        Ok(self.relay(self.ask_node(name, method, uri, headers, body).await?))
    }

    /// Sends a request to a kubelet, and converts its errors to a Status.
    async fn ask_node(
        &self,
        name: &str,
        method: &Method,
        uri: &str,
        mut headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let stream = self.dial_node(&self.node_address(name)?).await?;
        headers.insert(header::HOST, HeaderValue::from_static("node"));
        let request = exchange::request(method, uri, headers, body)?;
        let response = self.exchange(stream, request).await;
        let response =
            response.map_err(|e| Status::internal(format!("error on the way to the node: {e}")))?;
        let code = response.status();
        if !code.is_client_error() && !code.is_server_error() {
            return Ok(response);
        }
        let mut pieces = std::pin::pin!(exchange::chunks(response.into_body()));
        let (message, _) = exchange::read_up_to(&mut pieces, MAX_ERROR_BYTES).await;
        Err(refused(code, &String::from_utf8_lossy(&message)))
    }

    pub(super) fn node_address(&self, name: &str) -> Result<NodeAddress> {
        let view = self.server.view();
        let node = view.get("", "nodes", "", name);
        let node = node.ok_or_else(|| Status::not_found("", "nodes", name))?;
        Ok(NodeAddress::of(&node.tree()))
    }

    pub(super) async fn dial_node(&self, node: &NodeAddress) -> Result<NodeStream> {
        let Some(dialer) = &self.server.dialer else {
            let why = "this server was given no way to reach nodes";
            return Err(Status::new(503, "ServiceUnavailable", why));
        };
        let stream = dialer.dial(node).await;
        stream.map_err(|e| Status::internal(format!("error dialing node {}: {e}", node.name)))
    }
}

/// Converts a kubelet's plain-text error to a Status.
fn refused(code: StatusCode, text: &str) -> Status {
    let reason = match code.as_u16() {
        400 => "BadRequest",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "NotFound",
        503 => "ServiceUnavailable",
        500 => "InternalError",
        _ => "",
    };
    Status::new(code.as_u16(), reason, text.trim_end())
}

pub(super) fn with_query(path: &str, query: &str) -> String {
    match query {
        "" => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for b in text.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' | b'/' | b':' => {
                out.push(char::from(b));
            }
            b => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_values_are_escaped() {
        assert_eq!(encode("a b&c=d"), "a%20b%26c%3Dd");
    }
}
