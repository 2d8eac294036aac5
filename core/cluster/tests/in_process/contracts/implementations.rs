//! The implementations that need no root, under each of their consumers.

use super::{SECOND, cheapest::Cheapest, networks, runtimes, under_cluster, under_orchestrator};
use futures::FutureExt;
use kube::Api;
use luthier::{
    ErrorKind,
    env::{CancelOnDrop, Env, MemoryDisk},
    runtime::Router,
    sched::FirstFit,
    sim::run,
    store::{Limits, MemoryStore, Store, journal},
    store_etcd::{ClientOptions, EtcdServer, EtcdStore, ServerOptions},
    store_raft::{Options, RaftStore},
};
use luthier_example_custom_orchestrator::{
    FutureRuntime, LeastPodsScheduler, Program, SimpleNetwork, SimpleStore,
};
use luthier_example_redb_journal::RedbJournal;
use std::{io, net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

async fn run_under_consumers(env: &Env, store: impl Store) {
    let store = Arc::new(store);
    under_cluster::store(env, store.clone()).await;
    under_orchestrator::store(env, store).await;
}

async fn raft_store(env: &Env, disk: MemoryDisk) -> RaftStore {
    RaftStore::open_on(env, Arc::new(disk), Options::default())
        .await
        .unwrap()
}

#[test]
fn example_store_carries_the_api_server_and_the_orchestrator() {
    run(1, async |sim| {
        run_under_consumers(&sim.env, SimpleStore::default()).await;
    });
}

#[test]
fn redb_journal_carries_the_api_server_and_the_orchestrator() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("db");
    run(1, async move |sim| {
        let records = RedbJournal::open(&sim.env, &file).unwrap();
        let store = journal::open(&sim.env, records, Limits::default()).await;
        run_under_consumers(&sim.env, store.unwrap()).await;
    });
}

#[test]
fn raft_store_carries_the_api_server_and_the_orchestrator() {
    run(1, async |sim| {
        let store = raft_store(&sim.env, MemoryDisk::new()).await;
        run_under_consumers(&sim.env, store).await;
    });
}

#[test]
fn store_across_a_simulated_network_carries_the_api_server_and_the_orchestrator() {
    run(1, async |sim| {
        let store = sim.network.store("host", "db", MemoryStore::new(&sim.env));
        run_under_consumers(&sim.env, store).await;
    });
}

/// Serves `store` over the etcd protocol until the guard is dropped.
async fn serve_etcd(env: &Env, store: Arc<dyn Store>) -> (SocketAddr, CancelOnDrop) {
    let server = EtcdServer::new(env, store, ServerOptions::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let guard = CancelOnDrop::default();
    let stop = guard.0.clone();
    let serve = async move { server.serve(listener, None, stop).await };
    env.spawn("etcd", serve).detach();
    (address, guard)
}

#[tokio::test]
async fn etcd_client_carries_the_api_server_and_the_orchestrator() {
    let env = Env::real();
    let (address, _guard) = serve_etcd(&env, Arc::new(MemoryStore::new(&env))).await;
    let options = ClientOptions::new([format!("http://{address}")]);
    let client = EtcdStore::connect(&env, options).await;
    run_under_consumers(&env, client.unwrap()).await;
}

#[tokio::test]
async fn store_that_has_stopped_fails_the_probes_of_the_etcd_server() {
    let env = Env::real();
    let store = Arc::new(raft_store(&env, MemoryDisk::new()).await);
    let (address, _guard) = serve_etcd(&env, store.clone()).await;
    for code in [" 200 ", " 503 "] {
        for path in ["/health", "/livez", "/readyz"] {
            let mut socket = TcpStream::connect(address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
            socket.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            socket.read_to_string(&mut response).await.unwrap();
            assert!(response.contains(code), "{path}: {response}");
        }
        store.close().await;
    }
}

#[test]
fn store_that_has_failed_for_good_fails_livez_and_the_control_plane() {
    run(1, async |sim| {
        let disk = MemoryDisk::new();
        let store = raft_store(&sim.env, disk.clone()).await;
        let cluster = under_cluster::api_server(&sim.env, Arc::new(store)).await;
        let passes = async |path: &str| {
            let request = http::Request::get(path).body(vec![]).unwrap();
            cluster.admin().request_text(request).await.is_ok()
        };
        assert!(passes("/livez").await && cluster.failed().now_or_never().is_none());

        disk.fail(Some(io::ErrorKind::ReadOnlyFilesystem));
        let maps = Api::default_namespaced(cluster.admin());
        let map = under_cluster::config_map("a");
        maps.create(&Default::default(), &map).await.unwrap_err();

        let error = sim
            .env
            .timeout(10 * SECOND, cluster.failed())
            .await
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::Store);
        assert!(error.to_string().contains("read-only"), "{error}");
        for path in ["/livez", "/livez/etcd", "/readyz"] {
            assert!(!passes(path).await, "{path}");
        }
        assert!(passes("/livez?exclude=etcd").await);
    });
}

#[test]
fn example_runtime_and_network_work_under_the_kubelet_and_a_fleet() {
    let programs: [(&str, Program); 2] = [
        ("serve", |_, stop| stop.cancelled().map(|()| 0).boxed()),
        ("crash", |env, _| env.sleep(SECOND).map(|()| 1).boxed()),
    ];
    run(1, async move |sim| {
        let runtime = || Arc::new(FutureRuntime::new(sim.env.clone(), programs));
        let network = || Arc::new(SimpleNetwork::new("10.42.0.0/24".parse().unwrap()));
        under_cluster::node(&sim.env, runtime(), network()).await;
        under_orchestrator::node(&sim, runtime(), network()).await;
    });
}

#[test]
fn router_works_under_the_kubelet_and_a_fleet() {
    run(1, async |sim| {
        let runtime = || Arc::new(Router::new(runtimes::simulated(&sim.env)));
        under_cluster::node(&sim.env, runtime(), networks::simulated()).await;
        under_orchestrator::node(&sim, runtime(), networks::simulated()).await;
    });
}

#[test]
fn schedulers_without_plugins_work_under_a_cluster_and_the_orchestrator() {
    run(1, async |sim| {
        under_cluster::scheduler(&sim.env, || LeastPodsScheduler).await;
        under_orchestrator::scheduler(&sim.env, LeastPodsScheduler).await;
    });
    run(1, async |sim| {
        under_cluster::scheduler(&sim.env, || FirstFit).await;
        under_orchestrator::scheduler(&sim.env, FirstFit).await;
    });
    run(1, async |sim| {
        under_cluster::scheduler(&sim.env, || Cheapest).await;
        under_orchestrator::scheduler(&sim.env, Cheapest).await;
    });
}
