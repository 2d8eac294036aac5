//! A fleet of one server and one agent, and an HTTP client.

use crate::{
    ApiError, Call,
    api::{self, PlainHttp},
    objects::Kind,
    route::Route,
    site::Site,
};
use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use luthier_env::{Env, Task, lock};
use luthier_orchestrator::fleet::{
    Agent, Capability, Client, Driver, DriverError, Grant, Machine, Policy, Role, Server, Spec,
    State, Stream, Work, kit,
};
use luthier_sched::{PodInfo, Resources};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

/// A game on this map has a kept place.
pub(super) const SAVED_MAP: &str = "saved";

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(super) struct Game {
    pub(super) map: String,
}

impl Spec for Game {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(1, 0))
    }

    fn policy(&self) -> Policy {
        if self.map == SAVED_MAP {
            return Policy::new().with_kept_place();
        }
        Policy::new()
    }
}

/// A driver whose log is the run's map. Its other streams echo, and `"break"` then fails.
#[derive(Default)]
struct Engine(Mutex<BTreeMap<String, Game>>);

#[async_trait]
impl Driver<Game> for Engine {
    async fn start(&self, id: &str, game: &Game) -> Result<(), DriverError> {
        lock(&self.0).insert(id.to_owned(), game.clone());
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.0).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        let runs = lock(&self.0);
        Ok(runs
            .keys()
            .map(|id| (id.clone(), State::Running(vec![])))
            .collect())
    }

    fn changes(&self) -> futures::stream::BoxStream<'static, ()> {
        let env = Env::real();
        Box::pin(futures::stream::unfold(env, |env| async {
            env.sleep(Duration::from_millis(20)).await;
            Some(((), env))
        }))
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        if request.get("logs").is_some() {
            let map = lock(&self.0).get(id).ok_or("no such run")?.map.clone();
            return Ok(Stream::new(tokio::io::join(
                std::io::Cursor::new(map),
                tokio::io::sink(),
            )));
        }
        let (near, far) = Stream::pair();
        let echo = async move {
            let (mut input, mut output) = tokio::io::split(far);
            tokio::io::copy(&mut input, &mut output).await?;
            if request != "break" {
                output.shutdown().await?;
            }
            std::io::Result::Ok(())
        };
        Env::real().spawn("echo", echo).detach();
        Ok(near)
    }
}

pub(super) fn site() -> Arc<Site<Game>> {
    let count = async |call: Call<Game>, (): ()| {
        assert_ne!(call.parameter("map"), "panic", "planted");
        let works = call.client().list().await?;
        Ok::<_, ApiError>(
            works
                .iter()
                .filter(|it| it.spec.map == call.parameter("map"))
                .count(),
        )
    };
    let mut site = Site::new("arena");
    site.kinds.push(Kind::new::<Game>("leagues"));
    site.routes
        .push(Route::of_user("GET /v1/maps/{map}", count));
    Arc::new(site)
}

pub(super) struct Fleet {
    pub(super) env: Env,
    pub(super) server: Server,
    pub(super) client: Client<Game>,
    /// The first client token.
    pub(super) token: String,
    agent: Task<()>,
    _directory: tempfile::TempDir,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: http::HeaderMap,
    body: Incoming,
    unread: Vec<u8>,
}

impl Fleet {
    pub(super) async fn start() -> Self {
        Self::start_with(PlainHttp::FromLoopback).await
    }

    pub(super) async fn start_with(plain: PlainHttp) -> Self {
        let env = Env::real();
        let directory = tempfile::tempdir().unwrap();
        let machine = Machine::real(&env, directory.path());
        let builder = Server::builder::<Game>(&machine, "127.0.0.1:0");
        let builder = kit::with_guests(builder, api::guests(site(), plain).unwrap());
        let server = builder.start().await.unwrap();

        let agent = Agent::new(&machine, "a", Resources::new(100, 0), Engine::default());
        let address = server.address();
        let token = server.token(Role::Agent);
        let agent = env.spawn("agent", async move {
            let Err(error) = agent.run(&address, &token).await;
            panic!("{error:?}");
        });
        let token = server.token(Role::Client);
        Self {
            client: Client::new(&machine, &server.address(), &token).unwrap(),
            token,
            env,
            server,
            agent,
            _directory: directory,
        }
    }

    pub(super) async fn run(&self, name: &str, map: &str) -> Work<Game> {
        let game = Game { map: map.into() };
        self.client.create(name, &game).await.unwrap();
        let running = self
            .client
            .until(name, |it| matches!(it.state, State::Running(_)));
        running.await.unwrap()
    }

    pub(super) async fn issue(&self, grant: Grant) -> String {
        let issued = self
            .server
            .issue_token_with(&grant, Duration::from_secs(600));
        issued.await.unwrap()
    }

    pub(super) async fn tenant(&self, scope: &str) -> String {
        let grant = Grant::read_only().with_scope(scope);
        self.issue(
            grant
                .with_capability(Capability::Write)
                .with_capability(Capability::Stream),
        )
        .await
    }

    pub(super) async fn socket(&self) -> TcpStream {
        TcpStream::connect(self.server.address()).await.unwrap()
    }

    pub(super) async fn connect(&self) -> Connection {
        let (sender, connection) = http1::handshake(TokioIo::new(self.socket().await))
            .await
            .unwrap();
        self.env.spawn("connection", connection).detach();
        Connection(sender)
    }

    /// Sends a request with the first client token. `line` is the method and the path.
    pub(super) async fn call(&self, line: &str, body: Value) -> Response {
        self.connect()
            .await
            .call(&self.token, line, &[], body)
            .await
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.agent.abort();
    }
}

pub(super) struct Connection(http1::SendRequest<Full<Bytes>>);

impl Connection {
    pub(super) async fn call(
        &mut self,
        token: &str,
        line: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = http::Request::builder().method(method).uri(path);
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };

        self.0.ready().await.unwrap();
        let response = self.0.send_request(request.body(body.into()).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
            unread: vec![],
        }
    }
}

impl Response {
    pub(super) async fn text(self) -> String {
        String::from_utf8(self.body.collect().await.unwrap().to_bytes().into()).unwrap()
    }

    pub(super) async fn json(self, status: u16) -> Value {
        let own = self.status;
        let text = self.text().await;
        assert_eq!(own, status, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    /// Returns the next event of a watch.
    pub(super) async fn event(&mut self) -> Value {
        loop {
            if let Some(end) = self.unread.iter().position(|it| *it == b'\n') {
                return serde_json::from_slice(&Vec::from_iter(self.unread.drain(..=end))).unwrap();
            }
            let frame = self.body.frame().await.unwrap().unwrap();
            self.unread.extend(frame.into_data().unwrap());
        }
    }
}
