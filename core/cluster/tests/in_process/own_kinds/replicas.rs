//! Servers without a data directory that share one store.

use super::{Site, assert_healthy, assert_loop_and_collector_run, code, own_kinds, site, until};
use crate::builder::{named, object};
use k8s_openapi::api::{
    authentication::v1::{TokenRequest, TokenReview},
    coordination::v1::Lease,
    core::v1::{ConfigMap, Secret, ServiceAccount},
};
use kube::{Api, CustomResourceExt};
use luthier::{
    cluster::{
        ControlPlane, Env,
        api::{Encryptor, TokenAuthenticator, TokenKey},
    },
    operator::install_crds,
    store::{MemoryStore, StoreExt},
};
use luthier_sim::run;
use serde_json::json;
use std::{sync::Arc, time::Duration};

fn reconciles(server: &ControlPlane, name: &str) -> u64 {
    let all = server.metrics().snapshot();
    all.get(name).map_or(0, |counts| counts.done)
}

#[test]
fn loops_run_on_one_replica_and_move_within_three_seconds_of_its_stop() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let start = || own_kinds(&sim.env).with_store(store.clone()).start();
        let first = start().await.unwrap();
        assert_loop_and_collector_run(&first, "early").await;

        let second = start().await.unwrap();
        assert_loop_and_collector_run(&second, "shop").await;
        sim.env.sleep(Duration::from_secs(60)).await;
        let loops = ["sites", "namespace-controller"];
        assert!(loops.iter().all(|name| reconciles(&first, name) > 0));
        assert!(second.metrics().snapshot().is_empty());

        let stopped_at = sim.env.now();
        first.stop().await;
        assert_loop_and_collector_run(&second, "late").await;
        assert!(sim.env.now() - stopped_at < Duration::from_secs(3));
        assert!(loops.iter().all(|name| reconciles(&second, name) > 0));
    });
}

#[test]
fn given_election_names_the_holder() {
    run(1, async |sim| {
        let builder = own_kinds(&sim.env).with_store(Arc::new(MemoryStore::new(&sim.env)));
        let builder = builder.with_election("web-0", Duration::from_secs(5));
        let server = builder.start().await.unwrap();
        assert_loop_and_collector_run(&server, "shop").await;

        let leases = Api::<Lease>::namespaced(server.admin(), "kube-system");
        let spec = leases.get("luthier-loops").await.unwrap().spec.unwrap();
        assert_eq!(spec.holder_identity.as_deref(), Some("web-0"));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_start_together_on_an_empty_store_all_serve() {
    let store = Arc::new(MemoryStore::new(&Env::real()));
    let start = || {
        let env = Env::real();
        let builder = ControlPlane::builder(env.clone()).without_workloads();
        let builder = builder.with_store(store.clone()).listen("127.0.0.1:0");
        env.clone().spawn("replica", async move {
            let server = builder.start().await.unwrap();
            let installed = install_crds(&env, &server.admin(), [Site::crd()]).await;
            installed.unwrap();
            server
        })
    };

    let replicas = futures::future::try_join_all([start(), start(), start()]).await;

    let replicas = replicas.unwrap();
    for (index, replica) in replicas.iter().enumerate() {
        let sites = Api::<Site>::default_namespaced(replica.admin());
        let new = site(&format!("site-{index}"));
        sites.create(&Default::default(), &new).await.unwrap();
        sites.get("site-0").await.unwrap();
        assert_healthy(replica).await;
    }
    // Each start has a CA of its own, which must not pile up in the store.
    let maps = Api::<ConfigMap>::namespaced(replicas[0].admin(), "kube-system");
    let published = maps.get("extension-apiserver-authentication").await;
    assert_eq!(code(published), 404);
    futures::future::join_all(replicas.into_iter().map(ControlPlane::stop)).await;
}

#[test]
fn replicas_with_the_same_keys_read_the_secrets_and_tokens_of_each_other() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let start = async |token_key: Arc<TokenKey>| {
            let encryptor = Encryptor::new(sim.env.clone(), &[7; 32]);
            let builder = own_kinds(&sim.env).with_store(store.clone());
            let builder = builder.with_api(|api| {
                api.with_encryptor(encryptor)
                    .with_token_authenticator(TokenAuthenticator::new(token_key))
            });
            builder.start().await.unwrap()
        };
        let shared_key = Arc::new(TokenKey::generate().unwrap());
        let first = start(shared_key.clone()).await;
        let second = start(shared_key).await;
        let stranger = start(Arc::new(TokenKey::generate().unwrap())).await;
        let params = Default::default();

        let secrets = |server: &ControlPlane| Api::<Secret>::default_namespaced(server.admin());
        let created = secrets(&first).create(&params, &named("key")).await;
        assert_eq!(secrets(&second).get("key").await.unwrap(), created.unwrap());

        let accounts = Api::<ServiceAccount>::default_namespaced(first.admin());
        let exists = async || accounts.get("default").await.is_ok();
        until(&sim.env, "the account exists", exists).await;
        let request = TokenRequest::default();
        let issued = accounts.create_token_request("default", &params, &request);
        let issued = json!(issued.await.unwrap());
        let review = object(json!({ "spec": { "token": issued["status"]["token"] } }));
        for (server, is_accepted) in [(&second, true), (&stranger, false)] {
            let reviews = Api::<TokenReview>::all(server.admin());
            let reviewed = json!(reviews.create(&params, &review).await.unwrap());
            assert_eq!(reviewed["status"]["authenticated"] == true, is_accepted);
        }
    });
}

#[test]
fn replica_with_another_key_for_secrets_or_with_none_is_refused() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let start = async |key: Option<u8>| {
            let mut builder = own_kinds(&sim.env).with_store(store.clone());
            if let Some(byte) = key {
                let encryptor = Encryptor::new(sim.env.clone(), &[byte; 32]);
                builder = builder.with_api(|api| api.with_encryptor(encryptor));
            }
            builder.start().await.map_err(|error| error.to_string())
        };
        start(None).await.unwrap().stop().await;
        let _first = start(Some(1)).await.unwrap();

        for key in [Some(2), None] {
            let refusal = start(key).await.unwrap_err();
            assert!(refusal.contains("`with_encryptor`"), "{refusal}");
        }
        start(Some(1)).await.unwrap().stop().await;

        let proof = "/registry/core/secrets/kube-system/luthier-key-proof";
        store.delete(proof).await.unwrap();
        start(Some(2)).await.unwrap().stop().await;
    });
}
