//! One HTTP/1.1 connection, and the authentication of its requests.

use super::{
    Api, PlainHttp, impatient::Impatient, input, public::Public, router::Lookup, websocket::Pending,
};
use crate::{
    api_error::ApiError,
    page,
    reply::{self, Reply},
    route::{Call, Request, Route},
};
use futures::FutureExt;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{self, ALLOW, AUTHORIZATION, CONNECTION},
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use luthier_env::{error_chain, lock};
use luthier_orchestrator::fleet::{
    Client, ErrorKind, Spec, Stream,
    kit::{Entrance, Guest, Visitor},
};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::IpAddr,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{io::AsyncWriteExt, sync::Notify};

/// The time for which a connection may be idle, or its peer may not read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_HEAD_BYTES: usize = 64 << 10;
/// The port closes a connection without a token after 5 s, and a refusal must precede that.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which the holder of a token that has ended can still learn that.
const FAREWELL_TIME: Duration = Duration::from_secs(5);
const LINGER_TIME: Duration = Duration::from_secs(1);
/// Bodies have texts that other users wrote, which a browser must neither run nor keep.
const GUARDS: [(HeaderName, &str); 3] = [
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
         img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
];

struct Connection<W> {
    api: Arc<Api<W>>,
    entrance: Entrance,
    is_encrypted: bool,
    /// The holder of the last token, whose seat the connection takes while it is idle.
    caller: Mutex<Option<Arc<Caller<W>>>>,
    caller_changed: Notify,
    /// The stream that the connection carries after its last response.
    upgrade: Mutex<Option<Pending>>,
}

struct Caller<W> {
    token: String,
    visitor: Visitor,
    client: Client<W>,
}

pub(super) async fn serve<W: Spec>(api: Arc<Api<W>>, guest: Guest) -> io::Result<()> {
    let connection = Arc::new(Connection {
        api,
        entrance: guest.entrance,
        is_encrypted: guest.is_encrypted,
        caller: Mutex::default(),
        caller_changed: Notify::new(),
        upgrade: Mutex::default(),
    });

    luthier_env::select! {
        result = converse(&connection, guest.socket) => result,
        () = connection.outlives_its_token() => Err(io::Error::other("the token has ended")),
    }
}

async fn converse<W: Spec>(connection: &Arc<Connection<W>>, socket: Stream) -> io::Result<()> {
    let env = connection.entrance.env();
    let own = connection.clone();
    let service = service_fn(move |request| {
        let own = own.clone();
        async move { Ok::<_, Infallible>(own.respond(request).await) }.boxed()
    });
    let socket = TokioIo::new(Impatient::new(env, socket, IDLE_TIMEOUT));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(socket, service)
        .without_shutdown();
    let parts = served.await.map_err(io::Error::other)?;
    let mut socket = parts.io.into_inner().into_inner();

    let upgrade = lock(&connection.upgrade).take();
    if let Some(pending) = upgrade {
        return pending.bridge(env, socket, parts.read_buf.into()).await;
    }
    // Closing a socket with unread input could discard the refusal of that input.
    let linger = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = env.timeout(LINGER_TIME, linger).await;
    Ok(())
}

impl<W: Spec> Connection<W> {
    /// Returns once the last token has ended, and no other has followed.
    async fn outlives_its_token(&self) {
        loop {
            let caller = lock(&self.caller).clone();
            let ended = async {
                match &caller {
                    Some(caller) => caller.visitor.ended().await,
                    None => std::future::pending().await,
                }
                self.entrance.env().sleep(FAREWELL_TIME).await;
            };
            luthier_env::select! {
                () = self.caller_changed.notified() => {}
                () = ended => return,
            }
        }
    }

    async fn respond(&self, request: http::Request<Incoming>) -> Reply {
        let routed = AssertUnwindSafe(self.route(request)).catch_unwind().await;
        let panicked = |_| {
            Err(ApiError::new(
                500,
                "the route has panicked; see the server's log",
            ))
        };
        let mut reply = routed
            .unwrap_or_else(panicked)
            .unwrap_or_else(reply::refusal);

        *lock(&self.upgrade) = Pending::take_from(&mut reply);
        let headers = reply.headers_mut();
        for (name, value) in GUARDS {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if lock(&self.caller).is_none() {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        reply
    }

    async fn route(&self, request: http::Request<Incoming>) -> Result<Reply, ApiError> {
        self.check_encryption()?;
        let method = match request.method() {
            // A stream may change its run.
            &Method::HEAD if !request.headers().contains_key(header::UPGRADE) => "GET",
            other => other.as_str(),
        };
        let path = request.uri().path();
        let methods = if let Some(public) = Public::at(path) {
            if method == "GET" {
                return Ok(self.serve_public(public).await);
            }
            vec!["GET"]
        } else {
            match self.api.router.find(method, path) {
                Lookup::Found(route, parameters) => {
                    return self.call(route, parameters, request).await;
                }
                Lookup::OtherMethods(methods) => methods,
                Lookup::Unknown => {
                    return Err(ApiError::new(
                        404,
                        "there is no such path; see /openapi.json",
                    ));
                }
            }
        };

        let allowed = methods.join(", ");
        let why = format!("this path has only the methods {allowed}");
        let mut reply = reply::refusal(ApiError::new(405, why));
        let allowed = HeaderValue::try_from(allowed).expect("methods should be a header");
        reply.headers_mut().insert(ALLOW, allowed);
        Ok(reply)
    }

    fn check_encryption(&self) -> Result<(), ApiError> {
        let is_local = || {
            let source = self.entrance.source().parse::<IpAddr>();
            source.is_ok_and(|ip| ip.to_canonical().is_loopback())
        };
        if self.is_encrypted || (self.api.plain == PlainHttp::FromLoopback && is_local()) {
            return Ok(());
        }
        Err(ApiError::new(400, "this port needs TLS; use https://"))
    }

    async fn serve_public(&self, public: Public) -> Reply {
        match public {
            Public::Document => {
                reply::whole(StatusCode::OK, reply::JSON, self.api.document.clone())
            }
            Public::Readiness => self.readiness().await,
            Public::Asset(path) => {
                let (media_type, content) = page::asset(&self.api.site, path);
                reply::whole(StatusCode::OK, media_type, content)
            }
        }
    }

    async fn readiness(&self) -> Reply {
        let env = self.entrance.env();
        let has_quorum = env
            .timeout(ADMISSION_TIMEOUT, self.entrance.is_ready())
            .await;
        let failure = match env.health().respond("/readyz", "", false) {
            _ if !has_quorum.unwrap_or(false) => "the server reaches no majority\n".to_owned(),
            Some((status, checks)) if status != 200 => checks,
            _ => return reply::whole(StatusCode::OK, reply::TEXT, "ok\n"),
        };
        reply::whole(StatusCode::SERVICE_UNAVAILABLE, reply::TEXT, failure)
    }

    async fn call(
        &self,
        route: &Route<W>,
        parameters: BTreeMap<String, String>,
        request: http::Request<Incoming>,
    ) -> Result<Reply, ApiError> {
        let (head, body) = request.into_parts();
        let caller = self.authenticate(bearer(&head.headers)?).await?;

        let query = input::query(route, head.uri.query())?;
        let seen = input::precondition(route, &head.headers)?;
        let (body, _reservation) = input::body(self.entrance.env(), &caller.visitor, body).await?;
        let request = Request {
            call: Call {
                client: caller.client.clone(),
                parameters,
            },
            query,
            headers: head.headers,
            seen,
            body,
        };
        if route.input.is_none() && !request.body.is_null() {
            return Err(ApiError::new(400, "this route takes no body"));
        }

        let result = (route.handler)(request).await;
        if result
            .as_ref()
            .is_err_and(|it| it.status == StatusCode::FORBIDDEN)
        {
            // A token that has ended since the connection's first request gets 401 instead.
            lock(&self.caller).take();
            self.authenticate(&caller.token).await?;
        }
        result
    }

    async fn authenticate(&self, token: &str) -> Result<Arc<Caller<W>>, ApiError> {
        // A proxy sends the requests of many callers over one connection.
        let known = lock(&self.caller).take();
        let caller = match known.filter(|it| is_same_secret(&it.token, token)) {
            Some(known) => known,
            None => {
                let visitor = self.admit(token).await?;
                self.caller_changed.notify_one();
                Arc::new(Caller {
                    token: token.to_owned(),
                    client: visitor.client(),
                    visitor,
                })
            }
        };
        *lock(&self.caller) = Some(caller.clone());
        Ok(caller)
    }

    async fn admit(&self, token: &str) -> Result<Visitor, ApiError> {
        let admitted = (self.entrance.env()).timeout(ADMISSION_TIMEOUT, self.entrance.admit(token));
        match admitted.await {
            Ok(Ok(visitor)) => Ok(visitor),
            Ok(Err(error)) if *error.kind() == ErrorKind::Denied => {
                Err(ApiError::new(401, error_chain(&error)))
            }
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(ApiError::new(503, "the server reaches no majority")),
        }
    }
}

fn bearer(headers: &HeaderMap) -> Result<&str, ApiError> {
    let value = headers.get(AUTHORIZATION).and_then(|it| it.to_str().ok());
    match value.and_then(|it| it.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim()),
        _ => Err(ApiError::new(
            401,
            "expected the header Authorization: Bearer TOKEN",
        )),
    }
}

/// Compares in a time that does not depend on the position of a difference.
fn is_same_secret(a: &str, b: &str) -> bool {
    let differences = a
        .bytes()
        .zip(b.bytes())
        .fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && differences == 0
}
