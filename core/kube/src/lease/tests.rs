//! Long terms, against a server that stores one Lease, in virtual time.

use super::*;
use http::{Method, Request, Response};
use kube::client::Body;
use std::{
    convert::Infallible,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

#[derive(Clone)]
struct Cluster {
    env: Env,
    lease: Arc<Mutex<Option<Lease>>>,
    writes: Arc<AtomicUsize>,
    has_one_server: Arc<AtomicBool>,
}

impl Cluster {
    fn new() -> Self {
        Self {
            env: Env::simulated(1),
            lease: Arc::default(),
            writes: Arc::default(),
            has_one_server: Arc::new(true.into()),
        }
    }

    async fn respond(self, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        if request.method() != Method::GET {
            let body = request.into_body().collect_bytes().await.unwrap();
            *self.lease.lock().unwrap() = Some(serde_json::from_slice(&body).unwrap());
            self.writes.fetch_add(1, Ordering::Relaxed);
        }
        let missing = r#"{"status": "Failure", "message": "", "reason": "NotFound", "code": 404}"#;
        let found = self.lease.lock().unwrap().clone();
        let status = if found.is_some() { 200 } else { 404 };
        let body = found.map_or(missing.into(), |lease| serde_json::to_vec(&lease).unwrap());
        Ok(Response::builder()
            .status(status)
            .body(Body::from(body))
            .unwrap())
    }

    fn outsider(&self, holder: &str) -> LeaseElector {
        let cluster = self.clone();
        let service = tower::service_fn(move |request| cluster.clone().respond(request));
        let key = ObjectKey::new("a", "b");
        LeaseElector::new(self.env.clone(), Client::new(service, "a"), key, holder)
    }

    fn server(&self, holder: &str) -> LeaseElector {
        let has_one_server = self.has_one_server.clone();
        let is_sole = move || has_one_server.load(Ordering::Relaxed);
        self.outsider(holder).in_server(Arc::new(is_sole))
    }

    async fn is_elected_within(&self, seconds: u64, candidate: &LeaseElector) -> bool {
        let limit = Duration::from_secs(seconds);
        let elected = self.env.timeout(limit, candidate.elected()).await;
        elected.map(|term| term.lost.cancel()).is_ok()
    }

    fn lease(&self) -> Lease {
        self.lease.lock().unwrap().clone().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn sole_server_rarely_writes_and_returns_to_short_terms_when_another_joins() {
    let cluster = Cluster::new();
    let term = cluster.server("a").elected().await;
    assert!(!cluster.is_elected_within(800, &cluster.outsider("b")).await);
    assert_eq!(cluster.writes.load(Ordering::Relaxed), 5);

    cluster.has_one_server.store(false, Ordering::Relaxed);
    assert!(!cluster.is_elected_within(60, &cluster.server("c")).await);
    assert_eq!(term_of(&cluster.lease()), Duration::from_secs(15));
    assert!(!term.lost.is_cancelled());

    cluster.has_one_server.store(true, Ordering::Relaxed);
    cluster.env.sleep(Duration::from_secs(4)).await;
    assert!(sole_server::is_marked(&cluster.lease()));
}

#[tokio::test(start_paused = true)]
async fn joining_server_with_a_shorter_term_does_not_depose_a_live_one() {
    let cluster = Cluster::new();
    let term = cluster.server("a").elected().await;

    cluster.has_one_server.store(false, Ordering::Relaxed);
    let hasty = cluster.server("b").with_term(Duration::from_secs(1));
    assert!(!cluster.is_elected_within(60, &hasty).await);
    assert!(!term.lost.is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn no_server_waits_for_the_long_term_of_a_dead_one() {
    let cluster = Cluster::new();
    for holder in ["first", "first", "renamed"] {
        assert!(cluster.is_elected_within(1, &cluster.server(holder)).await);
    }

    cluster.has_one_server.store(false, Ordering::Relaxed);
    assert!(!cluster.is_elected_within(14, &cluster.server("b")).await);
    assert!(cluster.is_elected_within(20, &cluster.server("b")).await);

    // A short term is always honoured, because its holder may run outside the servers.
    cluster.has_one_server.store(true, Ordering::Relaxed);
    cluster.server("c").release_abandoned().await;
    assert!(!cluster.is_elected_within(14, &cluster.server("c")).await);
    assert!(cluster.is_elected_within(20, &cluster.server("c")).await);

    cluster.server("d").release_abandoned().await;
    assert!(cluster.is_elected_within(1, &cluster.outsider("e")).await);
}

#[tokio::test(start_paused = true)]
async fn sole_server_notices_a_deleted_or_stolen_lease_within_a_renewal_interval() {
    let cluster = Cluster::new();
    let term = cluster.server("a").elected().await;
    *cluster.lease.lock().unwrap() = None;
    cluster.env.sleep(Duration::from_secs(4)).await;
    assert_eq!(holder_of(&cluster.lease()), "a");

    let mut stolen = cluster.lease();
    stolen.spec.as_mut().unwrap().holder_identity = Some("thief".to_owned());
    *cluster.lease.lock().unwrap() = Some(stolen);
    cluster.env.sleep(Duration::from_secs(4)).await;
    assert!(term.lost.is_cancelled());
}
