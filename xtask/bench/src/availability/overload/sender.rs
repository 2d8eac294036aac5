//! Sends loads over HTTP/2 or WebSockets, and counts their outcomes.

use super::socket;
use crate::{
    Outcome,
    availability::{
        STEP_TIMEOUT,
        client::{Client, field},
        ensure,
    },
};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::{self, BoxStream},
};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    client::conn::http2,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// The `Retry-After` of a 429, and the pause before a new connection.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which a response is left unread.
const UNREAD_TIME: Duration = Duration::from_secs(20);
/// More output than any error has. A stream reports those after its status.
const MIN_STREAM_BYTES: u64 = 16 << 10;

pub(super) const FORM: &str = "application/x-www-form-urlencoded";
pub(super) const LIVE: &str = "application/x-ndjson";

type Link = http2::SendRequest<StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>>;

/// One request.
#[derive(Clone)]
pub(super) struct Input {
    pub(super) method: &'static str,
    pub(super) path: String,
    /// The `Accept` of a `GET` or a live page, and else the `Content-Type`.
    pub(super) media: &'static str,
    pub(super) body: Bytes,
}

/// The way in which inputs are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Inputs that an idle server must accept.
    Accepted,
    /// The same, with a pause after each.
    Paced(Duration),
    /// Inputs that may be rejected.
    Any,
    /// The body never ends.
    Stalled,
    /// The response is not read.
    Unread,
    /// The response is large or has no end, and is read.
    Followed,
    /// A shell of the console, which gets the largest input again and again.
    Typed,
    /// A WebSocket, on which the body is repeated without end.
    Socket { is_read: bool },
}

/// Inputs that are sent in turn on one connection.
pub(super) struct Load {
    pub(super) name: &'static str,
    mode: Mode,
    concurrency: usize,
    inputs: Vec<Input>,
    has_token: bool,
    sent: AtomicUsize,
    /// The number of responses by status, and under 0 that of broken requests.
    outcomes: Mutex<BTreeMap<u16, usize>>,
}

impl Load {
    pub(super) fn new(
        name: &'static str,
        mode: Mode,
        concurrency: usize,
        inputs: Vec<Input>,
    ) -> Self {
        Self {
            name,
            mode,
            concurrency,
            inputs,
            has_token: true,
            sent: AtomicUsize::new(0),
            outcomes: Mutex::default(),
        }
    }

    pub(super) fn anonymous(self) -> Self {
        Self {
            has_token: false,
            ..self
        }
    }

    pub(super) fn print_outcomes(&self) {
        eprintln!(
            "{}: {} requests of {} inputs, by status {:?}",
            self.name,
            self.sent.load(Ordering::Relaxed),
            self.inputs.len(),
            self.outcomes()
        );
    }

    /// Returns whether the load got no response, although it should have.
    pub(super) fn is_starved(&self) -> bool {
        self.mode != Mode::Stalled && self.outcomes().keys().all(|code| *code == 0)
    }

    fn outcomes(&self) -> MutexGuard<'_, BTreeMap<u16, usize>> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_input(&self) -> &Input {
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        &self.inputs[number % self.inputs.len()]
    }

    fn count(&self, code: u16) {
        *self.outcomes().entry(code).or_default() += 1;
    }
}

/// The tenant and the client without credentials.
pub(super) struct Sender {
    pub(super) client: Client,
    pub(super) token: String,
    pub(super) host: usize,
}

impl Sender {
    /// Returns the body of a successful response to the tenant.
    pub(super) async fn fetch(&self, input: &Input) -> Outcome<String> {
        let load = Load::new("", Mode::Accepted, 1, Vec::new());
        let response = self
            .send(&mut self.connect(load.mode).await?, &load, input)
            .await?;
        let code = response.status();
        let body = response.collect().await?.to_bytes();
        let text = String::from_utf8_lossy(&body);

        // A page of the console has its error in an alert.
        let why = text.rsplit("role=\"alert\"").next().unwrap_or_default();
        ensure(
            code.is_success(),
            format!("{} {:.100}: {code}: {why:.500}", input.method, input.path),
        )?;
        Ok(text.into_owned())
    }

    /// Sends each input once, because under load it may only ever get 429. Checks that those which
    /// claim to be accepted are, since a rejection is cheap.
    pub(super) async fn verify(&self, load: &Load) -> Outcome {
        if matches!(
            load.mode,
            Mode::Followed | Mode::Typed | Mode::Socket { .. }
        ) {
            for input in &load.inputs {
                let read = self
                    .client
                    .env
                    .timeout(STEP_TIMEOUT, self.sample(load, input));
                let read = read.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
                let read = read.map_err(|why| format!("{}: {why}", input.path))?;
                ensure(
                    read >= MIN_STREAM_BYTES,
                    format!("{} ended after {read} bytes", input.path),
                )?;
            }
        }
        if load.mode == Mode::Any {
            for input in &load.inputs {
                let mut link = self.connect(load.mode).await?;
                self.send(&mut link, load, input).await?.collect().await?;
            }
        }
        if !matches!(load.mode, Mode::Accepted | Mode::Paced(_)) {
            return Ok(());
        }
        let mut faults = Vec::new();
        for input in &load.inputs {
            faults.extend(self.fetch(input).await.err().map(|why| why.to_string()));
        }
        ensure(faults.is_empty(), faults.join("\n"))
    }

    /// Reads the start of a stream, and returns its size.
    async fn sample(&self, load: &Load, input: &Input) -> Outcome<u64> {
        if let Mode::Socket { .. } = load.mode {
            let response = socket::open(&self.client, self.host, &self.token, &input.path).await?;
            ensure(response.status() == 101, response.status().to_string())?;
            return socket::exchange(response, &input.body, Some(MIN_STREAM_BYTES)).await;
        }

        let mut link = self.connect(load.mode).await?;
        let mut response = self.send(&mut link, load, input).await?;
        ensure(response.status() == 200, response.status().to_string())?;
        if load.mode == Mode::Typed {
            self.fetch(&keys(input, &mut response).await?).await?;
        }
        read(&mut response, MIN_STREAM_BYTES).await
    }

    /// Sends a load without end. The server may close its connection.
    pub(super) async fn repeat(&self, load: &Load) {
        if let Mode::Socket { is_read } = load.mode {
            join_all((0..load.concurrency).map(|_| self.repeat_socket(load, is_read))).await;
            return;
        }
        loop {
            let sent = async {
                let link = self.connect(load.mode).await?;
                try_join_all((0..load.concurrency).map(|_| self.work(link.clone(), load))).await
            };
            if sent.await.is_err() {
                load.count(0);
            }
            self.client.env.sleep(RETRY_DELAY).await;
        }
    }

    async fn repeat_socket(&self, load: &Load, is_read: bool) {
        loop {
            let input = load.next_input();
            let sent = async {
                let response =
                    socket::open(&self.client, self.host, &self.token, &input.path).await?;
                load.count(response.status().as_u16());
                if response.status() == 101 {
                    socket::exchange(response, &input.body, is_read.then_some(u64::MAX)).await?;
                }
                Outcome::Ok(())
            };
            if sent.await.is_err() {
                load.count(0);
            }
            self.client.env.sleep(RETRY_DELAY).await;
        }
    }

    async fn repeat_keys(&self, link: &mut Link, load: &Load, keys: &Input) -> Outcome {
        loop {
            let code = self.send(link, load, keys).await?.status();
            load.count(code.as_u16());
            if !code.is_success() {
                self.client.env.sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn work(&self, mut link: Link, load: &Load) -> Outcome {
        loop {
            let input = load.next_input();
            let mut response = self.send(&mut link, load, input).await?;
            load.count(response.status().as_u16());

            let pause = match load.mode {
                Mode::Unread => UNREAD_TIME,
                _ if response.status() == 429 => RETRY_DELAY,
                Mode::Paced(pause) => pause,
                _ => Duration::ZERO,
            };
            if load.mode == Mode::Typed && response.status() == 200 {
                let keys = keys(input, &mut response).await?;
                luthier::env::select! {
                    typed = self.repeat_keys(&mut link, load, &keys) => typed?,
                    ended = read(&mut response, u64::MAX) => ended.map(drop)?,
                }
            } else if load.mode != Mode::Unread {
                read(&mut response, u64::MAX).await?;
            }
            self.client.env.sleep(pause).await;
        }
    }

    async fn connect(&self, mode: Mode) -> Outcome<Link> {
        let stream = TokioIo::new(self.client.handshake(self.host).await?);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        if mode == Mode::Unread {
            // Otherwise this side would take the responses into its own buffers.
            builder.initial_stream_window_size(1);
        }
        let (link, connection) = builder.handshake(stream).await?;
        self.client.env.spawn("connection", connection).detach();
        Ok(link)
    }

    async fn send(
        &self,
        link: &mut Link,
        load: &Load,
        input: &Input,
    ) -> Outcome<Response<Incoming>> {
        let header = if input.method == "GET" || input.media == LIVE {
            "accept"
        } else {
            "content-type"
        };
        let mut request = Request::builder()
            .method(input.method)
            .uri(format!("https://kubernetes{}", input.path))
            .header(header, input.media);
        if input.method == "POST" && input.media == LIVE {
            request = request.header("content-type", FORM);
        }
        if load.has_token {
            request = request.header("authorization", format!("Bearer {}", self.token));
        }

        let data = (!input.body.is_empty()).then(|| Ok(Frame::data(input.body.clone())));
        let rest = stream::pending().take(usize::from(load.mode == Mode::Stalled));
        let body = StreamBody::new(stream::iter(data).chain(rest).boxed());
        link.ready().await?;
        Ok(link.send_request(request.body(body)?).await?)
    }
}

/// Discards a body up to its end or `wanted` bytes, and returns the number read.
async fn read(response: &mut Response<Incoming>, wanted: u64) -> Outcome<u64> {
    let mut bytes = 0;
    while bytes < wanted
        && let Some(frame) = response.frame().await
    {
        bytes += frame?.data_ref().map_or(0, Bytes::len) as u64;
        tokio::task::yield_now().await;
    }
    Ok(bytes)
}

/// Returns the largest input for the shell that `opened` has started.
async fn keys(opened: &Input, response: &mut Response<Incoming>) -> Outcome<Input> {
    let mut lines = String::new();
    while !(lines.contains(r#""shell":"#) && lines.ends_with('\n')) {
        let frame = response.frame().await;
        let frame = frame.ok_or_else(|| format!("no shell in {lines}"))??;
        lines += &String::from_utf8_lossy(&frame.into_data().unwrap_or_default());
    }
    let form = String::from_utf8_lossy(&opened.body);
    let text = format!("{}%0A", "x".repeat(399)).repeat(155);
    Ok(Input {
        method: "POST",
        path: "/console/input".into(),
        media: FORM,
        body: format!("{form}&shell={}&text={text}", field(&lines, "shell")?).into(),
    })
}
