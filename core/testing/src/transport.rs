//! Clients whose requests cross the simulated network to a master that is alive.

use super::{
    Error,
    links::{is_cut, until_cut_is},
    shared::{Shared, TEST},
    standard_objects,
};
use futures::{Stream, StreamExt, stream};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use kube::{Client, client::Body};
use luthier_apiserver::Identity;
use luthier_env::{Cancel, lock, select};
use std::{
    collections::BTreeSet,
    pin::Pin,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time after which a client gives up a connection that a partition has silenced.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(30);

type Frames = Pin<Box<dyn Stream<Item = Result<Frame<bytes::Bytes>, Error>> + Send>>;

/// The state of one client.
struct Transport {
    shared: Arc<Shared>,
    actor: String,
    identity: Identity,
    /// The index of the master to try first, which spreads the clients.
    preferred: usize,
    connection: Mutex<Option<Connection>>,
    /// The paths of the standard objects that it has created.
    created: Mutex<BTreeSet<String>>,
}

/// A connection to one run of a master.
#[derive(Clone)]
struct Connection {
    master: String,
    dead: Cancel,
    client: Client,
}

impl Shared {
    /// Returns a client named `actor` on the network. It stays with one master for as long as that
    /// is alive and reachable.
    pub(super) fn client(self: &Arc<Self>, actor: &str, identity: Identity) -> Client {
        // In a pod, a client defaults to the namespace of its ServiceAccount.
        let account = identity.name.strip_prefix("system:serviceaccount:");
        let namespace = account.and_then(|account| Some(account.split_once(':')?.0));
        let namespace = namespace.unwrap_or("default").to_owned();
        let transport = Arc::new(Transport {
            preferred: self.add_actor(actor).saturating_sub(1),
            shared: self.clone(),
            actor: actor.to_owned(),
            identity,
            connection: Mutex::default(),
            created: Mutex::default(),
        });
        let service = tower::service_fn(move |request| transport.clone().send(request));
        Client::new(service, namespace)
    }

    /// Returns whether any running master would serve `actor`.
    pub(super) fn reaches_a_master(&self, actor: &str) -> bool {
        self.plan.masters.iter().any(|master| {
            let serves = (self.state().boots.get(master)).is_some_and(|boot| boot.api.is_some());
            serves && self.is_reachable(actor, master)
        })
    }

    /// Returns whether a request of `actor` to `master` would get through to the store.
    pub(super) fn is_reachable(&self, actor: &str, master: &str) -> bool {
        !is_cut(&self.network, actor, master) && !self.is_isolated(master)
    }
}

impl Transport {
    async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<StreamBody<Frames>>, Error> {
        let connection = self.connect()?;
        let (shared, actor, master) = (&self.shared, &self.actor, &connection.master);
        let write = (request.method() != Method::GET)
            .then(|| format!("{} {}", request.method(), request.uri().path()));
        let sent = async {
            if actor == TEST && shared.plan.standard_objects {
                Box::pin(standard_objects::send_for_test(
                    &connection.client,
                    &self.created,
                    request,
                ))
                .await
            } else {
                connection.client.send(request).await
            }
        };
        let exchange = shared.network.call(actor, master, sent);
        let response = select! {
            () = connection.dead.cancelled() => return Err(self.reset(master)),
            response = exchange => response??,
        };
        if let Some(write) = write.filter(|_| response.status().is_success()) {
            shared.count_write(actor, &write);
        }
        Ok(response.map(|body| StreamBody::new(self.receive(connection, body))))
    }

    fn connect(&self) -> Result<Connection, Error> {
        let (shared, mut current) = (&self.shared, lock(&self.connection));
        if shared.stopped.is_cancelled() {
            *current = None;
            return Err(STOPPED.into());
        }
        let is_usable =
            |c: &&Connection| !c.dead.is_cancelled() && shared.is_reachable(&self.actor, &c.master);
        if let Some(connection) = current.as_ref().filter(is_usable) {
            return Ok(connection.clone());
        }
        let masters = &shared.plan.masters;
        let in_order = masters.iter().cycle().skip(self.preferred % masters.len());
        let serving = in_order.take(masters.len()).filter_map(|name| {
            let boot = shared.state().boots.get(name)?.clone();
            Some((name, boot.api?, boot.dead))
        });
        // If all are unreachable, the request waits in the network as it would for a real one.
        let best = serving.min_by_key(|(name, ..)| !shared.is_reachable(&self.actor, name));
        *current = best.map(|(name, api, dead)| Connection {
            master: name.clone(),
            dead,
            client: api.client(self.identity.clone()),
        });
        let refused = || "connection refused: no master is running".into();
        current.clone().ok_or_else(refused)
    }

    /// Carries a response's body across the network, until it ends or the connection breaks.
    fn receive(self: &Arc<Self>, connection: Connection, body: Body) -> Frames {
        let network = &self.shared.network;
        let chunks = network.stream(&connection.master, &self.actor, body.into_data_stream());
        let broken = Box::pin(self.clone().broken(connection));
        let state = (Box::pin(chunks), broken);
        Box::pin(stream::try_unfold(
            state,
            |(mut chunks, mut broken)| async move {
                let chunk = select! {
                    error = &mut broken => return Err(error),
                    chunk = chunks.next() => chunk.transpose()?.transpose()?,
                };
                Ok(chunk.map(|chunk| (Frame::data(chunk), (chunks, broken))))
            },
        ))
    }

    async fn broken(self: Arc<Self>, connection: Connection) -> Error {
        let (shared, actor, master) = (&self.shared, &self.actor, &connection.master);
        let silent = async {
            loop {
                until_cut_is(&shared.network, actor, master, true).await;
                let healed = until_cut_is(&shared.network, actor, master, false);
                if shared.env.timeout(KEEPALIVE_TIMEOUT, healed).await.is_err() {
                    return;
                }
            }
        };
        select! {
            () = connection.dead.cancelled() => self.reset(master),
            () = silent => format!("connection timed out: {actor} is cut off from {master}").into(),
        }
    }

    fn reset(&self, master: &str) -> Error {
        if self.shared.stopped.is_cancelled() {
            STOPPED.into()
        } else {
            format!("connection reset by peer: {master} was killed").into()
        }
    }
}

pub(super) const STOPPED: &str =
    "the TestCluster was stopped or dropped; keep a handle for as long as its clients are used";
