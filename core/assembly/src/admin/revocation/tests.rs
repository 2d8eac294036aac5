use super::*;
use crate::{ControlPlane, Join, admin::HANG_TIMEOUT};
use futures::StreamExt;
use luthier_store::StoreExt;
use std::path::Path;

async fn start(env: &Env, dir: &Path) -> ControlPlane {
    let builder = ControlPlane::builder(env.clone()).data_dir(dir.join("server"));
    builder.listen("127.0.0.1:0").start().await.unwrap()
}

/// Returns a machine called `n1` that has a valid token.
async fn machine(cluster: &ControlPlane, folder: &Path) -> Join {
    let token = cluster.join_token(None).await.unwrap();
    Join::new(cluster.url().unwrap(), "n1", vec![], folder).with_token(token)
}

async fn register(client: &Client) -> kube::Result<Node> {
    let mut node = Node::default();
    node.metadata.name = Some("n1".into());
    node.metadata.finalizers = Some(vec!["example.com/keep".into()]);
    Api::all(client.clone())
        .create(&Default::default(), &node)
        .await
}

async fn assert_revoked(client: &Client) {
    let error = register(client).await.unwrap_err();
    assert!(error_chain(&error).contains("is revoked"), "{error}");
}

#[tokio::test]
async fn revoked_certificate_stays_rejected_after_a_restart_and_a_new_join_of_its_name() {
    let env = Env::real();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let cluster = start(&env, dir).await;
    let old = machine(&cluster, &dir.join("old")).await;
    let joined = old.run(&env).await.unwrap();
    register(&joined.client).await.unwrap();
    let nodes = Api::<Node>::all(joined.client.clone());
    let watch = nodes.watch(&Default::default(), "0").await.unwrap();

    assert!(cluster.revoke_node("n1").await.unwrap().was_registered);
    let ended = env.timeout(HANG_TIMEOUT, watch.count()).await;
    ended.expect("the open watch should end");
    old.renew_if(&env, &joined, |_| true).await.unwrap_err();
    cluster.stop().await;

    let cluster = start(&env, dir).await;
    let new = machine(&cluster, &dir.join("new")).await;
    let successor = new.run(&env).await.unwrap();
    new.renew_if(&env, &successor, |_| true).await.unwrap();
    register(&successor.client).await.unwrap();
    let serving = new.serving(&env, &successor.client).await.unwrap();
    assert!(serving.generation().is_some());
    let old = machine(&cluster, &dir.join("old")).await;
    assert_revoked(&old.run(&env).await.unwrap().client).await;

    cluster.revoke_node("n1").await.unwrap();
    assert_revoked(&new.run(&env).await.unwrap().client).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn server_or_invalid_name_is_not_revoked() {
    let cluster = ControlPlane::builder(Env::simulated(1))
        .start()
        .await
        .unwrap();
    let mut node = Node::default();
    node.metadata.name = Some("s1".into());
    node.labels_mut().insert(SERVER_LABEL.into(), "true".into());
    let nodes = Api::<Node>::all(cluster.admin());
    nodes.create(&Default::default(), &node).await.unwrap();

    for (name, cause) in [("s1", "replace the CA"), ("node/s1", "not a node's name")] {
        let error = error_chain(&cluster.revoke_node(name).await.unwrap_err());
        assert!(error.contains(cause), "{error}");
    }
    nodes.get("s1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn node_is_not_revoked_while_a_server_of_an_earlier_release_runs() {
    let builder = ControlPlane::builder(Env::simulated(1));
    let cluster = builder.start().await.unwrap();
    let store = &cluster.api().server().store;
    let key = "/registry/luthier/masterleases/192.0.2.7:6443";
    let lease =
        r#"{"kind":"MasterLease","apiVersion":"luthier","metadata":{"name":"192.0.2.7:6443"}}"#;
    store.put(key, lease).await.unwrap();
    register(&cluster.admin()).await.unwrap();

    let error = error_chain(&cluster.revoke_node("n1").await.unwrap_err());
    assert!(error.contains("192.0.2.7:6443. Upgrade"), "{error}");

    store.delete(key).await.unwrap();
    assert!(cluster.revoke_node("n1").await.unwrap().was_registered);
}
