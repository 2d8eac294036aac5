//! Runs the request of a mounted service within the limits of the API's own requests.

use super::{ClientAddress, Mount};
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
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, Response, request::Parts};
use http_body::Body as _;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_object::status::{Result, Status};
use std::{pin::pin, sync::Arc};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const PIPE_BYTES: usize = 64 << 10;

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
        let (mut head, mut body) = request.into_parts();
        check_headers(&mut head)?;
        if let Some(address) = peer.address {
            head.extensions.insert(ClientAddress(address));
        }

        let classified = deadline.run(env, pin!(self.classify(peer, &head))).await;
        let (ticket, account) = classified.ok_or_else(|| deadline.exceeded())?;
        let large_head = receive::charge_head(&account, &head)?;
        let slot = account.open_stream()?;

        let mut received = account.receive();
        let mut body_bytes = 0;
        if !body.is_end_stream() {
            let limits = Limits {
                max_bytes: self.max_body_bytes,
                is_lease: false,
            };
            let read = pin!(receive::read(env, erase(body), Some(&mut received), limits));
            let bytes = deadline.run(env, read).await;
            let bytes = bytes.ok_or_else(|| deadline.body_stalled())??;
            body_bytes = bytes.len();
            body = replay(env, bytes).await.map_err(Status::internal)?;
        }

        let _working = account
            .reserve_for_mount(env, body_bytes, deadline.patience())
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
        let response = deadline.run(env, pin!(call)).await;
        let mut response: Response<Body> = response.ok_or_else(|| deadline.exceeded())??;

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
        Ok((response, Some(account)))
    }

    /// Returns the priority level and the account of a request's user.
    async fn classify(&self, peer: &Peer, head: &Parts) -> (Ticket, Arc<Account>) {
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

        let account = router.flow.account_at(&user, peer.address);
        let request = Request::new(user, info, Query::parse(""), HeaderMap::new());
        let ticket = router
            .settings
            .fairness
            .classify(&router.cx, &request, router.cx.env.now());
        (ticket, account)
    }
}

/// Converts bytes to the type of body that a handler takes. Only a connection of hyper can create
/// one, so they are received as a response over a pipe.
async fn replay(env: &Env, bytes: Bytes) -> hyper::Result<Incoming> {
    let (near, mut far) = tokio::io::duplex(PIPE_BYTES);
    let (mut sender, connection) = http1::handshake(TokioIo::new(near)).await?;
    let respond = async move {
        // hyper rejects a response that precedes its request.
        far.read_u8().await?;
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", bytes.len());
        far.write_all(head.as_bytes()).await?;
        far.write_all(&bytes).await
    };
    // Either fails only if the handler drops the body.
    let both = futures::future::join(connection, respond).map(drop);
    env.spawn("apiserver/mounted body", both).detach();

    let request = http::Request::new(http_body_util::Full::<Bytes>::default());
    Ok(sender.send_request(request).await?.into_body())
}
