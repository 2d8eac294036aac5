use super::*;
use crate::{ApiServer, authorization::Authorizer, request::Request, server::Server, tree::Tree};
use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue, Method};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::time::Duration;

/// Starts a server whose store has these objects, keyed by their path below `/registry/core/`.
async fn server(objects: &[(&str, Value)]) -> ApiServer {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    for (key, object) in objects {
        let key = format!("/registry/core/{key}");
        store.put(key, object.to_string()).await.unwrap();
    }
    ApiServer::builder(env, store).build().await.unwrap()
}

fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    let pair = |(name, value): &(&str, &str)| {
        let name: HeaderName = name.parse().unwrap();
        (name, HeaderValue::from_bytes(value.as_bytes()).unwrap())
    };
    pairs.iter().map(pair).collect()
}

fn ask(server: &Server, authorization: &str) -> Result<Identity> {
    let headers = headers(&[("authorization", authorization)]);
    let (view, now) = (server.view(), server.env.wall());
    server.authenticator.identify(&view, now, &headers, None)
}

fn post(uri: &str) -> Request {
    let info = crate::request::Info::new(&Method::POST, &uri.parse().unwrap(), &Default::default());
    Request::new(
        Identity::admin(),
        info,
        Default::default(),
        HeaderMap::new(),
    )
}

async fn token(server: &Server, spec: Value) -> Result<Tree> {
    let request = post("/api/v1/namespaces/a/serviceaccounts/sa/token");
    let body = Tree::from_serialize(&json!({"spec": spec})).unwrap();
    server
        .authenticator
        .request_token(server, &request, &body)
        .await
}

fn text(tree: &Tree, path: &[&str]) -> String {
    tree.str(tree.path(path).unwrap()).unwrap().into_owned()
}

fn account() -> (&'static str, Value) {
    (
        "serviceaccounts/a/sa",
        json!({"metadata": {"name": "sa", "namespace": "a", "uid": "u1"}}),
    )
}

#[tokio::test(start_paused = true)]
async fn only_an_invalid_bearer_token_is_rejected() {
    let api = server(&[]).await;
    for nobody in ["Basic YTpi", "Bearer ", "Zap x"] {
        assert_eq!(ask(api.server(), nobody).unwrap(), Identity::anonymous());
    }
    for bad in [
        "Bearer nonsense",
        "Bearer é",
        "Bearer eyJhbGciOiJub25lIn0.e30.",
        "bearer abcdef.0123456789abcdef",
    ] {
        assert_eq!(ask(api.server(), bad).unwrap_err().code, 401, "{bad}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_ends_with_its_time_its_account_and_its_pod() {
    let pod = json!({"metadata": {"name": "p", "uid": "u2"}, "spec": {"serviceAccountName": "sa", "nodeName": "n"}});
    let api = server(&[account(), ("pods/a/p", pod)]).await;
    let server = api.server();
    let bound = json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p"}});
    let plain = token(server, json!({})).await.unwrap();
    let bound = token(server, bound).await.unwrap();
    let bearer = |answer: &Tree| format!("Bearer {}", text(answer, &["status", "token"]));
    let (plain, bound) = (bearer(&plain), bearer(&bound));

    let who = ask(server, &bound).unwrap();
    assert_eq!(who.name, "system:serviceaccount:a:sa");
    assert_eq!(
        who.groups,
        [
            "system:serviceaccounts",
            "system:serviceaccounts:a",
            "system:authenticated"
        ]
    );
    assert_eq!(who.uid, "u1");
    assert_eq!(who.extra["authentication.kubernetes.io/pod-name"], ["p"]);
    assert_eq!(who.extra["authentication.kubernetes.io/node-name"], ["n"]);

    server
        .store
        .delete("/registry/core/pods/a/p")
        .await
        .unwrap();
    server.fresh().await.unwrap();
    assert_eq!(ask(server, &bound).unwrap_err().code, 401);
    ask(server, &plain).unwrap();
    server.env.sleep(Duration::from_secs(3600 + 61)).await;
    assert_eq!(ask(server, &plain).unwrap_err().code, 401);

    let again = format!(
        "Bearer {}",
        text(
            &token(server, json!({})).await.unwrap(),
            &["status", "token"]
        )
    );
    ask(server, &again).unwrap();
    let other = json!({"metadata": {"name": "sa", "namespace": "a", "uid": "u3"}});
    server
        .store
        .put("/registry/core/serviceaccounts/a/sa", other.to_string())
        .await
        .unwrap();
    server.fresh().await.unwrap();
    assert_eq!(
        ask(server, &again).unwrap_err().code,
        401,
        "another account of its name"
    );
}

#[tokio::test(start_paused = true)]
async fn modified_token_or_wrong_audience_is_rejected() {
    let api = server(&[account()]).await;
    let server = api.server();
    let elsewhere = token(server, json!({"audiences": ["vault"]}))
        .await
        .unwrap();
    let elsewhere = text(&elsewhere, &["status", "token"]);
    assert_eq!(
        ask(server, &format!("Bearer {elsewhere}"))
            .unwrap_err()
            .code,
        401
    );
    let body = json!({"spec": {"token": elsewhere, "audiences": ["vault", "x"]}});
    let review = Tree::from_serialize(&body).unwrap();
    let request = post("/apis/authentication.k8s.io/v1/tokenreviews");
    let answer = server
        .authenticator
        .review(server, &request, "TokenReview", &review)
        .unwrap();
    assert_eq!(
        text(&answer, &["status", "user", "username"]),
        "system:serviceaccount:a:sa"
    );
    let audiences = answer.path(&["status", "audiences"]).unwrap();
    assert_eq!(answer.bytes_at(audiences), br#"["vault"]"#);

    let good = text(
        &token(server, json!({})).await.unwrap(),
        &["status", "token"],
    );
    let parts: Vec<&str> = good.split('.').collect();
    let other = text(
        &token(server, json!({"expirationSeconds": 7200}))
            .await
            .unwrap(),
        &["status", "token"],
    );
    let mixed = format!(
        "{}.{}.{}",
        parts[0],
        other.split('.').nth(1).unwrap(),
        parts[2]
    );
    assert_eq!(
        ask(server, &format!("Bearer {mixed}")).unwrap_err().code,
        401
    );
}

#[tokio::test(start_paused = true)]
async fn invalid_token_requests_are_rejected() {
    let pod =
        json!({"metadata": {"name": "p", "uid": "u2"}, "spec": {"serviceAccountName": "other"}});
    let api = server(&[account(), ("pods/a/p", pod)]).await;
    let bind = |kind: &str, name: &str, uid: &str| json!({"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": name, "uid": uid}});
    for (spec, code) in [
        (json!({"expirationSeconds": 5}), 422),
        (json!({"expirationSeconds": 99_999_999_999_i64}), 422),
        (bind("Pod", "none", ""), 404),
        (bind("Pod", "p", ""), 400),
        (bind("ConfigMap", "x", ""), 400),
    ] {
        assert_eq!(
            token(api.server(), spec.clone()).await.unwrap_err().code,
            code,
            "{spec}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn bootstrap_token_authenticates_until_it_expires() {
    let data = |text: &str| STANDARD.encode(text);
    let secret = json!({
        "metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"}, "type": "bootstrap.kubernetes.io/token",
        "data": {
            "token-id": data("abcdef"), "token-secret": data("0123456789abcdef"), "usage-bootstrap-authentication": data("true"),
            "expiration": data("2026-01-01T01:00:00Z"), "auth-extra-groups": data("system:bootstrappers:workers")
        }
    });
    let api = server(&[("secrets/kube-system/bootstrap-token-abcdef", secret)]).await;
    let server = api.server();
    let who = ask(server, "Bearer abcdef.0123456789abcdef").unwrap();
    assert_eq!(who.name, "system:bootstrap:abcdef");
    assert_eq!(
        who.groups,
        [
            "system:bootstrappers",
            "system:bootstrappers:workers",
            "system:authenticated"
        ]
    );
    assert!(ask(server, "Bearer abcdef.0123456789abcdee").is_err());
    server.env.sleep(Duration::from_secs(3600)).await;
    assert!(ask(server, "Bearer abcdef.0123456789abcdef").is_err());
}

#[test]
fn impersonation_reports_the_first_missing_permission() {
    let rbac = Authorizer::default();
    let what = crate::request::Info::new(
        &Method::GET,
        &"/api/v1/namespaces/a/configmaps".parse().unwrap(),
        &Default::default(),
    );
    let as_whom = |who: &Identity, pairs: &[(&str, &str)]| {
        impersonate(&rbac, who.clone(), &what, &headers(pairs))
    };
    let admin = Identity::admin();
    let ann = as_whom(
        &admin,
        &[
            ("impersonate-user", "ann"),
            ("impersonate-group", "dev"),
            ("impersonate-extra-a%2fb", "c"),
        ],
    );
    let ann = ann.unwrap();
    assert_eq!(
        (ann.name.as_str(), &ann.groups[..]),
        (
            "ann",
            &["dev".to_owned(), "system:authenticated".into()][..]
        )
    );
    assert_eq!(ann.extra["a/b"], ["c"]);
    let account = as_whom(&admin, &[("impersonate-user", "system:serviceaccount:a:b")]).unwrap();
    assert!(account.is_in("system:serviceaccounts:a"));
    for (whom, mode) in [
        ("bob", "user-info"),
        ("system:serviceaccount:a:b", "serviceaccount"),
        ("system:node:n", "arbitrary-node"),
    ] {
        let refused = as_whom(&ann, &[("impersonate-user", whom)])
            .unwrap_err()
            .message;
        assert_eq!(
            refused,
            format!(
                r#"configmaps is forbidden: User "ann" cannot impersonate-on:{mode}:list resource "configmaps" in API group "" in the namespace "a""#
            )
        );
    }
    assert_eq!(
        as_whom(&admin, &[("impersonate-group", "dev")])
            .unwrap_err()
            .code,
        400
    );
    assert_eq!(as_whom(&ann, &[]).unwrap(), ann);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_token_with_a_malformed_expiration_is_rejected() {
    for (expiration, is_valid) in [
        (&b""[..], true),
        (&b"soon"[..], false),
        (&b"\xff"[..], false),
    ] {
        let data = json!({
            "token-id": STANDARD.encode("abcdef"),
            "token-secret": STANDARD.encode("0123456789abcdef"),
            "usage-bootstrap-authentication": STANDARD.encode("true"),
            "expiration": STANDARD.encode(expiration),
        });
        let metadata = json!({"name": "bootstrap-token-abcdef", "namespace": "kube-system"});
        let secret =
            json!({"metadata": metadata, "type": "bootstrap.kubernetes.io/token", "data": data});
        let api = server(&[("secrets/kube-system/bootstrap-token-abcdef", secret)]).await;
        let who = ask(api.server(), "Bearer abcdef.0123456789abcdef");
        assert_eq!(who.is_ok(), is_valid, "{expiration:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn token_bound_to_a_secret_is_rejected_once_the_secret_is_deleted() {
    let secret = json!({"metadata": {"name": "s", "namespace": "a", "uid": "u2"}});
    let api = server(&[account(), ("secrets/a/s", secret)]).await;
    let server = api.server();
    let bound = json!({"boundObjectRef": {"kind": "Secret", "apiVersion": "v1", "name": "s"}});
    let issued = token(server, bound).await.unwrap();
    let bearer = format!("Bearer {}", text(&issued, &["status", "token"]));
    ask(server, &bearer).unwrap();
    server
        .store
        .delete("/registry/core/secrets/a/s")
        .await
        .unwrap();
    server.fresh().await.unwrap();
    assert_eq!(ask(server, &bearer).unwrap_err().code, 401);
}
