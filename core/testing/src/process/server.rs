//! The far end of each connection that a program opens: a mock, the API, or another program.

use super::{
    Connection, Instance, Mock, Pod,
    mocks::{self, parse_host, split_host},
    pod::{HandedPaths, is_api},
    tls,
};
use crate::{
    faults::{BoxError, Gap},
    relay::{self, Answer, AnyBody, erase_body},
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use luthier_apiserver::nodes::NodeStream;
use luthier_sim::interposition::Socket;
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::io::{AsyncBufReadExt, BufReader};

/// The first byte of a TLS handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
/// RFC 9110, section 5.6.7.
const HTTP_DATE: &str = "%a, %d %b %Y %H:%M:%S GMT";
const MOCK_PROTOCOLS: &[&str] = &["h2", "http/1.1"];
/// Each request has a connection to itself, so that a fault breaks no other.
const API_PROTOCOLS: &[&str] = &["http/1.1"];

/// The network of one instance.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) instance: Arc<Instance>,
    pub(super) api: Client,
    pub(super) handed_paths: Option<HandedPaths>,
}

/// The destination of a connection that carries HTTP.
#[derive(Clone)]
struct Peer {
    server: Server,
    host: String,
    is_api: bool,
}

impl Server {
    /// Serves a new connection of `pod` to `host`. Returns false to refuse it.
    pub(super) fn accept(&self, pod: &Pod, host: &str, socket: Socket) -> bool {
        let instance = &self.instance;
        let shared = &instance.supervisor.shared;
        let host = parse_host(host).unwrap_or_else(|| host.to_owned());
        // Code without hooks connects to the address, whichever of the two it was given.
        let by_name = host
            .strip_prefix("127.0.0.1:")
            .map(|port| format!("localhost:{port}"));
        let has_mock = |host: &String| shared.state().mocks.contains_key(host);
        let host = by_name
            .filter(|name| has_mock(name) && !has_mock(&host))
            .unwrap_or(host);
        let (name, port) = split_host(&host);
        let peer = |is_api| Peer {
            server: self.clone(),
            host: host.clone(),
            is_api,
        };

        let mock = shared.state().mocks.get(&host).cloned();
        let work = match mock {
            Some(Mock::Http(_)) => peer(false).serve(socket).boxed(),
            Some(Mock::Tcp(handler)) => {
                mocks::converse(instance.clone(), host, handler, socket).boxed()
            }
            None if is_api(name, port) => peer(true).serve(socket).boxed(),
            None => match pod.dial(shared, name, port) {
                Some(Ok(far)) => relay::join(Connection::new(socket, instance), far).boxed(),
                Some(Err(error)) => {
                    instance.note(&format!("cannot connect to {host}: {error}"));
                    return false;
                }
                None => {
                    let text = format!("refused a connection to {host}, which has no `mock_host`");
                    instance.record_refusal(text, Gap::RefusedHost(host));
                    return false;
                }
            },
        };
        instance.env.spawn("server", work).detach();
        true
    }
}

impl Peer {
    async fn serve(self, socket: Socket) {
        let mut socket = BufReader::new(socket);
        let is_tls = matches!(socket.fill_buf().await, Ok([TLS_HANDSHAKE, ..]));
        let mut stream: NodeStream = Box::new(socket);
        if is_tls {
            let protocols = if self.is_api {
                API_PROTOCOLS
            } else {
                MOCK_PROTOCOLS
            };
            match tls::accept(&self.server.instance, &self.host, protocols, stream).await {
                Ok(inner) => stream = inner,
                Err(_) => return,
            }
        }
        relay::serve(stream, move |request| self.clone().answer(request)).await;
    }

    fn answer(self, request: Request<Incoming>) -> BoxFuture<'static, Answer> {
        let Server {
            instance,
            api,
            handed_paths,
        } = self.server;
        let (parts, body) = request.into_parts();
        let body = erase_body(body).collect();
        Box::pin(async move {
            let mut request = Request::from_parts(parts, body.await?.to_bytes());
            let env = instance.env.clone();
            let mut response = if self.is_api {
                // The connection has the identity.
                request.headers_mut().remove(header::AUTHORIZATION);
                relay::forward(&env, &api, request).await?
            } else {
                // On a task of its own, so that a caller who stops waiting undoes nothing.
                env.spawn("mock", mocks::call(instance, self.host, request))
                    .await??
            };
            // hyper would add the machine's date, unless the binary has `interpose!()`.
            let now = Timestamp::from_nanosecond(env.wall().0.into())?;
            let date = now.strftime(HTTP_DATE).to_string().try_into()?;
            response.headers_mut().entry(header::DATE).or_insert(date);

            Ok(match handed_paths {
                Some(paths) => response.map(|body| erase_body(Inspected { body, paths })),
                None => response,
            })
        })
    }
}

/// A body whose paths under `/tmp` are linked before the program reads them. Unlike the result of
/// `map_frame`, it keeps its length.
struct Inspected {
    body: AnyBody,
    paths: HandedPaths,
}

impl Body for Inspected {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            self.paths.link_those_in(data);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
