//! Certificate renewal of a node that has joined.

use k8s_openapi::api::{authentication::v1::SelfSubjectReview, rbac::v1::ClusterRoleBinding};
use kube::{Api, Client, api::PostParams};
use luthier::{
    ControlPlane, Join,
    apiserver::authentication::Authenticator,
    env::{Cancel, Env, SkewedClock},
    pki::{CertificateTemplate, PkiDir, server_config},
};
use serde_json::json;
use std::{fs, sync::Arc, time::Duration};
use tokio::net::TcpListener;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns the user name and credential id with which the client authenticates.
async fn whoami(client: &Client) -> (String, Vec<String>) {
    let review = SelfSubjectReview::default();
    let response = Api::all(client.clone())
        .create(&PostParams::default(), &review)
        .await;
    let user = response
        .expect("the client should authenticate")
        .status
        .unwrap_or_default();
    let user = user.user_info.unwrap_or_default();
    let mut extra = user.extra.unwrap_or_default();
    let certificate = extra.remove("authentication.kubernetes.io/credential-id");
    (
        user.username.unwrap_or_default(),
        certificate.expect("the client should present a certificate"),
    )
}

#[tokio::test]
async fn node_renews_client_certificate_using_current_one() {
    let env = Env::real();
    let folder = tempfile::tempdir().expect("the directory should be created");
    let pki = PkiDir::open(env.clone(), folder.path().join("master"))
        .expect("the PKI directory should open");
    let authority = pki.authority().certificate_pem().to_owned();

    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a loopback port should be free");
    let address = listener
        .local_addr()
        .expect("the listener should have an address");
    let authenticator = Authenticator::new(pki.token_key().clone());
    let cluster = ControlPlane::builder(env.clone())
        .with_api(|api| api.with_token_authenticator(authenticator))
        .with_authority(pki.authority().clone())
        .start()
        .await
        .expect("the control plane should start");
    let template = CertificateTemplate::server("kube-apiserver", ["127.0.0.1"]);
    let identity = pki
        .identity("kube-apiserver", &template)
        .expect("the certificate should be issued");
    let tls =
        server_config(&env, &identity, &authority).expect("the TLS configuration should be valid");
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
    let binding: ClusterRoleBinding =
        serde_json::from_value(binding).expect("the binding should deserialize");
    let bindings = Api::all(cluster.admin());
    bindings
        .create(&PostParams::default(), &binding)
        .await
        .expect("the write should be accepted");

    // Create the files that a join with a token would leave.
    let agent_dir = folder.path().join("worker");
    fs::create_dir(&agent_dir).expect("the directory should be created");
    fs::write(agent_dir.join("authority.pem"), &authority).expect("the CA file should be written");
    let first = pki
        .authority()
        .issue(&env, &CertificateTemplate::kubelet_client("worker"));
    first
        .and_then(|c| c.save(&agent_dir.join("node-worker")))
        .expect("the certificate should be issued");
    let join = Join::new(format!("https://{address}"), "worker", vec![], &agent_dir);
    let joined = join
        .run(&env)
        .await
        .expect("the stored certificate should be reused");
    let (client, first) = (joined.client.clone(), whoami(&joined.client).await);
    assert_eq!(first.0, "system:node:worker");
    let due = join
        .renew(&env, &joined)
        .await
        .expect("renewal before it is due should succeed");
    assert!(due > YEAR / 2 && due < YEAR);
    assert_eq!(whoami(&client).await, first);

    let clock = SkewedClock::new(env.clock().clone(), due.as_nanos() as i64);
    let later = env.node("later", Some(Arc::new(clock)));
    join.renew(&later, &joined)
        .await
        .expect("renewal should succeed");
    let second = whoami(&client).await;
    assert_eq!(second.0, first.0);
    assert_ne!(second.1, first.1);

    cluster.stop().await;
    end.cancel();
    let _ = serving.await;
}
