//! Authorizes a request, and runs it within its deadline and its share of the server.

use super::{
    deadline::Deadline,
    flow::{Account, Charge},
    handle::{Peer, Progress},
    paths,
    receive::{self, Limits, SMALL_BYTES},
    render::{Link, in_jobs, weight},
    route,
};
use crate::{
    extend::{Context, Input, Redaction, Subresource},
    offload,
    plugins::{
        aggregation::Backend,
        audit::Record,
        fairness::{Seats, Ticket},
    },
    registry::{Call, Reply},
    request::{Info, Request},
    response::{ApiResponse, Format, Incoming, guarded},
};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{Method, header, request::Parts};
use luthier_env::Env;
use luthier_object::{
    limits::MAX_BODY_BYTES,
    status::{Result, Status},
};
use std::{
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::Arc,
    task::{self, Poll},
};
use tokio::sync::oneshot;
use tracing::Instrument;

/// An authenticated and classified request on its way to a response.
pub(super) struct Exchange<'a> {
    pub(super) peer: &'a Peer,
    pub(super) cx: &'a Arc<Context>,
    /// Without its headers, which the `Request` has.
    pub(super) head: &'a mut Parts,
    pub(super) body: &'a mut Option<Incoming>,
    pub(super) progress: &'a mut Progress,
    pub(super) deadline: Deadline,
    pub(super) ticket: Ticket,
    pub(super) account: Arc<Account>,
    pub(super) seats: Option<Seats>,
}

impl Exchange<'_> {
    pub(super) async fn run(&mut self, request: Request) -> Result<ApiResponse> {
        let cx = self.cx;
        let router = &*self.peer.router;
        let info = &request.info;
        let backend = router.settings.aggregator.backend(cx, info);
        let resource = if backend.is_none() && info.is_resource {
            route::find(cx, info, &self.head.method)
        } else {
            Ok(None)
        };
        let is_stream = match &resource {
            Ok(Some(resource)) => route::is_stream(resource, info),
            _ => backend.is_some() && is_remote_stream(&request),
        };
        self.progress.is_long_running = is_stream || info.verb == "watch";
        if !self.progress.is_long_running {
            self.deadline = Deadline::new(self.deadline.start, request.query.some("timeout"))?;
        }
        // A write takes its seats once its body has arrived, so that a stalled one holds none.
        let deadline = self.deadline;
        let is_read = matches!(self.head.method, Method::GET | Method::HEAD);
        if !is_stream && (is_read || !info.is_resource) {
            self.take_seats().await?;
        }
        let redaction = resource
            .as_ref()
            .ok()
            .and_then(|found| found.as_ref()?.redaction_for(info));
        let authorized = deadline
            .run(
                &cx.env,
                pin!(authorize(
                    cx,
                    &request,
                    redaction,
                    self.progress.record.is_some()
                )),
            )
            .await;
        authorized.ok_or_else(|| deadline.exceeded())??;

        if let Some(backend) = backend {
            return self.forward(&backend, request).boxed().await;
        }
        if !info.is_resource && !paths::is_health_check(&info.path) {
            return self.document(request).boxed().await;
        }
        if !info.is_resource {
            let response = deadline
                .run(
                    &cx.env,
                    paths::respond(router, &request, &self.head.method).boxed(),
                )
                .await;
            return response.ok_or_else(|| deadline.exceeded())?;
        }
        let Some(resource) = resource? else {
            return Ok(route::page_not_found());
        };
        let call = Arc::new(Call::new(cx.clone(), request, resource));
        self.progress.call = Some((
            call.clone(),
            router.metrics.requests.start(&call, deadline.start),
        ));
        let format = route::negotiate(&call)?;
        if !self.account.has_room_to_send() {
            self.wait_for_room(&call).boxed().await?;
        }
        let slot = is_stream
            .then(|| self.account.open_relay().map(Arc::new))
            .transpose()?;
        let reply = if let Some(slot) = &slot {
            self.connect(&call, slot.clone()).boxed().await?
        } else if call.request.info.verb == "list" {
            let work = job(&call, self.input(Bytes::new()), 0);
            self.run_job(work).boxed().await??
        } else if is_read {
            let work = call.run(self.input(Bytes::new()));
            deadline
                .run(&cx.env, work)
                .await
                .ok_or_else(|| deadline.exceeded())??
        } else {
            self.write(&call).boxed().await?
        };
        let reply = match self.progress.record.clone() {
            Some(record) => self.audit_reply(record, &call, reply).boxed().await?,
            None => reply,
        };
        if !self.account.has_room_to_send() {
            self.seats = None; // a list now waits for its user's other clients
        }
        let mut response = self.render(&call, format, reply).await?;
        match slot {
            Some(slot) => response.body.attach(slot),
            None => response.body = self.ticket.pace(response.body),
        }
        Ok(response)
    }

    /// Serves discovery, OpenAPI or metrics, whose size grows with the cluster.
    async fn document(&mut self, request: Request) -> Result<ApiResponse> {
        let router = self.peer.router.clone();
        let method = self.head.method.clone();
        let work = async move {
            offload::stage().await;
            paths::respond(&router, &request, &method).await
        };
        let mut response = self.run_job(work.boxed()).await??;

        if response.body.whole().is_none() {
            let threads = self.account.threads(&self.cx.env).clone();
            response.body = in_jobs(threads, response.body, usize::MAX);
        }
        Ok(response)
    }

    /// Runs a job within the deadline. The request keeps its seats unless the job has to queue.
    async fn run_job<T: Send + 'static>(&mut self, work: BoxFuture<'static, T>) -> Result<T> {
        let env = &self.cx.env;
        let job = pin!(self.account.threads(env).run(&mut self.seats, work));
        let deadline = self.deadline;
        deadline
            .run(env, job)
            .await
            .ok_or_else(|| deadline.exceeded())?
    }

    async fn audit_reply(
        &mut self,
        record: Record,
        call: &Arc<Call>,
        reply: Reply,
    ) -> Result<Reply> {
        let call = call.clone();
        let work = async move {
            if record.has_response_object() {
                offload::stage_of(reply.stored_bytes()).await;
            }
            record.reply(&call, &reply);
            reply
        };
        self.run_job(work.boxed()).await
    }

    async fn render(
        &mut self,
        call: &Arc<Call>,
        format: Format,
        reply: Reply,
    ) -> Result<ApiResponse> {
        let weight = weight::of_reply(call, format, &reply);
        let link = Link {
            upgrade: self.head.extensions.remove(),
            closing: self.peer.closing.clone(),
            account: self.account.clone(),
        };
        if weight <= weight::NEGLIGIBLE_BYTES && !matches!(reply, Reply::List(_)) {
            let work = pin!(
                self.peer
                    .router
                    .renderer
                    .render(call, format, reply, weight, link)
            );
            let response = self.deadline.run(&self.cx.env, work).await;
            return response.ok_or_else(|| self.deadline.exceeded())?;
        }

        let router = self.peer.router.clone();
        let call = call.clone();
        let work = async move {
            router
                .renderer
                .render(&call, format, reply, weight, link)
                .await
        };
        self.run_job(work.boxed()).boxed().await?
    }

    async fn take_seats(&mut self) -> Result<()> {
        if self.seats.is_none() {
            self.seats = Some(
                self.ticket
                    .take_seats(self.peer.identity.is_some(), self.deadline.patience())
                    .await?,
            );
        }
        Ok(())
    }

    /// Holds back a request with a large response, without seats, while its user has many unread.
    async fn wait_for_room(&mut self, call: &Call) -> Result<()> {
        if call.request.info.verb != "list" && stored_bytes(call) <= SMALL_BYTES {
            return Ok(());
        }
        let had_seats = self.seats.take().is_some();
        let room = self
            .deadline
            .run(&self.cx.env, pin!(self.account.room_to_send()))
            .await;
        room.ok_or_else(|| self.deadline.exceeded())?;
        if had_seats {
            self.take_seats().await
        } else {
            Ok(())
        }
    }

    fn input(&self, body: Bytes) -> Input {
        let method = self.head.method.clone();
        let upgrade = self.head.extensions.get().cloned();
        Input {
            method,
            body,
            object: None,
            upgrade,
            closing: self.peer.closing.clone(),
            slot: AssertUnwindSafe(None),
        }
    }

    /// Reads the body. That of an in-process client is in memory already, and is not charged.
    async fn receive(&mut self, info: &Info) -> Result<(Input, Option<Charge>)> {
        let mut charge = self.peer.identity.is_none().then(|| self.account.receive());
        let limits = Limits {
            max_bytes: MAX_BODY_BYTES,
            is_lease: is_lease(info),
        };
        let env = &self.cx.env;
        let body = self
            .deadline
            .run(
                env,
                pin!(receive::read(
                    env,
                    self.body.take().unwrap_or_default(),
                    charge.as_mut(),
                    limits
                )),
            )
            .await;
        let body = body.ok_or_else(|| self.deadline.body_stalled())??;
        Ok((self.input(body), charge))
    }

    async fn connect(&mut self, call: &Arc<Call>, slot: Arc<Charge>) -> Result<Reply> {
        let (mut input, charge) = self.receive(&call.request.info).await?;
        // A pod can respond first, and leave the body in the outgoing connection.
        input.body = guarded(input.body, charge);
        input.slot.0 = Some(slot);

        let threads = self.account.threads(&self.cx.env);
        threads.run(&mut self.seats, job(call, input, 0)).await?
    }

    async fn write(&mut self, call: &Arc<Call>) -> Result<Reply> {
        let env = &self.cx.env;
        let deadline = self.deadline;
        let (input, received) = self.receive(&call.request.info).await?;
        let stored = stored_bytes(call);
        let weight = body_weight(&call.request, &input.body);
        let threads = self.account.threads(env).clone();
        if let Some(record) = self.progress.record.clone() {
            let call = call.clone();
            let body = input.body.clone();
            let audited = threads.call(weight, move || audit_body(&record, &call, &body));
            deadline
                .run(env, audited.boxed())
                .await
                .ok_or_else(|| deadline.exceeded())??;
        }

        let memory = self
            .account
            .reserve(env, input.body.len() + stored, deadline.patience())
            .await?;
        // The loops in this process bound their own requests.
        if self.peer.identity.is_none() {
            threads.wait_for_room(deadline.patience()).await?;
        }
        self.take_seats().await?;

        let mut seats = self.seats.take();
        let held = (received, memory, self.account.clone());
        let work = job(call, input, weight.saturating_add(stored));
        // A dry run cannot be left half done, so it ends as soon as nothing waits for its result.
        let is_dry_run = call.request.dry_run();
        let (_waiter, abandoned) = is_dry_run.then(oneshot::channel::<()>).unzip();
        let is_paced = self.peer.address.is_none() && !is_lease(&call.request.info);
        let turn = is_paced.then(|| threads.turn_to_start());
        let work = async move {
            let _held = held;
            if let Some(turn) = turn {
                turn.await;
            }
            let work = pin!(threads.run(&mut seats, work));
            let Some(abandoned) = abandoned else {
                return work.await?;
            };
            luthier_env::select! {
                _ = abandoned => Err(deadline.exceeded()),
                done = work => done?,
            }
        };
        let mut write = Unfinished {
            env,
            deadline,
            work: Some(work.boxed()),
        };
        let done = match self.peer.address {
            Some(_) => deadline.run(env, write).await,
            // The caller's task is not the server's: it may pause, or outlive a killed server.
            None => deadline.run(env, write.spawn()).await,
        };
        done.ok_or_else(|| deadline.exceeded())?
    }

    /// Passes a request on to an aggregated server. It holds no seats meanwhile, because that server
    /// calls this one to authorize it.
    async fn forward(&mut self, backend: &Backend, mut request: Request) -> Result<ApiResponse> {
        let is_seated = self.seats.take().is_some();
        let (mut input, _charge) = self.receive(&request.info).await?;
        if !is_seated {
            self.take_seats().await?;
            self.seats = None;
        }
        let slot = Arc::new(self.account.open_stream()?);
        input.slot.0 = Some(slot.clone());
        if let Some(id) = &self.progress.audit_id {
            request.headers.insert("audit-id", id.clone());
        }
        let aggregator = &self.peer.router.settings.aggregator;
        let address = self.peer.client_address(self.head);
        let work = pin!(aggregator.proxy(self.cx, backend, &request, address, input));
        let mut response = self
            .deadline
            .run(&self.cx.env, work)
            .await
            .ok_or_else(|| {
                let mut status = self.deadline.exceeded();
                status.message += &format!(": no response from APIService {}", backend.name());
                status
            })??;
        response.body.attach(slot);
        Ok(response)
    }
}

/// Returns the job of a call that begins by working on `weight` bytes of JSON.
fn job(call: &Arc<Call>, input: Input, weight: usize) -> BoxFuture<'static, Result<Reply>> {
    let call = call.clone();
    Box::pin(async move {
        offload::stage_of(weight).await;
        call.run(input).await
    })
}

fn is_lease(info: &Info) -> bool {
    info.resource == "leases" && info.group == "coordination.k8s.io"
}

/// Returns the size that a body may reach. Aliases in YAML and copies in a JSON patch multiply it.
fn body_weight(request: &Request, body: &[u8]) -> usize {
    let media = request.header(header::CONTENT_TYPE).unwrap_or_default();
    let has = |text: &[u8]| memchr::memmem::find(body, text).is_some();
    if media.contains("yaml") && has(b"&") && has(b"*")
        || media.contains("json-patch") && has(b"copy")
    {
        return MAX_BODY_BYTES;
    }
    body.len()
}

fn audit_body(record: &Record, call: &Call, body: &Bytes) {
    let kind = match call.resource.subresource(call.subresource()) {
        Some(Subresource::Action(kind, _) | Subresource::Projection(kind, _)) => kind,
        _ => &call.kind,
    };
    record.request_body(kind, &call.request, body);
}

async fn authorize(
    cx: &Context,
    request: &Request,
    redaction: Option<&Redaction>,
    is_audited: bool,
) -> Result<()> {
    if let Some(redaction) = redaction {
        let part = Info {
            subresource: redaction.subresource.into(),
            fields: String::new(),
            ..request.info.clone()
        };
        if cx.allows(&request.identity, &part).boxed().await {
            return Ok(());
        }
    }
    cx.authorize_request(request, is_audited).await
}

/// Returns whether a request to an aggregated server streams. Only its name and headers can show that.
fn is_remote_stream(request: &Request) -> bool {
    request.headers.contains_key(header::UPGRADE)
        || matches!(
            &*request.info.subresource,
            "attach" | "exec" | "log" | "portforward" | "proxy"
        )
}

/// Returns the size of the object that the path names; 0 if there is none.
fn stored_bytes(call: &Call) -> usize {
    if call.name().is_empty() {
        return 0;
    }
    let view = call.cx.view();
    let object = view
        .collection(&call.resource.collection)
        .get(call.namespace(), call.name());
    object.map_or(0, |object| object.stored().len())
}

/// Converts a panic into a 500 that reports it.
pub(super) fn catch_panic<T>(work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
    AssertUnwindSafe(work).catch_unwind().map_err(|panic| {
        // The text may quote objects, so it goes to the log alone.
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        tracing::error!(panic = text, "a request panicked");
        Status::internal("the request caused a panic; see the server's log")
    })
}

/// A write that moves to a task of its own if it is dropped, so that a disconnect or a `timeout` does
/// not leave it half done.
struct Unfinished<'a> {
    env: &'a Env,
    deadline: Deadline,
    work: Option<BoxFuture<'static, Result<Reply>>>,
}

impl Unfinished<'_> {
    fn spawn(&mut self) -> impl Future<Output = Result<Reply>> + Unpin + use<> {
        let env = self.env.clone();
        let longest = Deadline::longest(self.deadline.start);
        let work = self.work.take().expect("a write is spawned before it ends");
        let work = work.in_current_span();
        let task = self.env.spawn("apiserver/write", async move {
            catch_panic(longest.run(&env, work))
                .await?
                .ok_or_else(|| longest.exceeded())?
        });
        task.unwrap_or_else(|_| {
            Err(Status::new(
                503,
                "ServiceUnavailable",
                "the server is shutting down",
            ))
        })
    }
}

impl Future for Unfinished<'_> {
    type Output = Result<Reply>;

    fn poll(mut self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<Self::Output> {
        // It is taken out, so that work which panics is not resumed.
        let mut work = self
            .work
            .take()
            .expect("a write is not polled after it ends");
        let polled = work.poll_unpin(task);
        self.work = polled.is_pending().then_some(work);
        polled
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if self.work.is_some() && tokio::runtime::Handle::try_current().is_ok() {
            drop(self.spawn());
        }
    }
}
