//! Tests of authentication by the cluster's own credentials, and of impersonation.

mod external_tests;

use crate::{
    guard_tests::{ADMIN, PODS, expect, grant, rule},
    test_fixture::{bound_pod, json_of, send, simulated, write},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_apiserver::{ApiServer, Builder, Identity};
use luthier_env::{Env, SkewedClock};
use luthier_pki::{CertificateAuthority, CertificateTemplate};
use luthier_store::MemoryStore;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";

pub(super) fn builder() -> Builder {
    let env = Env::simulated(1);
    ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
}

/// Returns a server whose clock for objects is `days` ahead of its own.
pub(super) async fn with_object_clock_ahead(days: i64) -> ApiServer {
    let env = Env::simulated(1);
    let clock = SkewedClock::new(env.clock().clone(), days * 86_400 * 1_000_000_000);
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    builder
        .with_object_clock(Arc::new(clock))
        .build()
        .await
        .unwrap()
}

pub(super) fn yaml(text: &str) -> Value {
    serde_json::from_slice(&luthier_object::wire::from_yaml(text).unwrap().0).unwrap()
}

/// Returns the user of these credentials, or `None` for 401.
async fn identify(
    api: &ApiServer,
    authorization: &str,
    certificate: Option<&[u8]>,
) -> Option<Identity> {
    let request = http::Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews")
        .header("authorization", authorization.as_bytes());
    let client = api.authenticating_client(certificate.map(bytes::Bytes::copy_from_slice));
    let info = match client
        .request_text(request.body(b"{}".to_vec()).unwrap())
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 401 => return None,
        Err(error) if error.to_string().contains("system:anonymous") => {
            return Some(Identity::anonymous());
        }
        review => yaml(&review.unwrap())["status"]["userInfo"].take(),
    };
    let mut user = Identity::new(info["username"].as_str().unwrap());
    user.groups = serde_json::from_value(info["groups"].clone()).unwrap();
    user.extra = serde_json::from_value(info["extra"].clone()).unwrap_or_default();
    Some(user)
}

async fn holder(api: &ApiServer, token: &str) -> Option<Identity> {
    identify(api, &format!("Bearer {token}"), None).await
}

/// Returns the status of a TokenReview.
async fn review(api: &ApiServer, token: &str, audiences: &[&str]) -> Value {
    let body = json!({"spec": {"token": token, "audiences": audiences}});
    write(
        api,
        "POST /apis/authentication.k8s.io/v1/tokenreviews",
        body,
    )
    .await["status"]
        .take()
}

async fn wait(api: &ApiServer, seconds: u64) {
    api.server().env.sleep(Duration::from_secs(seconds)).await;
}

/// Returns a server with the pod `p` and its account `p`.
async fn server() -> ApiServer {
    let api = simulated().await;
    bound_pod(&api, "p").await;
    api
}

async fn token(api: &ApiServer, spec: &str) -> String {
    let issued = write(
        api,
        &format!("POST {ACCOUNTS}/p/token"),
        json!({"spec": yaml(spec)}),
    )
    .await;
    issued["status"]["token"].as_str().unwrap().to_owned()
}

async fn delete(api: &ApiServer, path: &str) {
    expect(api, ADMIN, &format!("DELETE {path}"), Value::Null, 200).await;
}

#[tokio::test(start_paused = true)]
async fn only_an_invalid_bearer_token_is_rejected() {
    let api = simulated().await;
    for nobody in ["Basic YTpi", "Bearer ", "Zap x"] {
        assert_eq!(
            identify(&api, nobody, None).await,
            Some(Identity::anonymous())
        );
    }
    for bad in [
        "Bearer nonsense",
        "Bearer é",
        "Bearer eyJhbGciOiJub25lIn0.e30.",
        "bearer abcdef.0123456789abcdef",
    ] {
        assert_eq!(identify(&api, bad, None).await, None, "{bad}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_certificate_or_token_is_rejected_with_401() {
    let api = server().await;
    let (env, token) = (
        &api.server().env,
        token(&api, "expirationSeconds: 600").await,
    );
    let template = CertificateTemplate::client("ann").with_lifetime(Duration::from_secs(600));
    let issued = CertificateAuthority::create(env, "ca")
        .unwrap()
        .issue(env, &template)
        .unwrap();
    let certificate = CertificateDer::from_pem_slice(issued.chain_pem.as_bytes()).unwrap();
    for (seconds, is_valid) in [(0, true), (661, false)] {
        wait(&api, seconds).await;
        assert_eq!(holder(&api, &token).await.is_some(), is_valid);
        assert_eq!(
            identify(&api, "", Some(&certificate)).await.is_some(),
            is_valid
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cached_token_is_rejected_once_its_pod_or_account_is_gone() {
    let api = server().await;
    let (plain, bound) = (
        token(&api, "{}").await,
        token(&api, "boundObjectRef: {kind: Pod, name: p}").await,
    );
    let user = holder(&api, &bound).await.unwrap();
    assert_eq!(user.name, "system:serviceaccount:default:p");
    assert_eq!(
        user.groups,
        [
            "system:serviceaccounts",
            "system:serviceaccounts:default",
            "system:authenticated"
        ]
    );
    assert_eq!(user.extra["authentication.kubernetes.io/pod-name"], ["p"]);
    assert_eq!(user.extra["authentication.kubernetes.io/node-name"], ["n"]);

    delete(&api, &format!("{PODS}/p")).await;
    assert_eq!(
        holder(&api, &bound).await,
        Some(user),
        "the pod is still terminating"
    );
    wait(&api, 30 + 61).await;
    assert_eq!(holder(&api, &bound).await, None);
    delete(&api, &format!("{PODS}/p?gracePeriodSeconds=0")).await;
    assert_eq!(holder(&api, &bound).await, None);

    holder(&api, &plain).await.unwrap();
    delete(&api, &format!("{ACCOUNTS}/p")).await;
    assert_eq!(
        review(&api, &plain, &[]).await["error"],
        r#"[invalid bearer token, serviceaccounts "p" not found]"#
    );
    bound_pod(&api, "p").await;
    assert_eq!(
        holder(&api, &plain).await,
        None,
        "another account has its name"
    );
}

#[tokio::test(start_paused = true)]
async fn token_bound_to_a_secret_is_rejected_once_the_secret_is_deleted() {
    let api = server().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = "metadata: {name: s, annotations: {kubernetes.io/service-account.name: p}}\n\
                  type: kubernetes.io/service-account-token";
    write(&api, &format!("POST {secrets}"), yaml(secret)).await;
    let token = token(
        &api,
        "{boundObjectRef: {kind: Secret, name: s}, expirationSeconds: 4294967296}",
    )
    .await;
    for copy in [&*token, "other", &*token] {
        write(
            &api,
            &format!("PATCH {secrets}/s"),
            json!({"data": {"token": STANDARD.encode(copy)}}),
        )
        .await;
        assert_eq!(holder(&api, &token).await.is_some(), copy == token);
    }
    delete(&api, &format!("{secrets}/s")).await;
    assert_eq!(holder(&api, &token).await, None);
}

#[tokio::test(start_paused = true)]
async fn token_ends_a_minute_after_a_deletion_that_the_object_clock_has_dated() {
    for days in [7, -7] {
        let api = with_object_clock_ahead(days).await;
        let account = yaml("metadata: {name: p, finalizers: [example.com/keep]}");
        write(&api, &format!("POST {ACCOUNTS}"), account).await;
        let token = token(&api, "{}").await;
        delete(&api, &format!("{ACCOUNTS}/p")).await;

        wait(&api, 30).await;
        assert!(holder(&api, &token).await.is_some(), "{days}");
        wait(&api, 32).await;
        assert_eq!(holder(&api, &token).await, None, "{days}");
    }
}

#[tokio::test(start_paused = true)]
async fn modified_token_or_wrong_audience_is_rejected() {
    let api = server().await;
    let (good, elsewhere) = (
        token(&api, "{}").await,
        token(&api, "audiences: [vault]").await,
    );
    assert_eq!(
        review(&api, &elsewhere, &["vault", "x"]).await["audiences"],
        json!(["vault"])
    );
    assert_eq!(holder(&api, &elsewhere).await, None);
    holder(&api, &good).await.unwrap();
    let signed = good.rsplit_once('.').unwrap().0;
    let signature = elsewhere.rsplit_once('.').unwrap().1;
    assert_eq!(holder(&api, &format!("{signed}.{signature}")).await, None);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_token_authenticates_until_an_expiration_that_must_be_well_formed() {
    let api = simulated().await;
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let secret = "
        metadata: {name: bootstrap-token-abcdef}
        type: bootstrap.kubernetes.io/token
        stringData:
          token-id: abcdef
          token-secret: 0123456789abcdef
          usage-bootstrap-authentication: 'true'
          auth-extra-groups: system:bootstrappers:workers";
    write(&api, &format!("POST {secrets}"), yaml(secret)).await;
    let token = "abcdef.0123456789abcdef";
    let user = holder(&api, token).await.unwrap();
    assert_eq!(user.name, "system:bootstrap:abcdef");
    assert_eq!(
        user.groups,
        [
            "system:bootstrappers",
            "system:bootstrappers:workers",
            "system:authenticated"
        ]
    );
    assert_eq!(holder(&api, "abcdef.0123456789abcdee").await, None);
    for (expiration, is_valid) in [
        (&b""[..], true),
        (b"soon", false),
        (b"\xff", false),
        (b"2026-01-01T00:01:00Z", true),
    ] {
        let patch = json!({"data": {"expiration": STANDARD.encode(expiration)}});
        write(
            &api,
            &format!("PATCH {secrets}/bootstrap-token-abcdef"),
            patch,
        )
        .await;
        assert_eq!(
            holder(&api, token).await.is_some(),
            is_valid,
            "{expiration:?}"
        );
    }
    wait(&api, 60).await;
    assert_eq!(holder(&api, token).await, None);
}

#[tokio::test(start_paused = true)]
async fn impersonation_sets_the_user_or_reports_the_first_missing_permission() {
    let api = simulated().await;
    let line = "POST /apis/authentication.k8s.io/v1/selfsubjectreviews";
    let headers = [
        ("impersonate-user", "ann"),
        ("impersonate-group", "dev"),
        ("impersonate-extra-a%2fb", "c"),
    ];
    let expected =
        yaml("{username: ann, groups: [dev, 'system:authenticated'], extra: {a/b: [c]}}");
    assert_eq!(
        json_of(&send(&api, line, &headers, "{}").await)["status"]["userInfo"],
        expected
    );
    assert_eq!(send(&api, line, &headers[1..], "{}").await.status(), 400);
    let account = expect(&api, "system:serviceaccount:a:b", line, json!({}), 201).await;
    assert_eq!(
        account["status"]["userInfo"]["groups"][1],
        "system:serviceaccounts:a"
    );
    for (whom, mode) in [
        ("bob", "user-info"),
        ("system:serviceaccount:a:b", "serviceaccount"),
        ("system:node:n", "arbitrary-node"),
    ] {
        let request = http::Request::get(PODS)
            .header("impersonate-user", whom)
            .body(Vec::new())
            .unwrap();
        let error = api
            .client(Identity::new("ann"))
            .request_text(request)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("cannot impersonate-on:{mode}:list")),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn denied_impersonation_is_reported_in_the_mode_that_last_succeeded() {
    let api = simulated().await;
    let mut only_bob = rule(&["impersonate"], "users");
    only_bob["resourceNames"] = json!(["bob"]);
    grant(&api, "ann", "", only_bob).await;
    let client = api.client(Identity::new("ann"));
    let act_as = |whom: &str| {
        let request = http::Request::get("/api").header("impersonate-user", whom);
        client.request_text(request.body(Vec::new()).unwrap())
    };
    act_as("bob").await.unwrap();
    let error = act_as("eve").await.unwrap_err().to_string();
    assert!(error.contains("cannot impersonate resource"), "{error}");
}
