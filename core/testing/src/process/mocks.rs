//! Services that take the place of hosts, and the passage of their calls through the faults.
//!
//! To the rules, the request log and a search, a call is a request for the subresource
//! `hosts/proxy` of a group that no API serves. So it needs no second kind of rule.

use super::{Instance, entry::API_HOST};
use crate::{
    Faults, Selection, TestCluster,
    faults::{BoxError, Origin},
    relay::{Answer, erase_body},
    transport::STOPPED,
};
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response, uri::Authority};
use kube::{Client, client::Body};
use luthier_env::lock;
use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{Arc, Mutex},
};
use tower::{Service, ServiceExt};

const GROUP: &str = "mocks.luthier.test";

/// A service in place of a host.
pub(crate) type Mock = Arc<dyn Fn(Request<Body>) -> BoxFuture<'static, Answer> + Send + Sync>;

impl TestCluster {
    /// Serves the connections that programs of [`process_main`](Self::process_main) make to `host`,
    /// in place of an earlier mock. `host` is a name or address as in their URLs, with a port.
    ///
    /// `service` can be an axum router or a tonic server. It runs in the test, so its state
    /// outlives a crash. It speaks HTTP/1 and HTTP/2 without TLS, and is called once a request's
    /// body is complete. If it returns an error, the connection or stream is reset.
    /// [`Faults::on_host`] makes its calls fail, and [`requests`](Self::requests) lists them as
    /// `hosts/proxy`.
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
        let Some(key) = parse_host(host).filter(|key| key != API_HOST) else {
            panic!("cannot mock the host {host:?}: expected name:port, other than {API_HOST}");
        };
        // The mutex spares the service a `Sync` bound.
        let service = Mutex::new(service);
        let mock: Mock = Arc::new(move |request| {
            let answer = lock(&service).clone().oneshot(request);
            answer.map(erase::<B, S::Error>).boxed()
        });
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
        self.on("*", &format!("hosts.{GROUP}/proxy")).named(name)
    }
}

/// Passes a call of `instance` through the faults to the mock of `host`.
pub(super) async fn call(instance: Arc<Instance>, host: String, request: Request<Bytes>) -> Answer {
    let supervisor = instance.supervisor.clone();
    let summary = format!("{} {host}{}", request.method(), request.uri().path());
    (supervisor.shared).transcribe(&supervisor.name, &summary, request.body());
    let mock = supervisor.shared.state().mocks.get(&host).cloned();
    let mock = mock.ok_or(STOPPED)?;
    // `explore` identifies a call to a mock host by its URL and body.
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let hash = hasher.hash_one((request.uri(), request.body()));
    let stand_in = Request::builder()
        .method(request.method())
        .uri(format!("/apis/{GROUP}/v1/hosts/{host}/proxy/{hash}"))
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

fn erase<B, E: Into<BoxError>>(answer: Result<Response<B>, E>) -> Answer
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    Ok(answer.map_err(Into::<BoxError>::into)?.map(erase_body))
}
