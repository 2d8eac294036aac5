//! Real servers of which one has a wrong clock, in real time, on the loopback interface.

use super::start::raft_options;
use crate::{Builder, ControlPlane};
use k8s_openapi::api::{
    batch::v1::Job,
    coordination::v1::Lease,
    core::v1::{ConfigMap, Endpoints, Secret},
};
use kube::{Api, Client, Config};
use luthier_env::{Env, SkewedClock};
use serde_json::json;
use std::{net::Ipv4Addr, sync::Arc, time::Duration};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3600);
const WEEK_NANOS: i64 = 7 * 86_400 * 1_000_000_000;

/// Servers that each have a clock of their own. The first runs the controllers.
struct Servers {
    env: Env,
    dir: TempDir,
    clocks: [Arc<SkewedClock>; 3],
    running: Vec<ControlPlane>,
}

impl Servers {
    async fn start(count: usize) -> Self {
        let env = Env::real();
        let clock = |_| Arc::new(SkewedClock::new(env.clock().clone(), 0));
        let mut servers = Self {
            clocks: std::array::from_fn(clock),
            dir: tempfile::tempdir().unwrap(),
            running: vec![],
            env,
        };
        let first = servers.builder(0).start().await.unwrap();
        servers.running.push(first);
        servers.until_first_leads().await;

        for index in 1..count {
            servers.join(servers.builder(index)).await;
        }
        servers
    }

    async fn join(&mut self, builder: Builder) {
        let invitation = self.running[0].invite_server(None).await.unwrap();
        let builder = builder.join(invitation.server).with_token(invitation.token);
        self.running.push(builder.start().await.unwrap());
        self.until_first_leads().await;
    }

    async fn until_first_leads(&self) {
        let is_led = async || self.leader(0).await.starts_with("s0");
        self.until("the first server leads", is_led).await;
    }

    fn builder(&self, index: usize) -> Builder {
        let name = format!("s{index}");
        let env = self.env.node(&name, Some(self.clocks[index].clone()));
        ControlPlane::builder(env)
            .data_dir(self.dir.path().join(&name))
            .listen("127.0.0.1:0")
            .with_node_ip(Ipv4Addr::LOCALHOST)
            .with_node_name(name)
            .with_peer_port(0)
    }

    /// Returns the holder of the controllers' Lease, as the server `index` has it.
    async fn leader(&self, index: usize) -> String {
        let leases = Api::<Lease>::namespaced(self.running[index].admin(), "kube-system");
        let lease = leases.get("kube-controller-manager").await.ok();
        let holder = lease.and_then(|it| it.spec?.holder_identity);
        holder.unwrap_or_default()
    }

    /// Creates a join token on the server `index`, and returns the name of its Secret.
    async fn create_token(&self, index: usize, ttl: Duration) -> String {
        let token = self.running[index].join_token(Some(ttl)).await.unwrap();
        format!("bootstrap-token-{}", token.id())
    }

    async fn has_secret(&self, index: usize, name: &str) -> bool {
        let secrets = Api::<Secret>::namespaced(self.running[index].admin(), "kube-system");
        secrets.get_opt(name).await.unwrap().is_some()
    }

    /// Connects over HTTPS, with the right time.
    fn remote(&self, index: usize) -> Client {
        let file = crate::parse_kubeconfig(self.running[index].kubeconfig().unwrap());
        crate::connect(&self.env, Config::try_from(file.unwrap()).unwrap()).unwrap()
    }

    async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        let polling = async {
            while !holds().await {
                self.env.sleep(Duration::from_millis(100)).await;
            }
        };
        self.env.timeout(TIMEOUT, polling).await.expect(what);
    }

    async fn until_disputed(&self, index: usize) {
        let env = self.running[index].env();
        let is_shown = async || env.health().failure("clock").is_some();
        self.until("the dispute is reported", is_shown).await;
    }

    async fn stop(self) {
        futures::future::join_all(self.running.into_iter().map(ControlPlane::stop)).await;
    }
}

async fn write(client: Client) -> kube::Result<ConfigMap> {
    let map = json!({ "metadata": { "generateName": "map-" } });
    let maps = Api::<ConfigMap>::namespaced(client, "default");
    let map = serde_json::from_value(map).unwrap();
    maps.create(&Default::default(), &map).await
}

fn is_unavailable<T>(result: &kube::Result<T>) -> bool {
    matches!(result, Err(kube::Error::Api(status)) if status.code == 503)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_is_a_week_ahead_among_three_hands_over_and_writes_nothing() {
    let servers = Servers::start(3).await;
    let token = servers.create_token(0, HOUR).await;
    let wrong = &servers.running[0];

    servers.clocks[0].jump(WEEK_NANOS);
    assert!(is_unavailable(&write(wrong.admin()).await));
    // Agents move to another server if this read fails.
    let endpoints = Api::<Endpoints>::namespaced(wrong.admin(), "default");
    assert!(is_unavailable(&endpoints.get("kubernetes").await));

    let has_moved = async || matches!(servers.leader(1).await.get(..2), Some("s1" | "s2"));
    servers.until("another server leads", has_moved).await;
    write(servers.remote(1)).await.unwrap();
    assert!(servers.has_secret(1, &token).await);
    let is_shown = async || {
        let failure = servers.running[1].env().health().failure("servers");
        failure.is_some_and(|it| it.contains("s0") && it.contains("quarantined"))
    };
    servers.until("the others report it", is_shown).await;

    servers.clocks[0].jump(-WEEK_NANOS);
    write(servers.remote(0)).await.unwrap();
    servers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_restarts_a_week_ahead_serves_once_its_clock_is_set() {
    let mut servers = Servers::start(3).await;
    servers.running.pop().unwrap().stop().await;
    servers.clocks[2].jump(WEEK_NANOS);
    let restarted = servers.builder(2).start().await.unwrap();
    servers.running.push(restarted);
    let is_refused = async || is_unavailable(&write(servers.running[2].admin()).await);
    servers.until("it refuses writes", is_refused).await;

    servers.clocks[2].jump(-WEEK_NANOS);
    write(servers.remote(2)).await.unwrap();
    servers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_stays_while_the_steadier_of_two_clocks_is_ahead() {
    let servers = Servers::start(2).await;
    // The first clock is then the steadier one, and on it a new token of the second has expired.
    servers.clocks[1].jump(-WEEK_NANOS);
    let is_read = async || {
        servers.running[0]
            .env()
            .health()
            .failure("servers")
            .is_some()
    };
    servers.until("the first has read the jump", is_read).await;

    let token = servers.create_token(1, HOUR).await;
    let short = servers.create_token(1, Duration::from_secs(1)).await;
    let is_gone = async || !servers.has_secret(0, &short).await;
    servers.until("the cleaner has run", is_gone).await;

    servers.until_disputed(1).await;
    assert!(servers.leader(1).await.starts_with("s0"));
    write(servers.running[1].admin()).await.unwrap();
    assert!(servers.has_secret(1, &token).await);
    servers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_whose_clock_jumps_dates_a_job_by_the_time_in_use() {
    let mut servers = Servers::start(1).await;
    servers.join(servers.builder(1).without_controllers()).await;
    servers.clocks[0].jump(WEEK_NANOS);
    servers.until_disputed(0).await;
    write(servers.remote(0)).await.unwrap();

    let container = json!({ "name": "main", "image": "job" });
    let template = json!({ "spec": { "restartPolicy": "Never", "containers": [container] } });
    let job = json!({ "metadata": { "name": "job" }, "spec": { "template": template } });
    let job = serde_json::from_value(job).unwrap();
    let jobs = Api::<Job>::namespaced(servers.running[0].admin(), "default");
    let created = jobs.create(&Default::default(), &job).await.unwrap();
    let start_time = async || jobs.get("job").await.unwrap().status?.start_time;
    let has_started = async || start_time().await.is_some();
    servers.until("the Job has started", has_started).await;

    let now = luthier_kube::time(servers.env.wall()).0;
    for time in [created.metadata.creation_timestamp, start_time().await] {
        let offset = now.duration_since(time.unwrap().0);
        assert!(offset.unsigned_abs() < TIMEOUT, "{offset:?}");
    }
    servers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_server_with_an_open_peer_port_follows_its_own_clock() {
    let servers = Servers::start(1).await;
    servers.running[0].invite_server(None).await.unwrap();
    servers.clocks[0].jump(WEEK_NANOS);
    let ttl = Some(Duration::from_secs(1));
    let token = servers.running[0].join_token(ttl).await.unwrap();

    let name = format!("bootstrap-token-{}", token.id());
    let is_gone = async || !servers.has_secret(0, &name).await;
    servers.until("the token is deleted", is_gone).await;
    servers.stop().await;
}

#[tokio::test]
async fn store_removes_lost_voters_unless_that_is_turned_off() {
    let builder = || ControlPlane::builder(Env::real());
    let removes = |builder: Builder| raft_options(&builder.server).removes_lost_voters;
    assert!(removes(builder()));
    assert!(!removes(builder().with_lost_voter_removal(false)));
}
