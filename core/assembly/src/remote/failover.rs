//! A client that moves to another API server when its own fails.

use super::{
    ClusterGuard, Remote, cause, guard::Refusal, server_name, servers::Servers, transport,
};
#[cfg(feature = "worker")]
use crate::machine::Latest;
use futures::{StreamExt, stream};
use http::{Request, Response, StatusCode, Uri, header::UPGRADE};
use http_body_util::{BodyStream, StreamBody};
use hyper_util::client::legacy;
use kube::{Client, Config, client::Body};
use luthier_env::{Cancel, Env, lock};
use luthier_store_recovery::Search;
use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, Once, Weak},
    time::Duration,
};
use tokio::sync::Notify;
use tower::{BoxError, service_fn};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between probes while requests are failing.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than a Raft election. With the interval, short enough for a leader to keep its Lease.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of times that one request may move to another server.
const MAX_RESENDS: u32 = 2;
const ENDPOINTS_PATH: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
const ABANDONED: &str = "the server stopped responding, and another connection is now in use";

/// A connection to whichever of a cluster's API servers responds.
///
/// # Expected flow
/// From the first request on, it reads the Endpoints `default/kubernetes` every 2 s, which both
/// names the other servers and shows that this one has a quorum. If that fails or takes 3 s, it
/// probes all known servers and moves to the first that responds. Probing ends when this value and
/// its clients are dropped.
///
/// # Guarantees
/// In addition to those of [`connect`](crate::connect):
/// - On a move, the watches and requests in flight on the old server end at once.
/// - A read is sent again to the new server. A write or an upgrade is sent again only if no
///   connection was made; otherwise it fails, with an error that says it may have been applied.
/// - It never moves to a server of another cluster, or to one that went back in time.
/// - Servers are learned only if the configuration uses HTTPS and names its CA. Up to 16 are kept.
///
/// # Caveats
/// A user who may not read the Endpoints learns no servers, and probes `/readyz`.
#[derive(Clone)]
pub struct Failover(Arc<Shared>);

struct Shared {
    env: Env,
    guard: ClusterGuard,
    state: Mutex<State>,
    monitor: Once,
    /// Starts the next probe early.
    suspicion: Arc<Notify>,
    /// The URLs that the live servers advertise, once a probe has succeeded.
    #[cfg(feature = "worker")]
    live: Latest<Option<Vec<Uri>>>,
}

struct State {
    config: Config,
    servers: Servers,
    session: Session,
    /// Cancelled when the next round of probes has ended.
    next_round: Cancel,
    /// Cancelled when this machine loses the address that its connections may use.
    #[cfg(feature = "worker")]
    address_lost: Cancel,
}

/// The use of one server.
#[derive(Clone)]
struct Session {
    url: Uri,
    transport: Client,
    abandoned: Cancel,
}

impl fmt::Debug for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Failover").field(&self.server()).finish()
    }
}

impl Failover {
    /// Creates a connection to the first of `servers`, or to the server of `config` if there are
    /// none. `file` keeps the learned servers for the next start. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// As [`connect`](crate::connect).
    pub fn new(
        env: &Env,
        config: Config,
        servers: &[String],
        file: Option<PathBuf>,
    ) -> Result<Self, kube::Error> {
        Self::guarded(env, config, servers, file, ClusterGuard::new())
    }

    /// Creates a connection that uses only the servers which `guard` accepts.
    #[doc(hidden)]
    pub fn guarded(
        env: &Env,
        config: Config,
        servers: &[String],
        file: Option<PathBuf>,
        guard: ClusterGuard,
    ) -> Result<Self, kube::Error> {
        let parse = |text: &String| super::server_url(text.trim());
        let mut given = servers.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        if given.is_empty() {
            given.push(parse(&server_name(&config.cluster_url))?);
        }
        let state = State {
            session: Session::new(&guard, &config, given[0].clone())?,
            servers: Servers::load(given, file.filter(|_| may_learn(&config))),
            config,
            next_round: Cancel::new(),
            #[cfg(feature = "worker")]
            address_lost: Cancel::new(),
        };
        Ok(Self(Arc::new(Shared {
            env: env.clone(),
            guard,
            state: Mutex::new(state),
            monitor: Once::new(),
            suspicion: Arc::default(),
            #[cfg(feature = "worker")]
            live: Latest::new(None),
        })))
    }

    /// Returns a client that always uses the current server and credentials.
    pub fn client(&self) -> Client {
        let shared = self.0.clone();
        let send = service_fn(move |request| {
            let shared = shared.clone();
            async move {
                let (response, abandoned) = shared.send(request).await?;
                let (head, body) = response.into_parts();
                let abandoned = Box::pin(async move { abandoned.cancelled().await });
                let frames = BodyStream::new(body).take_until(abandoned);
                // A body that was cut short must not look complete.
                let frames = stream::unfold(frames, |mut frames| async move {
                    let error = |()| Err(kube::Error::Service(ABANDONED.into()));
                    let next = frames.next().await;
                    Some((next.or_else(|| frames.take_result().map(error))?, frames))
                });
                Ok::<_, BoxError>(Response::from_parts(head, StreamBody::new(frames.fuse())))
            }
        });
        let namespace = self.0.lock().config.default_namespace.clone();
        Remote::new(&self.0.env, None, Client::new(send, &namespace)).into_client(namespace)
    }

    /// Returns the URL of the server in use.
    pub fn server(&self) -> String {
        server_name(&self.0.lock().session.url)
    }

    /// Uses the credentials and the CA of `config` for all further requests. Its URL is ignored.
    ///
    /// # Errors
    /// Fails if they are unusable. The previous ones then stay in use.
    pub fn set_credentials(&self, config: Config) -> Result<(), kube::Error> {
        let mut state = self.0.lock();
        state.session.transport =
            Session::new(&self.0.guard, &config, state.session.url.clone())?.transport;
        state.config = config;
        Ok(())
    }
}

#[cfg(feature = "worker")]
impl Failover {
    pub(crate) fn url(&self) -> Uri {
        self.0.lock().session.url.clone()
    }

    /// Returns the URLs that the live servers advertise. They are `None` before the first probe, and
    /// empty only if there have never been any.
    pub(crate) fn live_servers(&self) -> Latest<Option<Vec<Uri>>> {
        self.0.live.clone()
    }

    /// Returns a client for `url` with the current credentials and connections of its own, and the
    /// signal of the next [`reconnect`](Self::reconnect). It neither retries nor has a time limit.
    pub(crate) fn connect_to(&self, url: &Uri) -> Result<(Client, Cancel), kube::Error> {
        let state = self.0.lock();
        let session = Session::new(&self.0.guard, &state.config, url.clone())?;
        Ok((session.transport, state.address_lost.clone()))
    }

    /// Ends the connections and the requests in flight, after this machine has lost the address
    /// that they may use.
    pub(crate) fn reconnect(&self) {
        let mut state = self.0.lock();
        std::mem::take(&mut state.address_lost).cancel();
        // The same configuration has made the current session.
        if let Ok(session) = Session::new(&self.0.guard, &state.config, state.session.url.clone()) {
            let old = std::mem::replace(&mut state.session, session);
            old.abandoned.cancel();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the response, and the signal that its server has been abandoned.
    async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<(Response<Body>, Cancel), BoxError> {
        self.monitor.call_once(|| {
            self.env
                .spawn("failover", monitor(Arc::downgrade(&self)))
                .detach();
        });
        let (head, mut body) = request.into_parts();
        // An exec is a GET, but runs a command.
        let is_read = head.method.is_safe() && !head.headers.contains_key(UPGRADE);
        let mut resends = 0;
        loop {
            let session = self.lock().session.clone();
            let copy = body.try_clone();
            let error = luthier_env::select! {
                sent = session.transport.send(Request::from_parts(head.clone(), body)) => match sent {
                    Ok(response) => return Ok((response, session.abandoned.clone())),
                    Err(error) => error,
                },
                () = session.abandoned.cancelled() => kube::Error::Service(ABANDONED.into()),
            };
            self.suspicion.notify_one();
            let failure = format!("{}: {}", server_name(&session.url), cause(&error));
            if !is_read && !is_unsent(&error) && Refusal::of(&error).is_none() {
                return Err(format!("{failure}; the request may have been applied").into());
            }
            let has_moved = resends < MAX_RESENDS && self.moves_from(&session).await;
            (body, resends) = (copy.filter(|_| has_moved).ok_or(failure)?, resends + 1);
        }
    }

    /// Waits for the next round of probes, and returns whether it found another server.
    async fn moves_from(&self, session: &Session) -> bool {
        if self.lock().servers.all().len() < 2 {
            return false;
        }
        let round = self.lock().next_round.clone();
        self.suspicion.notify_one();
        luthier_env::select! {
            () = session.abandoned.cancelled() => true,
            () = round.cancelled() => session.abandoned.is_cancelled(),
        }
    }

    /// Probes the current server and, if that fails, moves to one that responds.
    async fn probe_round(&self) {
        let current = self.lock().session.clone();
        let Err(why) = self.probe(&current).await else {
            return;
        };
        let urls = self.lock().servers.all();
        if urls.len() < 2 {
            return;
        }
        let config = self.lock().config.clone();
        let probe = |url| {
            let session = Session::new(&self.guard, &config, url);
            async move { self.probe(&session.map_err(|e| cause(&e))?).await }
        };
        let Some((url, ())) = Search::new(&self.env, urls).next(probe).await else {
            return;
        };
        let mut state = self.lock();
        // The probe's session is not reused, because the credentials may have changed since.
        if url != current.url
            && let Ok(session) = Session::new(&self.guard, &state.config, url)
        {
            let (old, new) = (server_name(&current.url), server_name(&session.url));
            warn!("moving to the API server at {new}, because {old} failed: {why}");
            state.session = session;
            current.abandoned.cancel();
        }
    }

    /// Records the live servers. An empty list replaces no other: the last server withdraws its
    /// address when it restarts.
    #[cfg(feature = "worker")]
    fn set_live(&self, urls: Vec<Uri>) {
        let known = self.live.get();
        if known.is_none_or(|known| !urls.is_empty() && known != urls) {
            self.live.set(Some(urls));
        }
    }

    async fn probe(&self, session: &Session) -> Result<(), String> {
        let exchange = async {
            let (status, body) = session.get(ENDPOINTS_PATH).await?;
            #[cfg(feature = "worker")]
            if matches!(status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) {
                self.set_live(Vec::new());
            }
            if status == StatusCode::FORBIDDEN {
                return Ok(session.get("/readyz").await?.0);
            }
            let mut state = self.lock();
            if may_learn(&state.config)
                && let Ok(endpoints) = serde_json::from_slice(&body)
            {
                state.servers.learn(&endpoints);
                #[cfg(feature = "worker")]
                self.set_live(state.servers.live(&endpoints));
            }
            Ok(status)
        };
        match self.env.timeout(PROBE_TIMEOUT, exchange).await {
            Ok(Ok(status)) if status.is_server_error() || status == StatusCode::UNAUTHORIZED => {
                Err(status.to_string())
            }
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(cause(&error)),
            Err(_) => Err(format!("no response within {PROBE_TIMEOUT:?}")),
        }
    }
}

impl Session {
    fn new(guard: &ClusterGuard, config: &Config, url: Uri) -> Result<Self, kube::Error> {
        let mut config = config.clone();
        config.cluster_url = url.clone();
        Ok(Self {
            url,
            transport: guard.client(transport::client(&config)?),
            abandoned: Cancel::new(),
        })
    }

    async fn get(&self, path: &str) -> Result<(StatusCode, Vec<u8>), kube::Error> {
        let request = Request::get(path)
            .body(Body::empty())
            .map_err(kube::Error::HttpError)?;
        let (head, body) = self.transport.send(request).await?.into_parts();
        Ok((head.status, body.collect_bytes().await?.into()))
    }
}

async fn monitor(shared: Weak<Shared>) {
    while let Some(shared) = shared.upgrade() {
        let round = std::mem::replace(&mut shared.lock().next_round, Cancel::new());
        shared.probe_round().await;
        round.cancel();
        let (env, suspicion) = (shared.env.clone(), shared.suspicion.clone());
        drop(shared);
        env.sleep(MIN_PROBE_INTERVAL).await;
        let _ = env
            .timeout(PROBE_INTERVAL - MIN_PROBE_INTERVAL, suspicion.notified())
            .await;
    }
}

/// Returns whether a learned server must prove that it is the cluster's before it gets credentials.
fn may_learn(config: &Config) -> bool {
    let has_authority = config.root_cert.is_some() || config.root_cert_file.is_some();
    has_authority
        && !config.accept_invalid_certs
        && config.cluster_url.scheme_str() == Some("https")
}

/// Returns whether the request failed before any of it was sent.
fn is_unsent(error: &kube::Error) -> bool {
    match error {
        kube::Error::Service(error) => error.downcast_ref().is_some_and(legacy::Error::is_connect),
        kube::Error::Auth(_) => true,
        _ => false,
    }
}
