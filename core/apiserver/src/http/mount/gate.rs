//! Runs the request of a mounted service within the limits of the API's own requests.

use super::{
    ClientAddress, Mount,
    relay::{Held, Relay, replay},
};
use crate::{
    dial::exchange,
    http::{
        deadline::Deadline,
        execute::catch_panic,
        flow::Account,
        handle::{Handled, Peer, check_headers},
        receive::{self, Limits},
    },
    plugins::fairness::Ticket,
    request::{Identity, Info, Query, Request},
    response::{ApiResponse, Body, erase},
};
use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use http::{HeaderMap, Response, request::Parts};
use http_body::Body as _;
use hyper::body::Incoming;
use luthier_env::Env;
use luthier_object::{limits::MAX_BODY_BYTES, status::Result};
use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::Mutex;

/// The body of a request on its way to the handler.
struct Arrival {
    body: Incoming,
    held: Arc<Mutex<Held>>,
    /// Passes on the part that has not arrived yet.
    rest: Fuse<BoxFuture<'static, Result<()>>>,
}

impl Mount {
    pub(in crate::http) fn handle(
        self,
        peer: Arc<Peer>,
        request: http::Request<Incoming>,
    ) -> BoxFuture<'static, Handled> {
        Box::pin(async move {
            let handled = catch_panic(self.respond(&peer, request)).await.flatten();
            handled.unwrap_or_else(|status| (ApiResponse::status(status).into(), None))
        })
    }

    async fn respond(&self, peer: &Peer, request: http::Request<Incoming>) -> Result<Handled> {
        let env = &peer.router.cx.env;
        let deadline = Deadline::longest(env.now());
        let (mut head, body) = request.into_parts();
        check_headers(&mut head)?;
        if let Some(address) = peer.address {
            head.extensions.insert(ClientAddress(address));
        }

        let classified = deadline.run(env, pin!(self.classify(peer, &head))).await;
        let (ticket, account, is_anonymous) = classified.ok_or_else(|| deadline.exceeded())?;

        let has_default_limits = is_anonymous || self.buffers_bodies;
        let max_bytes = self
            .max_body_bytes
            .or(has_default_limits.then_some(MAX_BODY_BYTES));
        let deadline = match self.timeout {
            Some(limit) => deadline.with_limit(limit),
            None if has_default_limits => deadline,
            None => deadline.with_limit(Duration::MAX),
        };

        let large_head = receive::charge_head(&account, &head)?;
        let slot = account.open_stream()?;

        let Arrival {
            body,
            held,
            mut rest,
        } = self
            .receive(env, &account, deadline, max_bytes, body)
            .await?;
        let request = http::Request::from_parts(head, body);
        let call = async {
            account.room_to_send().await;
            // As for an aggregated server, the seats are returned at once: the service may call the
            // API, and would then wait for itself.
            drop(ticket.take_seats(false, deadline.patience()).await?);
            account.check_unread()?;
            let work = (self.handler)(request, peer.certificate.clone());
            account.threads(env).run(&mut None::<()>, work).await
        };
        let call = pin!(call);
        let response = luthier_env::select! {
            Err(status) = &mut rest => return Err(status),
            response = deadline.run(env, call) => response,
        };
        let mut response: Response<Body> = match response {
            Some(response) => response?,
            None if rest.is_terminated() => return Err(deadline.exceeded()),
            None => return Err(deadline.body_stalled()),
        };

        drop(held);
        if !rest.is_terminated() {
            // From here on, a failure reaches the handler through its body.
            env.spawn("apiserver/mounted body", rest).detach();
        }
        if response.body().whole().is_none() {
            let threads = account.threads(env).clone();
            response =
                response.map(|body| Body::stream(threads.stream(exchange::chunks(erase(body)))));
        }
        response.body_mut().attach(slot);
        if let Some(charge) = large_head {
            response.body_mut().attach(charge);
        }
        ticket.add_headers(response.headers_mut());
        Ok((response, Some(account.clone())))
    }

    async fn receive(
        &self,
        env: &Env,
        account: &Arc<Account>,
        deadline: Deadline,
        max_bytes: Option<usize>,
        mut body: Incoming,
    ) -> Result<Arrival> {
        let limits = Limits {
            max_bytes: max_bytes.unwrap_or(usize::MAX),
            is_lease: false,
        };
        let patience = deadline.patience();
        let mut held = Held {
            received: account.receive(),
            working: Vec::new(),
        };
        if !self.buffers_bodies && !body.is_end_stream() {
            let held = Arc::new(Mutex::new(held));
            let relay = Relay {
                env: env.clone(),
                account: account.clone(),
                limits,
                patience,
                // A body of any size fits no budget, so only the relay's buffers are charged.
                held: max_bytes.map_or_else(Weak::new, |_| Arc::downgrade(&held)),
            };
            let (body, rest) = relay.start(body).await?;
            let rest = rest.fuse();
            return Ok(Arrival { body, held, rest });
        }

        let mut body_bytes = 0;
        if !body.is_end_stream() {
            let read = receive::read(env, erase(body), Some(&mut held.received), limits);
            let bytes = deadline.run(env, pin!(read)).await;
            let bytes = bytes.ok_or_else(|| deadline.body_stalled())??;
            body_bytes = bytes.len();
            body = replay(env, bytes).await?;
        }
        held.working = account.reserve_for_mount(env, body_bytes, patience).await?;
        Ok(Arrival {
            body,
            held: Arc::new(Mutex::new(held)),
            rest: Fuse::terminated(),
        })
    }

    /// Returns the priority level and the account of a request's user, and whether it is anonymous.
    async fn classify(&self, peer: &Peer, head: &Parts) -> (Ticket, Arc<Account>, bool) {
        let router = &peer.router;
        let info = Info {
            verb: head.method.as_str().to_lowercase(),
            path: head.uri.path().to_owned(),
            ..Info::default()
        };
        let user = match self.find_user.as_ref().and_then(|find| find(head)) {
            Some(user) => Ok(user),
            None => peer.identify(head, &info).await,
        };
        // The service may accept credentials that the API does not know.
        let user = user.unwrap_or_else(|_| Identity::anonymous());

        let is_anonymous = user.name == Identity::anonymous().name;
        let account = router.flow.account_at(&user, peer.address);
        let request = Request::new(user, info, Query::parse(""), HeaderMap::new());
        let ticket = router
            .settings
            .fairness
            .classify(&router.cx, &request, router.cx.env.now());
        (ticket, account, is_anonymous)
    }
}
