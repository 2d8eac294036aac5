//! Forwards logs, exec, attach and port-forward requests to the pod's kubelet.
//!
//! Sources: `LogLocation` in `pkg/registry/core/pod/strategy.go` and
//! `pkg/registry/core/pod/rest/subresources.go`.

use super::Connection;
use crate::{
    dial::{
        exchange::{self, end_to_end_headers, with_query},
        nodes::{NodeAddress, NodeStream},
        timeouts::{BODY_IDLE_TIMEOUT, NODE_RESPONSE_TIMEOUT, until_idle},
    },
    registry::text,
    request::{Query, integer},
    response::{
        ApiResponse, Body, Incoming,
        websocket::{self, Handshake, Message},
    },
    revocation::UntilRevoked,
    validation::Field,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use luthier_object::{
    status::{FieldError, Result, Status},
    tree::Tree,
};

/// A node's error message is cut off after this size.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// The WebSocket subprotocols for logs.
const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";

/// The flags of exec and attach, by their names in the API and at the kubelet.
const STREAM_FLAGS: [(&str, &str); 4] = [
    ("stdin", "input"),
    ("stdout", "output"),
    ("stderr", "error"),
    ("tty", "tty"),
];

/// Returns the PodExecOptions or the PodAttachOptions in a query.
pub(super) fn command_options(query: &Query, is_exec: bool) -> Tree {
    let mut options = Tree::object();
    let root = options.root();
    for (flag, _) in STREAM_FLAGS.iter().filter(|(flag, _)| query.is_on(flag)) {
        options.set(root, flag, true);
    }
    if let Some(container) = query.some("container") {
        options.set(root, "container", container);
    }
    for word in query.all("command").filter(|_| is_exec) {
        let command = options.array_at(root, "command");
        options.push(command, word);
    }
    options
}

/// Returns the PodPortForwardOptions in a query. `port`, the kubelet's name, is accepted too.
pub(super) fn port_options(query: &Query) -> Result<Tree> {
    let mut options = Tree::object();
    for port in query
        .all("ports")
        .chain(query.all("port"))
        .flat_map(|list| list.split(','))
    {
        let number = port.parse::<u16>().map_err(|_| {
            Status::bad_request(format!(
                "invalid port {port:?}: expected a number below 65536"
            ))
        })?;
        let ports = options.array_at(options.root(), "ports");
        options.push(ports, i64::from(number));
    }
    Ok(options)
}

impl Connection<'_> {
    pub(super) async fn log(&self) -> Result<ApiResponse> {
        self.check_log_options()?;
        let (namespace, name) = (self.namespace(), self.name());
        let pod = self.pod(name).await?;
        let container = self.container(
            &pod,
            self.request.query.get("container").unwrap_or_default(),
            false,
        )?;
        let Ok(node) = self.node_of(&pod) else {
            return Ok(ApiResponse::new(204, "", Body::full(""))); // nothing has run yet
        };
        let path = format!("/containerLogs/{namespace}/{name}/{container}");
        self.logs(&node, &with_query(&path, &self.query_text(&["container"])))
            .await
    }

    pub(super) async fn port_forward(&self, options: &Tree) -> Result<ApiResponse> {
        let (namespace, name) = (self.namespace(), self.name());
        let node = self.node_of(&self.pod(name).await?)?;
        let ports = Vec::from_iter(
            Field::root(options)
                .peek("ports")
                .each()
                .map(|port| port.json()),
        );
        let mut uri = format!("/portForward/{namespace}/{name}");
        if !ports.is_empty() {
            uri += &format!("?port={}", encode(&ports.join(",")));
        }
        self.to_node(&node, &uri).await
    }

    /// Handles exec and attach.
    pub(super) async fn command(&self, options: &Tree) -> Result<ApiResponse> {
        let (namespace, name, options) = (self.namespace(), self.name(), Field::root(options));
        let pod = self.pod(name).await?;
        let container = self.container(&pod, &options.get("container").text(), true)?;
        let mut query = Vec::new();
        for (_, flag) in STREAM_FLAGS
            .iter()
            .filter(|(flag, _)| options.get(flag).flag())
        {
            query.push(format!("{flag}=1"));
        }
        query.extend(
            options
                .get("command")
                .texts()
                .iter()
                .map(|word| format!("command={}", encode(word))),
        );
        let path = format!(
            "/{}/{namespace}/{name}/{container}",
            self.request.info.subresource
        );
        self.to_node(&self.node_of(&pod)?, &with_query(&path, &query.join("&")))
            .await
    }

    fn node_of(&self, pod: &Tree) -> Result<String> {
        match &*pod.text(pod.root(), &["spec", "nodeName"]) {
            "" => Err(Status::bad_request(format!(
                "pod {} does not have a host assigned",
                self.name()
            ))),
            node => Ok(node.to_owned()),
        }
    }

    fn check_log_options(&self) -> Result<()> {
        let mut errors = Vec::new();
        let number = |name: &str| {
            let value = self.request.query.some(name);
            value.map(integer).transpose()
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
    fn container(&self, pod: &Tree, wanted: &str, annotated: bool) -> Result<String> {
        let names = |field: &str| -> Vec<String> {
            let all = pod.path(&["spec", field]);
            let all = all.into_iter().flat_map(|all| pod.items(all));
            all.map(|c| text(pod, c, "name")).collect()
        };
        let (own, init) = (names("containers"), names("initContainers"));
        let name = self.name();
        if !wanted.is_empty() {
            let ephemeral = names("ephemeralContainers");
            let known = own
                .iter()
                .chain(&init)
                .chain(&ephemeral)
                .any(|c| c == wanted);
            return if known {
                Ok(wanted.to_owned())
            } else {
                Err(Status::bad_request(format!(
                    "container {wanted} is not valid for pod {name}"
                )))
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
            return self.to_node(node, uri).await;
        }
        let protocol = websocket::protocols(headers).find(|p| [BINARY, BASE64].contains(p));
        if protocol.is_none() && websocket::protocols(headers).next().is_some() {
            return Err(Status::bad_request(format!(
                "the WebSocket subprotocol for logs must be {BINARY} or {BASE64}"
            )));
        }
        let handshake = Handshake::new(headers, self.input.upgrade.clone(), protocol)?;
        let response = self.ask_node(node, uri, HeaderMap::new());
        let pieces = exchange::chunks(response.await?.into_body())
            .filter(|piece| std::future::ready(!piece.is_empty()));
        let as_text = protocol == Some(BASE64);
        let slot = self.input.slot.0.clone();
        // An empty first message shows that the stream is open.
        let messages = stream::iter([Bytes::new()])
            .chain(pieces)
            .map(move |piece| {
                let _slot = &slot;
                if as_text {
                    Message::text(STANDARD.encode(piece))
                } else {
                    Message::Binary(piece)
                }
            });
        Ok(handshake.send(&self.cx.env, self.input.closing.clone(), messages))
    }

    async fn to_node(&self, name: &str, uri: &str) -> Result<ApiResponse> {
        let mut headers = end_to_end_headers(&self.request.headers);
        headers.remove(header::COOKIE);
        Ok(self.relay(self.ask_node(name, uri, headers).await?))
    }

    /// Sends a request to a kubelet, and converts its errors to a Status.
    async fn ask_node(
        &self,
        name: &str,
        uri: &str,
        mut headers: HeaderMap,
    ) -> Result<Response<Incoming>> {
        let stream = self.dial_node(&self.node_address(name)?).await?;
        headers.insert(header::HOST, HeaderValue::from_static("node"));
        let request = exchange::request(&self.input.method, uri, headers, self.input.body.clone())?;

        let env = &self.cx.env;
        let response = exchange::send(env, stream, request, NODE_RESPONSE_TIMEOUT).await;
        let response = response
            .map_err(|e| Status::internal(format!("error on the way to node {name}: {e}")))?;
        let code = response.status();
        if !code.is_client_error() && !code.is_server_error() {
            if self.request.query.is_on("follow") {
                return Ok(response);
            }
            let notice = format!("\nerror: node {name} sent nothing for {BODY_IDLE_TIMEOUT:?}\n");
            return Ok(response.map(|body| until_idle(env, body, notice.into())));
        }

        let pieces = exchange::chunks(response.into_body());
        let mut pieces = std::pin::pin!(pieces.take_until(env.sleep(NODE_RESPONSE_TIMEOUT)));
        let (message, _) = exchange::read_up_to(&mut pieces, MAX_ERROR_BYTES).await;
        Err(refused(code, &String::from_utf8_lossy(&message)))
    }

    pub(super) fn node_address(&self, name: &str) -> Result<NodeAddress> {
        let view = self.cx.view();
        let node = view.get("", "nodes", "", name);
        let node = node.ok_or_else(|| Status::not_found("", "nodes", name))?;
        Ok(NodeAddress::in_view(&view, &node.tree()))
    }

    pub(super) async fn dial_node(&self, node: &NodeAddress) -> Result<NodeStream> {
        let Some(dialer) = &self.dialer.settings.nodes else {
            let why = "this server was given no way to reach nodes";
            return Err(Status::new(503, "ServiceUnavailable", why));
        };
        let storage = self.cx.storage.clone();
        let start = storage.view();
        let name = node.name.clone();

        let stream = dialer.dial(node).await;
        let stream =
            stream.map_err(|e| Status::internal(format!("error dialing node {name}: {e}")))?;
        Ok(Box::new(UntilRevoked::new(stream, name, storage, start)))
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

fn encode(text: &str) -> String {
    exchange::escape(text, b"/:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_values_are_escaped() {
        assert_eq!(encode("a b&c=d"), "a%20b%26c%3Dd");
    }
}
