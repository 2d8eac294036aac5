//! The control plane's builder: calls that add up or conflict, and the embedder's own parts.

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::{Api, Client, ResourceExt, runtime::wait::await_condition};
use luthier::{
    Builder, ControlPlane, ErrorKind,
    apiserver::encryption::Encryptor,
    controllers::Options,
    core::{Next, ReconcileEvent},
    env::Env,
    kube::{Controller, Parts},
    sched_kube::Profiles,
    server::{Datastore, ExternalEtcd, Setting},
    store::{MemoryStore, StoreExt},
};
use luthier_sim::run;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

const TERM: Duration = Duration::from_secs(15);

pub(crate) fn object<K: DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).expect("the object should deserialize")
}

pub(crate) fn named<K: DeserializeOwned>(name: &str) -> K {
    object(json!({ "metadata": { "name": name } }))
}

fn api_only(env: &Env) -> Builder {
    let builder = ControlPlane::builder(env.clone());
    builder.without_controllers().without_scheduler()
}

#[test]
fn second_with_api_keeps_the_encryptor_of_the_first() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let encryptor = Encryptor::new(sim.env.clone(), &[7; 32]);
        let builder = api_only(&sim.env).with_store(store.clone());
        let builder = builder.with_api(|api| api.with_encryptor(encryptor));
        let cluster = builder.with_api(|api| api.with_port(1234)).start().await;
        let secrets = Api::<Secret>::default_namespaced(cluster.unwrap().admin());
        secrets
            .create(&Default::default(), &named("a"))
            .await
            .unwrap();
        let stored = store.get("/registry/core/secrets/default/a").await;
        assert!(serde_json::from_slice::<Value>(&stored.unwrap().unwrap().value).is_err());
        let service = store
            .get("/registry/core/services/default/kubernetes")
            .await;
        let service: Value = serde_json::from_slice(&service.unwrap().unwrap().value).unwrap();
        assert_eq!(service["spec"]["ports"][0]["targetPort"], 1234);
    });
}

#[test]
fn dropped_control_plane_without_controllers_admits_and_lists_pods() {
    run(1, async |sim| {
        let builder = api_only(&sim.env)
            .mutate::<Pod>(|pod| drop(pod.labels_mut().insert("seen".into(), "yes".into())))
            .admit::<Pod>(|request| match &*request.object.name_any() {
                "denied" => Err("not this one".into()),
                _ => Ok(()),
            });
        let pods = Api::<Pod>::default_namespaced(builder.start().await.unwrap().admin());
        let spec = json!({ "containers": [{ "name": "c", "image": "i" }] });
        let pod = |name| object(json!({ "metadata": { "name": name }, "spec": spec }));
        pods.create(&Default::default(), &pod("a")).await.unwrap();
        let denied = pods.create(&Default::default(), &pod("denied")).await;
        assert!(denied.unwrap_err().to_string().contains("not this one"));
        let listed = pods.list(&Default::default()).await.unwrap().items;
        assert_eq!(listed.len(), 1);
        assert_eq!(listed[0].labels()["seen"], "yes");
    });
}

/// Returns a loop that copies each Secret's name to a ConfigMap, which names `master`.
fn signer(parts: &Parts, master: &'static str) -> Controller<Secret> {
    let sign = move |secret: Arc<Secret>, writer: luthier::kube::Writer| async move {
        let map = json!({ "data": { "by": master } });
        writer.apply_owned::<ConfigMap>(&*secret, map).await?;
        Ok(Next::Done)
    };
    Controller::new("signer", parts, &parts.informers.all(), sign)
}

async fn signature(client: Client, name: &str) -> String {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let created = secrets.create(&Default::default(), &named(name)).await;
    created.expect("the write should be accepted");
    let exists = |map: Option<&ConfigMap>| map.is_some();
    let map = await_condition(Api::default_namespaced(client), name, exists).await;
    let data = map.expect("the watch should not fail").and_then(|m| m.data);
    data.unwrap_or_default()["by"].clone()
}

#[test]
fn own_loop_runs_on_one_master_and_is_fenced_after_takeover() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let terms = Arc::new(Mutex::new(vec![]));
        let observed = Arc::new(AtomicU32::new(0));
        let start = async |name: &'static str| {
            let (terms, env) = (terms.clone(), sim.env.node(name, None));
            let mut builder = api_only(&env).with_store(store.clone());
            for counter in [observed.clone(), observed.clone()] {
                builder = builder.with_observer(Arc::new(move |_: &ReconcileEvent<'_>| {
                    counter.fetch_add(1, Relaxed);
                }));
            }
            let builder = builder.with_election(name, TERM).with_loop(move |parts| {
                terms.lock().unwrap().push(parts.client.clone());
                signer(parts, name)
            });
            builder.start().await.unwrap()
        };
        let a = start("a").await;
        assert_eq!(signature(a.admin(), "first").await, "a");
        let b = start("b").await;
        sim.env.sleep(TERM * 2).await;
        assert_eq!(terms.lock().unwrap().len(), 1, "only the leader has a loop");
        assert!(a.metrics().snapshot().contains_key("signer"));
        assert!(b.metrics().snapshot().is_empty());
        assert_eq!(observed.load(Relaxed), 2, "one reconcile, two observers");

        a.env().freeze();
        assert_eq!(signature(b.admin(), "second").await, "b");
        a.env().thaw();
        let stale = Api::<ConfigMap>::default_namespaced(terms.lock().unwrap()[0].clone());
        assert!(
            stale
                .create(&Default::default(), &named("late"))
                .await
                .is_err()
        );
        let maps = Api::<ConfigMap>::default_namespaced(b.admin());
        assert!(maps.get_opt("late").await.unwrap().is_none());
        assert!(b.stop().await.stragglers.is_empty());
    });
}

#[tokio::test]
async fn invalid_and_conflicting_calls_are_rejected_before_anything_is_written() {
    let (env, temp) = (Env::real(), tempfile::tempdir().unwrap());
    let dir = temp.path().join("data");
    let new = || ControlPlane::builder(env.clone());
    let simulated = || ControlPlane::builder(Env::simulated(1));
    let durable = || new().data_dir(&dir);
    let server = || durable().listen("127.0.0.1:0");
    let store = || Arc::new(MemoryStore::new(&env));
    let authority = || Arc::new(luthier::pki::CertificateAuthority::create(&env, "own").unwrap());
    let token = luthier::pki::JoinToken::new(&authority(), "abcdef", "abcdefghijkmnpqr").unwrap();
    let etcd = ExternalEtcd::new(["http://127.0.0.1:1"]);
    let ranges = Options::default().with_cluster_cidrs(["10.1.0.0/16".parse().unwrap()]);
    let unknown = Options::default().with_controllers(["deployment", "no-such-loop"]);
    let no_leases = api_only(&env).with_api(|api| api.with_groups(str::is_empty));
    #[rustfmt::skip]
    let cases = [
        (new().with_controllers(unknown), "\"no-such-loop\": it is not one of bootstrap"),
        (no_leases.with_election("a", TERM).with_loop(|p| signer(p, "a")), "coordination.k8s.io"),
        (new().with_election("", TERM), "invalid holder"),
        (durable().data_dir(temp.path().join("other")), "`data_dir` was called twice"),
        (server().listen("127.0.0.1:1"), "`listen` was called twice"),
        (new().listen("6443"), "invalid value for `listen`"),
        (durable().with_authority(authority()), "conflicts with `data_dir`"),
        (durable().with_store(store()).with_datastore(Datastore::Raft), "`with_store` conflicts"),
        (new().with_datastore(Datastore::Raft), "requires `data_dir`"),
        (new().with_datastore(Datastore::Etcd(etcd.clone())), "requires `data_dir`"),
        (durable().with_datastore(Datastore::Etcd(etcd.with_client_certificate("c", "k"))), "`with_ca_file`"),
        (new().with_service_cidr("10.1.0.0/16"), "requires `data_dir` or `listen`"),
        (new().with_changed_setting(Setting::Keys), "requires `data_dir`"),
        (durable().with_tls_san("a.example"), "requires `listen`"),
        (durable().with_kubeconfig(temp.path().join("config")), "requires `listen`"),
        (durable().join("https://127.0.0.1:1"), "`join` requires `listen`"),
        (server().with_store(store()).with_cluster_init(), "requires the Raft store"),
        (server().with_store(store()).with_peer_port(0), "`with_peer_port` requires the Raft store"),
        (durable().with_store(store()).with_etcd_user("a", "b"), "and `Datastore::Etcd`"),
        (durable().with_datastore(Datastore::Raft).with_etcd_compaction_interval(TERM), "and `Datastore::Etcd`"),
        (simulated().data_dir(&dir), "need `Env::real()`"),
        (simulated().listen("127.0.0.1:0"), "need `Env::real()`"),
        (server().with_token(token), "`with_token` requires `join`"),
        (server().with_learner(), "`with_learner` requires `join`"),
        (server().with_tls_san("a b"), "invalid value `a b`"),
        (server().with_cluster_domain("a b"), "invalid value `a b`"),
        (server().with_service_cidr("10.1.0.0"), "for `with_service_cidr`: expected a CIDR"),
        (server().with_service_node_port_range(0..=9), "expected a port range"),
        (server().with_quota_bytes(0), "pass `None`"),
        (server().with_controllers(ranges).with_cluster_cidr("10.2.0.0/16"), "remove one of them"),
    ];
    for (builder, expected) in cases {
        let error = builder.start().await.expect_err(expected);
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");
        assert!(error.to_string().contains(expected), "{expected}: {error}");
        assert_eq!(temp.path().read_dir().unwrap().count(), 0, "{expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_store_authority_controllers_scheduler_and_election_take_the_last_value() {
    let env = Env::simulated(1);
    let stores = [(); 2].map(|()| Arc::new(MemoryStore::new(&env)));
    let mut builder = ControlPlane::builder(env.clone());
    for (store, name) in stores.iter().zip(["first", "last"]) {
        let authority = luthier::pki::CertificateAuthority::create(&env, name).unwrap();
        builder = builder
            .with_store(store.clone())
            .with_authority(Arc::new(authority))
            .with_controllers(Options::default())
            .with_scheduler(Profiles::default())
            .with_election(name, TERM);
    }

    builder.start().await.unwrap().stop().await;

    let revision =
        async |store: &MemoryStore| luthier::store::Store::status(store).await.unwrap().revision;
    let unused = revision(&MemoryStore::new(&env)).await;
    assert_eq!(revision(&stores[0]).await, unused);
    assert!(revision(&stores[1]).await > unused);
}
