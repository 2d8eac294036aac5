//! Real clusters from the facade: its example program, and workers in the test's own process.

mod parts;

use crate::{
    containers::{self, IMAGE},
    sandbox::built_program,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, api::LogParams, runtime::wait::await_condition};
use luthier::{
    ClusterNetwork, ControlPlane, ErrorKind, Worker,
    env::Env,
    net::{self, MemoryIpam, MemoryServices},
    runtime::{self, ContainerRuntime, NetworkOwner, Shim},
    worker::{Event, RuntimeKind},
};
use luthier_lab::require;
use serde_json::{Value, json};
use std::{
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

const TIME_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn example_runs_a_container_with_an_address_and_keeps_its_state_over_a_restart() {
    let source = include_str!("../../../../core/cluster/examples/real-cluster.rs");
    assert_eq!(luthier_lab::manual::block("real-cluster").text, source);
    let program = built_program("examples/real-cluster");
    let sandbox = containers::sandbox();
    symlink(sandbox.data(), sandbox.path().join("luthier-data")).unwrap();
    let start = || sandbox.run_other(&program, "example", &[], "KUBECONFIG");
    let has_its_address = "address=$(kubectl get pod web -o jsonpath={.status.podIP})
        [[ $address = 10.42.* ]] && kubectl exec web -- busybox ip -o address | grep \"inet $address/\"";

    let mut example = start();
    sandbox.sh(&format!(
        "until kubectl get serviceaccount default; do sleep 0.5; done
        kubectl create secret generic kept --from-literal key=value
        kubectl run web --image {IMAGE} --command -- sh -c 'trap exit TERM; sleep 600 & wait'
        kubectl wait --for=condition=Ready pod/web --timeout 120s
        {has_its_address}"
    ));
    example.signal("INT");
    assert!(example.wait());
    assert_eq!(
        sandbox.sh("PATH=$PATH:/usr/sbin; ip -o link | wc -l"),
        "1\n"
    );

    let mut example = start();
    let kept = sandbox.sh("kubectl get secret kept -o jsonpath={.data.key} | base64 -d");
    assert_eq!(kept, "value");
    sandbox.sh(&format!("until {has_its_address}; do sleep 0.5; done"));
    example.signal("INT");
    assert!(example.wait());
}

/// Starts a control plane on loopback, in a network namespace of this thread's own.
async fn control_plane(env: &Env, dir: &Path, network: ClusterNetwork) -> ControlPlane {
    require::root();
    luthier_lab::isolate().unwrap();
    let builder = ControlPlane::builder(env.clone()).data_dir(dir.join("server"));
    let builder = builder.with_node_ip(Ipv4Addr::LOCALHOST);
    let builder = builder.with_cluster_network(network);
    builder.listen("127.0.0.1:0").start().await.unwrap()
}

/// Creates the pod `p` and waits until it is in `phase`.
async fn run_pod(env: &Env, cluster: &ControlPlane, container: Value, phase: &str) -> Pod {
    use k8s_openapi::api::core::v1::ServiceAccount;
    let accounts = Api::<ServiceAccount>::namespaced(cluster.admin(), "default");
    let exists = await_condition(accounts, "default", |a: Option<&ServiceAccount>| {
        a.is_some()
    });
    env.timeout(TIME_LIMIT, exists).await.unwrap().unwrap();
    let pods = Api::<Pod>::namespaced(cluster.admin(), "default");
    let spec = json!({ "restartPolicy": "Never", "containers": [container] });
    let pod = serde_json::from_value(json!({ "metadata": { "name": "p" }, "spec": spec })).unwrap();
    pods.create(&Default::default(), &pod).await.unwrap();
    let is_there =
        |pod: Option<&Pod>| pod.and_then(|p| p.status.as_ref()?.phase.as_deref()) == Some(phase);
    let pod = env.timeout(TIME_LIMIT, await_condition(pods, "p", is_there));
    pod.await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn worker_joins_with_its_own_runtime_and_network_and_returns_without_a_token() {
    let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
    let cluster = control_plane(&env, dir.path(), ClusterNetwork::default()).await;
    let url = format!("https://{}", cluster.address().unwrap());
    let runtime = runtime::Simulated::new(env.clone()).with_network(NetworkOwner::Agent);
    let ipam = MemoryIpam::new(["10.99.0.0/24".parse().unwrap()]);
    let network = Arc::new(net::Simulated::new(Arc::new(ipam)));
    let (runtime, services) = (Arc::new(runtime), Arc::new(MemoryServices::default()));
    let data = luthier::DataDir::open(dir.path().join("node")).unwrap();
    let builder = || {
        Worker::builder(env.clone())
            .data_dir(&data)
            .join(&url)
            .with_name("own")
            .with_address(Ipv4Addr::LOCALHOST)
            .with_label("rack", "a")
            .with_runtime(runtime.clone())
            .with_network(network.clone())
            .with_service_dataplane(services.clone())
    };
    let error = builder().start().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Join);
    assert!(error.to_string().contains("give a token"), "{error}");

    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = events.clone();
    let token = cluster.join_token(Some(TIME_LIMIT)).await.unwrap();
    let first = builder()
        .with_token(token)
        .with_progress(move |event: Event| seen.lock().unwrap().push(event.to_string()));
    let worker = first.start().await.unwrap();
    assert_eq!(
        *events.lock().unwrap(),
        [format!("joining {url}"), format!("joined {url} as own")]
    );
    env.timeout(TIME_LIMIT, worker.ready())
        .await
        .unwrap()
        .unwrap();
    let node = Api::<Node>::all(cluster.admin()).get("own").await.unwrap();
    assert_eq!(node.metadata.labels.unwrap()["rack"], "a");
    let pod = run_pod(
        &env,
        &cluster,
        json!({ "name": "c", "image": "web" }),
        "Running",
    )
    .await;
    assert_eq!(pod.status.unwrap().pod_ip.unwrap(), "10.99.0.2");
    assert_ne!(
        services.state(),
        Default::default(),
        "the Service `kubernetes`"
    );

    let second = builder().start().await.unwrap_err();
    assert!(
        second.to_string().contains("in use by a worker"),
        "{second}"
    );
    let purge = Worker::purge(&env, &data).await.unwrap_err();
    assert!(purge.to_string().contains("in use by a worker"), "{purge}");

    worker.stop().await;
    assert_eq!(runtime.views().await.unwrap().len(), 1);
    builder().start().await.unwrap().shutdown().await.unwrap();
    assert!(runtime.views().await.unwrap().is_empty());
    assert_eq!(services.state(), Default::default());
    cluster.stop().await;
    // Only nextest gives the test a process of its own. Code that asks rustls for its default
    // provider installs one here, and panics beside aws-lc-rs.
    if std::env::var_os("NEXTEST").is_some() {
        assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    }
}

#[tokio::test]
async fn local_worker_in_a_test_runs_a_host_program_once_it_is_given_a_shim() {
    let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
    let cluster = control_plane(&env, dir.path(), ClusterNetwork::default()).await;
    let builder = || {
        cluster
            .local_worker("n1")
            .with_built_in_runtime(RuntimeKind::Process.into())
    };
    luthier::run_if_asked(); // not from `main`, so it does not count
    let error = builder().start().await.unwrap_err();
    assert!(
        error.to_string().contains("luthier::run_if_asked()"),
        "{error}"
    );

    let shim = Shim::Path(env!("CARGO_BIN_EXE_luthier").into());
    let worker = builder().with_shim(shim).start().await.unwrap();
    assert!(!worker.has_pod_network());
    let container =
        json!({ "name": "c", "image": "host:/bin/sh", "command": ["/bin/sh", "-c", "echo hello"] });
    run_pod(&env, &cluster, container, "Succeeded").await;
    let pods = Api::<Pod>::namespaced(cluster.admin(), "default");
    let log = pods.logs("p", &LogParams::default()).await;
    worker.shutdown().await.unwrap();
    cluster.stop().await;
    assert_eq!(log.unwrap(), "hello\n");
}
