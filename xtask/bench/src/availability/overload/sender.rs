//! Sends loads over HTTP/2, and counts their outcomes.

use crate::{
    Outcome,
    availability::{client::Client, ensure},
};
use bytes::Bytes;
use futures::{
    StreamExt,
    future::try_join_all,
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
    cell::{Cell, RefCell},
    collections::BTreeMap,
    convert::Infallible,
    time::Duration,
};

/// The `Retry-After` of a 429, and the pause before a new connection.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time for which a response is left unread.
const UNREAD_TIME: Duration = Duration::from_secs(20);

type Link = http2::SendRequest<StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>>;

/// One request.
#[derive(Clone)]
pub(super) struct Input {
    pub(super) method: &'static str,
    pub(super) path: String,
    /// The `Accept` of a `GET`, and else the `Content-Type`.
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
}

/// Inputs that are sent in turn on one connection.
pub(super) struct Load {
    pub(super) name: &'static str,
    mode: Mode,
    concurrency: usize,
    inputs: Vec<Input>,
    has_token: bool,
    sent: Cell<usize>,
    /// The number of responses by status, and under 0 that of broken requests.
    outcomes: RefCell<BTreeMap<u16, usize>>,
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
            sent: Cell::new(0),
            outcomes: RefCell::default(),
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
            self.sent.get(),
            self.inputs.len(),
            self.outcomes.borrow()
        );
    }

    fn count(&self, code: u16) {
        *self.outcomes.borrow_mut().entry(code).or_default() += 1;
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
        ensure(
            faults.is_empty(),
            format!("{}: {}", load.name, faults.join("\n")),
        )
    }

    /// Sends a load without end. The server may close its connection.
    pub(super) async fn repeat(&self, load: &Load) {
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

    async fn work(&self, mut link: Link, load: &Load) -> Outcome {
        loop {
            let number = load.sent.replace(load.sent.get() + 1);
            let input = &load.inputs[number % load.inputs.len()];
            let mut response = self.send(&mut link, load, input).await?;
            load.count(response.status().as_u16());

            let pause = match load.mode {
                Mode::Unread => UNREAD_TIME,
                _ if response.status() == 429 => RETRY_DELAY,
                Mode::Paced(pause) => pause,
                _ => Duration::ZERO,
            };
            if load.mode != Mode::Unread {
                while response.frame().await.transpose()?.is_some() {}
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
        let header = if input.method == "GET" {
            "accept"
        } else {
            "content-type"
        };
        let mut request = Request::builder()
            .method(input.method)
            .uri(format!("https://kubernetes{}", input.path))
            .header(header, input.media);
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
