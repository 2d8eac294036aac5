//! The path of a request from its connection to the handler, whichever protocol has brought it.

use super::{
    Gate, Leg, Seat, access,
    fairness::{Share, Turn},
    refusal,
};
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    grant::Scope,
    protocol::{Creation, MAX_BATCH_CREATIONS, Request},
    server::backend::Servers,
    spec::{Json, json},
};
use futures::{StreamExt, TryStreamExt, stream};
use luthier_membership::{Caller, Role, Session};
use luthier_store::ErrorKind::Indeterminate;
use std::{pin::pin, time::Duration};

/// The time for which a request that waits for a change counts as being handled.
const HELD_TURN: Duration = Duration::from_millis(5);
const QUORUM_WAIT: Duration = Duration::from_secs(1);

impl Gate {
    /// Handles a request for a stream.
    pub(super) async fn upgrade(
        &self,
        session: &Session,
        seat: &Seat,
        request: Request,
    ) -> Result<Leg> {
        match self.open_leg(session, seat, request).await {
            Ok(leg) => Ok(leg),
            refusal => self.confirmed(refusal).await.flatten(),
        }
    }

    async fn open_leg(&self, session: &Session, seat: &Seat, mut request: Request) -> Result<Leg> {
        self.authorize(session, seat, &mut request)?;
        let caller = self.caller(session).await?;

        let client_seat = match seat {
            Seat::Client(share, _) => Some(share.stream()?),
            Seat::Machine { .. } => None,
        };
        let mut leg = self.handler.upgrade(&caller, &request).await?;
        leg.client_seat = client_seat;
        Ok(leg)
    }

    /// Handles any other request.
    pub(super) async fn dispatch(
        &self,
        session: &Session,
        seat: &Seat,
        request: Request,
    ) -> Result<Json> {
        let mut request = match request {
            Request::CreateWithFixedSettings(creation) => creation.into(),
            other => other,
        };
        self.authorize(session, seat, &mut request)?;
        let result = match (seat, &mut request) {
            (Seat::Client(share, _), Request::CreateAll(all)) => {
                let all = std::mem::take(all);
                Box::pin(self.create_all(session, seat, share, all)).await
            }
            (Seat::Client(share, grant), request) => {
                let handled = self
                    .handle_fairly(session, share, &grant.prefix(), request)
                    .await;
                match request {
                    Request::Rights => handled.and_then(|_| json(grant)),
                    _ => handled,
                }
            }
            (Seat::Machine { .. }, request) => {
                match self.handle(session, &Scope::default(), request).await {
                    Ok(no_news) if no_news.get() == "null" => return Ok(no_news),
                    result => result,
                }
            }
        };
        if let Request::Metrics = request {
            return result;
        }

        self.confirmed(result)
            .await
            .unwrap_or_else(|error| match &request {
                // A refusal would make the client repeat a write that may have been applied.
                Request::Store(operation) if !request.is_repeatable() => {
                    let unknown =
                        luthier_store::Error::new(Indeterminate, "write").with_source(error);
                    self.handler.fail(operation, unknown)
                }
                _ => Err(error),
            })
    }

    /// Rejects what a token may not ask of this server, and confines the rest to its scope. It needs
    /// no quorum. The handler checks the requests of agents.
    fn authorize(&self, session: &Session, seat: &Seat, request: &mut Request) -> Result<()> {
        let Some(role) = session.role() else {
            return Ok(());
        };
        access::admit(role, seat.grant(), request)?;

        let why = match (&*request, &self.servers) {
            (Request::JoinServer | Request::JoinServerV2, Some(Servers::Plugged(_))) => {
                "its servers share a store; pass that to `with_store`"
            }
            (Request::JoinPluggedServer, Some(Servers::Raft(_))) => {
                "its servers use Raft; start without `with_store`"
            }
            _ => return self.handler.validate(request, seat.grant()),
        };
        Err(request.error(ErrorKind::Invalid, why))
    }

    /// Handles a client's request within its share of the server and of the store.
    async fn handle_fairly(
        &self,
        session: &Session,
        share: &Share,
        scope: &Scope,
        request: &Request,
    ) -> Result<Json> {
        let turn = share.turn().await?;
        self.handle_in_turn(session, share, scope, request, Some(turn))
            .await
    }

    /// Handles a request within the client's share of the store. One that waits gives up its `turn`.
    async fn handle_in_turn(
        &self,
        session: &Session,
        share: &Share,
        scope: &Scope,
        request: &Request,
        turn: Option<Turn<'_>>,
    ) -> Result<Json> {
        let growth = request.growth();
        if growth > 0
            && let Err(error) = self.space.admit(&share.client, growth).await
            && !self.handler.is_decided(request).await?
        {
            return match request {
                Request::Store(operation) => self.handler.fail(operation, error),
                _ => Err(Error::store(error)),
            };
        }

        let mut handling = pin!(self.handle(session, scope, request));
        if request.is_held() {
            if let Ok(result) = self.env.timeout(HELD_TURN, &mut handling).await {
                return result;
            }
            drop(turn);
        }
        let result = handling.await;

        // The deletion of running work begins with a put.
        let has_failed = result
            .as_ref()
            .is_err_and(|e| *e.kind() == ErrorKind::Failed);
        if has_failed && request.is_repeatable() && self.space.has_made_room().await {
            return Box::pin(self.handle(session, scope, request)).await;
        }
        result
    }

    /// Handles each creation as a request of its own, all in one turn. The store joins their writes.
    async fn create_all(
        &self,
        session: &Session,
        seat: &Seat,
        share: &Share,
        all: Vec<Creation>,
    ) -> Result<Json> {
        if all.len() > MAX_BATCH_CREATIONS {
            let why = format!("a batch has at most {MAX_BATCH_CREATIONS}");
            return Err(Error::new(ErrorKind::Invalid, "create", "the work", why));
        }
        let _turn = share.turn().await?;

        let create = |creation: Creation| async move {
            let mut request = Request::from(creation);
            let created = async {
                self.authorize(session, seat, &mut request)?;
                let scope = Scope::default(); // the response has no name
                self.handle_in_turn(session, share, &scope, &request, None)
                    .await
            };
            match created.await {
                Ok(_) => Ok(Ok(())),
                Err(error) if *error.kind() == ErrorKind::Unavailable => Err(error),
                Err(error) => Ok(Err(refusal(&error))),
            }
        };
        let outcomes = stream::iter(all).map(create);
        let outcomes = outcomes.buffered(self.handler.concurrent_creations());
        let outcomes: Vec<_> = outcomes.try_collect().await?;
        json(outcomes)
    }

    /// Returns `result` once the store is known to have lost nothing. A lost record must not pass for
    /// a deleted one: an agent would stop its work, and a loop would clean up after it.
    async fn confirmed<T>(&self, result: Result<T>) -> Result<Result<T>> {
        let is_answer = !matches!(&result, Err(e) if *e.kind() == ErrorKind::Unavailable);
        if let Some(continuity) = self.continuity.as_ref().filter(|_| is_answer) {
            Box::pin(continuity.confirm())
                .await
                .map_err(Error::membership)?;
        }
        Ok(result)
    }

    async fn handle(&self, session: &Session, scope: &Scope, request: &Request) -> Result<Json> {
        let caller = match request {
            Request::Metrics => self.caller_without_quorum(session).await,
            _ => self.caller(session).await,
        };
        let caller = match caller? {
            // `authorize` has refused all but its reads.
            Caller::Token(Role::Reader) => Caller::Token(Role::Client),
            caller => caller,
        };
        let response = self.handler.handle(&caller, scope, request).await?;
        if request.is_held() {
            // The token may have been revoked during the wait.
            self.caller(session).await?;
        }
        Ok(response)
    }

    async fn caller<'a>(&self, session: &'a Session) -> Result<Caller<'a>> {
        let caller = self.authority.authenticate(session).await;
        caller.map_err(Error::membership)
    }

    /// Returns the caller, unless this server knows that its token has ended. The metrics are needed
    /// most while there is no quorum to confirm that.
    async fn caller_without_quorum<'a>(&self, session: &'a Session) -> Result<Caller<'a>> {
        let confirmation = self.caller(session);
        let Some(role) = session.role() else {
            return confirmation.await;
        };
        match self.env.timeout(QUORUM_WAIT, confirmation).await {
            Ok(Err(error)) if *error.kind() != ErrorKind::Unavailable => Err(error),
            _ => Ok(Caller::Token(role)),
        }
    }
}
