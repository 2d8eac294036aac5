//! Services that take the place of hosts, and the passage of their calls through the faults.
//!
//! To the rules, the request log and a search, a call is a request for the subresource
//! `hosts/proxy` of a group that no API serves. So it needs no second kind of rule.

use super::{Connection, Instance, pod::KUBECONFIG_HOSTS};
use crate::{
    Faults, Selection, TestCluster,
    faults::{BoxError, Origin},
    relay::{Answer, erase_body},
    requests::{MOCK_GROUP, MockCall},
    transport::STOPPED,
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Method, Request, Response, uri::Authority};
use kube::{Client, client::Body};
use luthier_env::{Cancel, lock};
use luthier_sim::interposition::Socket;
use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    sync::{Arc, Mutex},
};
use tower::{Service, ServiceExt};

type HttpHandler = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Answer> + Send + Sync>;
type TcpHandler = Arc<dyn Fn(Connection) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// A server in place of a host.
#[derive(Clone)]
pub(crate) enum Mock {
    Http(HttpHandler),
    Tcp(TcpHandler),
}

impl TestCluster {
    /// Serves the connections that programs of [`process_main`](Self::process_main) make to `host`,
    /// in place of an earlier mock. `host` is a name or address as in their URLs, with a port.
    ///
    /// `service` can be an axum router or a tonic server. It runs in the test, so its state
    /// outlives a crash. It speaks HTTP/1 and HTTP/2, over TLS if the program begins a handshake,
    /// with a certificate of the [run's authority](Self::authority_pem). It is called once a
    /// request's body is complete. If it returns an error, the connection or stream is reset.
    /// [`Faults::on_host`] makes its calls fail, and [`requests`](Self::requests) lists them with
    /// the resource `hosts/proxy`. Reports show their method and path.
    ///
    /// # Panics
    /// Panics unless `host` has the form `name:port`, or if it is the API's.
    #[track_caller]
    pub fn mock_host<S, B>(&self, host: &str, service: S)
    where
        S: Service<Request<Body>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
            + Clone
            + Send
            + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        // The mutex spares the service a `Sync` bound.
        let service = Mutex::new(service);
        let handler: HttpHandler = Arc::new(move |request| {
            let answer = lock(&service).clone().oneshot(request);
            answer.map(erase::<B, S::Error>).boxed()
        });
        self.add_mock(host, Mock::Http(handler));
    }

    /// Serves `host` as [`mock_host`](Self::mock_host) does, for a protocol other than HTTP.
    /// `handler` is called for each connection, and may write first. Its error goes to the log.
    ///
    /// To [`Faults::on_host`] a connection is one call. `fail` closes it before the handler has it,
    /// and `lose_response` closes it at the handler's first write after a read.
    ///
    /// # Panics
    /// As for `mock_host`.
    #[track_caller]
    pub fn mock_tcp<F>(&self, host: &str, handler: impl Fn(Connection) -> F + Send + Sync + 'static)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let handler: TcpHandler = Arc::new(move |connection| handler(connection).boxed());
        self.add_mock(host, Mock::Tcp(handler));
    }

    /// Serves `host` as [`mock_tcp`](Self::mock_tcp) does, for a protocol that begins with a
    /// [TLS handshake](Connection::accept_tls).
    ///
    /// # Panics
    /// As for `mock_host`.
    #[track_caller]
    pub fn mock_tls<F>(&self, host: &str, handler: impl Fn(Connection) -> F + Send + Sync + 'static)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.mock_tcp(host, move |connection| {
            let handler = handler.clone();
            async move { handler(connection.accept_tls().await?).await }
        });
    }

    #[track_caller]
    fn add_mock(&self, host: &str, mock: Mock) {
        let Some(key) = parse_host(host).filter(|key| !KUBECONFIG_HOSTS.contains(&&**key)) else {
            let api = KUBECONFIG_HOSTS.join(" and ");
            panic!("cannot mock the host {host:?}: expected name:port, other than {api}");
        };
        self.shared().state().mocks.insert(key, mock);
    }
}

impl Faults {
    /// Selects the calls that processes make to a [mock](TestCluster::mock_host), such as
    /// `"cloud.test:80"`, for [`fail`](Selection::fail), [`delay`](Selection::delay) and
    /// [`lose_response`](Selection::lose_response). The resource `"*"` of [`on`](Self::on) includes
    /// them too.
    ///
    /// # Panics
    /// Panics unless `host` has the form `name:port`.
    #[track_caller]
    pub fn on_host(&self, host: &str) -> Selection {
        let Some(name) = parse_host(host) else {
            panic!("cannot inject a fault on_host({host:?}): expected name:port");
        };
        self.on("*", &format!("hosts.{MOCK_GROUP}/proxy"))
            .named(name)
    }
}

/// Passes a call of `instance` through the faults to the mock of `host`.
pub(super) async fn call(instance: Arc<Instance>, host: String, request: Request<Bytes>) -> Answer {
    let supervisor = instance.supervisor.clone();
    let summary = format!("{} {host}{}", request.method(), request.uri().path());
    (supervisor.shared).transcribe(&supervisor.name, &summary, request.body());
    let mock = supervisor.shared.state().mocks.get(&host).cloned();
    let Some(Mock::Http(mock)) = mock else {
        return Err(format!("the mock of {host} is gone").into());
    };
    pass_faults(instance, &host, MockCall(summary), request, mock).await
}

/// Passes a connection of `instance` through the faults to `handler`.
pub(super) async fn converse(
    instance: Arc<Instance>,
    host: String,
    handler: TcpHandler,
    socket: Socket,
) {
    let supervisor = instance.supervisor.clone();
    let shared = &supervisor.shared;
    let summary = format!("connect to {host}");
    shared.transcribe(&supervisor.name, &summary, &[]);

    let reached = Cancel::new();
    let mark = reached.clone();
    let accept: HttpHandler = Arc::new(move |_| {
        mark.cancel();
        async { Ok(Response::default()) }.boxed()
    });
    // The conversation may change the host's state.
    let mut request = Request::default();
    *request.method_mut() = Method::POST;
    let is_lost = pass_faults(instance.clone(), &host, MockCall(summary), request, accept)
        .await
        .is_err();
    if !reached.is_cancelled() {
        return;
    }

    // A task of the cluster, since a server finishes its work when its client dies.
    let conversation = handler(Connection::new(socket, &instance).of_mock(host.clone(), is_lost));
    let work = async move {
        if let Err(error) = conversation.await {
            instance.note(&format!("the mock of {host} ended a connection: {error}"));
        }
    };
    shared.env.spawn("mock", work).detach();
}

async fn pass_faults(
    instance: Arc<Instance>,
    host: &str,
    call: MockCall,
    request: Request<Bytes>,
    mock: HttpHandler,
) -> Answer {
    let supervisor = instance.supervisor.clone();
    // `explore` identifies a call to a mock host by its URL and body.
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let hash = hasher.hash_one((request.uri(), request.body()));
    let stand_in = Request::builder()
        .method(request.method())
        .uri(format!("/apis/{MOCK_GROUP}/v1/hosts/{host}/proxy/{hash}"))
        .extension(call)
        .extension(Origin {
            instance,
            jitter: None,
        })
        .body(Body::empty())?;

    // The faults see only the status, since they would drop the trailers that gRPC needs.
    let answered = Arc::new(Mutex::new(None));
    let slot = answered.clone();
    let service = tower::service_fn(move |_: Request<Body>| {
        let slot = slot.clone();
        mock(request.clone().map(Body::from)).map(move |answer| {
            let response = answer?;
            let mut status = Response::new(Body::empty());
            *status.status_mut() = response.status();
            *lock(&slot) = Some(response);
            Ok::<_, BoxError>(status)
        })
    });
    let client = {
        let cluster = supervisor.cluster.upgrade().ok_or(STOPPED)?;
        (cluster.faults()).wrap(&supervisor.name, Client::new(service, ""))
    };
    let judged = client.send(stand_in).await?;
    let response = lock(&answered).take();
    Ok(response.unwrap_or_else(|| judged.map(erase_body)))
}

/// Returns `name:port` as DNS compares it: in lower case, and without a final dot.
pub(super) fn parse_host(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok().filter(|_| !host.contains('@'))?;
    let name = authority.host().trim_end_matches('.').to_ascii_lowercase();
    let port = authority.port_u16().filter(|_| !name.is_empty())?;
    Some(format!("{name}:{port}"))
}

/// Returns the name and the port of `name:port`.
pub(super) fn split_host(host: &str) -> (&str, u16) {
    let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
    (name, port.parse().unwrap_or_default())
}

fn erase<B, E: Into<BoxError>>(answer: Result<Response<B>, E>) -> Answer
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    Ok(answer.map_err(Into::<BoxError>::into)?.map(erase_body))
}
