//! Authorizes a request, and runs it within its deadline and its share of the server.

use super::{
    deadline::Deadline,
    flow::{Account, Charge},
    handle::{Peer, Progress},
    paths,
    receive::{self, SMALL_BYTES},
    render::Link,
    route,
};
use crate::{
    extend::{Context, Input, Redaction, Subresource},
    plugins::{
        aggregation::Backend,
        fairness::{Seats, Ticket},
    },
    registry::{Call, Reply},
    request::{Info, Request},
    response::{ApiResponse, Incoming},
};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{Method, header, request::Parts};
use luthier_env::Env;
use luthier_object::status::{Result, Status};
use std::{
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    sync::Arc,
    task::{self, Poll},
};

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
        let (cx, router, info) = (self.cx, &*self.peer.router, &request.info);
        let backend = router.settings.aggregator.backend(cx, info);
        let resource = match backend.is_none() && info.is_resource {
            true => route::find(cx, info, &self.head.method),
            false => Ok(None),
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
        let (deadline, is_read) = (
            self.deadline,
            matches!(self.head.method, Method::GET | Method::HEAD),
        );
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
        let slot = is_stream.then(|| self.account.open_stream()).transpose()?;
        let reply = if is_stream {
            self.connect(&call).boxed().await?
        } else if is_read {
            let work = call.run(self.input(Bytes::new()));
            deadline
                .run(&cx.env, work)
                .await
                .ok_or_else(|| deadline.exceeded())??
        } else {
            self.write(&call).boxed().await?
        };
        if let Some(record) = &self.progress.record {
            record.reply(&call, &reply);
        }
        if !self.account.has_room_to_send() {
            self.seats = None; // a list now waits for its user's other clients
        }
        let link = Link {
            upgrade: self.head.extensions.remove(),
            closing: self.peer.closing.clone(),
            account: self.account.clone(),
        };
        let response = deadline
            .run(
                &cx.env,
                pin!(router.renderer.render(&call, format, reply, link)),
            )
            .await;
        let mut response = response.ok_or_else(|| deadline.exceeded())??;
        match slot {
            Some(slot) => response.body.attach(slot),
            None => response.body = self.ticket.pace(response.body),
        }
        Ok(response)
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
        let (method, upgrade) = (
            self.head.method.clone(),
            self.head.extensions.get().cloned(),
        );
        Input {
            method,
            body,
            object: None,
            upgrade,
            closing: self.peer.closing.clone(),
        }
    }

    /// Reads the body. That of an in-process client is in memory already, and is not charged.
    async fn receive(&mut self, info: &Info) -> Result<(Input, Option<Charge>)> {
        let mut charge = self.peer.identity.is_none().then(|| self.account.receive());
        let is_lease = info.resource == "leases" && info.group == "coordination.k8s.io";
        let env = &self.cx.env;
        let body = self
            .deadline
            .run(
                env,
                pin!(receive::read(
                    env,
                    self.body.take().unwrap_or_default(),
                    charge.as_mut(),
                    is_lease
                )),
            )
            .await;
        let body = body.ok_or_else(|| self.deadline.body_stalled())??;
        Ok((self.input(body), charge))
    }

    async fn connect(&mut self, call: &Call) -> Result<Reply> {
        let (input, _charge) = self.receive(&call.request.info).await?;
        call.run(input).await
    }

    async fn write(&mut self, call: &Arc<Call>) -> Result<Reply> {
        let (env, deadline) = (&self.cx.env, self.deadline);
        let (input, received) = self.receive(&call.request.info).await?;
        if let Some(record) = &self.progress.record {
            let kind = match call.resource.subresource(call.subresource()) {
                Some(Subresource::Action(kind, _) | Subresource::Projection(kind, _)) => kind,
                _ => &call.kind,
            };
            record.request_body(kind, &call.request, &input.body);
        }
        let memory = self
            .account
            .reserve(
                env,
                input.body.len() + stored_bytes(call),
                deadline.patience(),
            )
            .await?;
        self.take_seats().await?;
        let (call, held) = (call.clone(), (self.seats.take(), received, memory));
        let work = async move {
            let _held = held;
            call.run(input).await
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
        let (input, _charge) = self.receive(&request.info).await?;
        if !is_seated {
            self.take_seats().await?;
            self.seats = None;
        }
        let slot = self.account.open_stream()?;
        if let Some(id) = &self.progress.audit_id {
            request.headers.insert("audit-id", id.clone());
        }
        let aggregator = &self.peer.router.settings.aggregator;
        let work = pin!(aggregator.proxy(self.cx, backend, &request, self.peer.address, input));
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
        let (env, longest) = (self.env.clone(), Deadline::longest(self.deadline.start));
        let work = self.work.take().expect("a write is spawned before it ends");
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
