//! A machine that joined stays known to its cluster, however long it runs.

use k8s_openapi::api::{authentication::v1::SelfSubjectReview, rbac::v1::ClusterRoleBinding};
use kube::{Api, Client, api::PostParams};
use luthier::{
    ControlPlane, Join,
    apiserver::authentication::Authenticator,
    env::{Cancel, Env, Skewed},
    pki::{Directory, Template, server_config},
};
use serde_json::json;
use std::{fs, sync::Arc, time::Duration};
use tokio::net::TcpListener;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Who the API takes the client for, and by which certificate.
async fn seen(client: &Client) -> (String, Vec<String>) {
    let question = SelfSubjectReview::default();
    let answer = Api::all(client.clone())
        .create(&PostParams::default(), &question)
        .await;
    let user = answer.expect("it is known").status.unwrap_or_default();
    let user = user.user_info.unwrap_or_default();
    let mut extra = user.extra.unwrap_or_default();
    let certificate = extra.remove("authentication.kubernetes.io/credential-id");
    (
        user.username.unwrap_or_default(),
        certificate.expect("it showed one"),
    )
}

#[tokio::test]
async fn a_node_gets_its_next_certificate_by_the_last() {
    let env = Env::real();
    let folder = tempfile::tempdir().expect("a folder");
    let pki = Directory::open(env.clone(), folder.path().join("master")).expect("an authority");
    let authority = pki.authority().certificate_pem().to_owned();

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it listens");
    let authenticator = Authenticator::new(pki.token_key().clone());
    let cluster = ControlPlane::builder(env.clone())
        .with_api(|api| api.with_authenticator(authenticator))
        .with_authority(pki.authority().clone())
        .start()
        .await
        .expect("starts");
    let own = Template::server("kube-apiserver", ["127.0.0.1"]);
    let shown = pki.identity("kube-apiserver", &own).expect("signed");
    let tls = server_config(&env, &shown, &authority).expect("good certificates");
    let (api, end) = (cluster.api().clone(), Cancel::new());
    let stop = end.clone();
    let serving = env.spawn("https", async move {
        api.serve(listener, Some(tls), stop).await;
    });
    let binding = json!({
        "metadata": { "name": "renewal" },
        "subjects": [{ "kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": "system:nodes" }],
        "roleRef": {
            "kind": "ClusterRole",
            "apiGroup": "rbac.authorization.k8s.io",
            "name": "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        },
    });
    let binding: ClusterRoleBinding = serde_json::from_value(binding).expect("a binding");
    let bindings = Api::all(cluster.admin());
    bindings
        .create(&PostParams::default(), &binding)
        .await
        .expect("is valid");

    // As a join by token leaves it
    let kept = folder.path().join("worker");
    fs::create_dir(&kept).expect("a folder");
    fs::write(kept.join("authority.pem"), &authority).expect("written");
    let first = pki
        .authority()
        .issue(&env, &Template::kubelet_client("worker"));
    first
        .and_then(|c| c.save(&kept.join("node-worker")))
        .expect("signed");
    let join = Join::new(format!("https://{address}"), "worker", vec![], &kept);
    let joined = join.run(&env).await.expect("goes on as the node");
    let (client, first) = (joined.client.clone(), seen(&joined.client).await);
    assert_eq!(first.0, "system:node:worker");
    let due = join.renew(&env, &joined).await.expect("nothing to do");
    assert!(due > YEAR / 2 && due < YEAR);
    assert_eq!(seen(&client).await, first);

    let clock = Skewed::new(env.clock().clone(), due.as_nanos() as i64);
    let later = env.node("later", Some(Arc::new(clock)));
    join.renew(&later, &joined).await.expect("signed again");
    let second = seen(&client).await;
    assert_eq!(second.0, first.0);
    assert_ne!(second.1, first.1);

    cluster.stop().await;
    end.cancel();
    let _ = serving.await;
}
