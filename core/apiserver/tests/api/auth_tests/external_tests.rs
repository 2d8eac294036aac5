//! Tests of OpenID Connect, and of the authentication and authorization webhooks.

use super::*;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use kube::client::Body;
use luthier_apiserver::{Access, LocalServices, Oidc, ReviewWebhook};
use luthier_pki::TokenKey;
use std::{convert::Infallible, sync::Mutex};
use tempfile::NamedTempFile;

const URL: &str = "https://idp.test";
const CONFIG: &str = include_str!("authentication.yaml");
const KUBECONFIG: &str = "
clusters: [{name: c, cluster: {server: 'https://idp.test/review'}}]
users: [{name: u, user: {token: secret}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x";

/// The service at [`URL`]: its response, and the bodies that it received. A response of null never
/// comes, and a string is an error. The flag moves its keys.
#[derive(Clone, Default)]
struct Peer(Arc<Mutex<(Value, Vec<Value>)>>, bool);

impl Peer {
    async fn start(&self, access: Access) -> Result<ApiServer, String> {
        let services = LocalServices::default();
        let peer = self.clone();
        services.insert_url(
            URL,
            tower::service_fn(move |request| peer.clone().serve(request)),
        );
        builder()
            .with_local_services(services)
            .with_access(access)
            .build()
            .await
            .map_err(|error| error.to_string())
    }

    async fn serve(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        if request.uri().path() == "/keys" && self.1 {
            let moved = http::Response::builder()
                .status(302)
                .header("location", "new/keys");
            return Ok(moved.body(Body::empty()).unwrap());
        }
        let mut response = json!({"issuer": URL, "jwks_uri": format!("{URL}/keys")});
        if request.uri().path() != "/.well-known/openid-configuration" {
            let body = request.into_body().collect_bytes().await.unwrap();
            let mut state = self.0.lock().unwrap();
            state
                .1
                .push(serde_json::from_slice(&body).unwrap_or_default());
            response = state.0.clone();
        }
        if response.is_null() {
            std::future::pending::<()>().await;
        }
        let code = if response.is_string() { 400 } else { 200 };
        let body = response.to_string().into_bytes().into();
        Ok(http::Response::builder().status(code).body(body).unwrap())
    }

    fn responds(&self, text: &str) {
        self.0.lock().unwrap().0 = yaml(text);
    }

    fn received(&self) -> Vec<Value> {
        std::mem::take(&mut self.0.lock().unwrap().1)
    }

    /// Replaces the issuer's keys by a new one.
    fn rotate(&self) -> TokenKey {
        let key = TokenKey::generate().unwrap();
        let [x, y] = [key.point().0, key.point().1].map(|part| BASE64.encode(part));
        self.responds(
            &json!({"keys": [{"kty": "EC", "kid": key.id(), "x": x, "y": y}]}).to_string(),
        );
        key
    }
}

fn file(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

/// Signs the claims of a valid token, with these changes.
fn sign(key: &TokenKey, changes: &str) -> String {
    let mut claims = yaml("{aud: k, sub: s, exp: 1800000000, email: ann@a.io, roles: 'a,b'}");
    claims["iss"] = URL.into();
    claims
        .as_object_mut()
        .unwrap()
        .append(yaml(changes).as_object_mut().unwrap());
    let signed = [json!({"alg": "ES256", "kid": key.id()}), claims]
        .map(|part| BASE64.encode(part.to_string()))
        .join(".");
    format!(
        "{signed}.{}",
        BASE64.encode(key.sign(signed.as_bytes()).unwrap())
    )
}

async fn assert_rejected(api: &ApiServer, token: &str, cause: &str) {
    let status = review(api, token, &[]).await;
    assert!(
        status["error"].to_string().contains(cause) && status["authenticated"] != true,
        "{cause}: {status}"
    );
}

/// OpenSSL made the signatures in the file.
#[tokio::test(start_paused = true)]
async fn id_token_is_accepted_only_with_a_configured_algorithm_and_its_own_signature() {
    let peer = Peer::default();
    let text = include_str!("signatures.json");
    peer.responds(text);
    let tokens = yaml(text)["tokens"].as_object().unwrap().clone();
    let oidc = Oidc::new(URL, "k");
    let by_default = peer
        .start(Access::default().with_oidc(oidc.clone()))
        .await
        .unwrap();
    let api = peer
        .start(Access::default().with_oidc(oidc.with_signing_algorithms(tokens.keys())))
        .await
        .unwrap();
    for (algorithm, token) in &tokens {
        let token = token.as_str().unwrap();
        assert_eq!(
            holder(&api, token).await.unwrap().name,
            "https://idp.test#ann"
        );
        assert_eq!(
            holder(&by_default, token).await.is_some(),
            algorithm == "RS256"
        );
        for (other, cause) in [
            (&**algorithm, "no key"),
            ("none", "algorithm"),
            ("HS256", "algorithm"),
        ] {
            let header = BASE64.encode(json!({"alg": other, "typ": "JWT"}).to_string());
            assert_rejected(
                &api,
                &format!("{header}.{}", token.split_once('.').unwrap().1),
                cause,
            )
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn id_token_with_a_wrong_claim_is_rejected() {
    let peer = Peer::default();
    let key = peer.rotate();
    let oidc = Oidc::new(URL, "k").with_signing_algorithms(["ES256"]);
    let oidc = oidc
        .with_username_claim("email")
        .with_groups_claim("groups", "idp:")
        .with_required_claim("sub", "s");
    let api = peer.start(Access::default().with_oidc(oidc)).await.unwrap();
    let now = api.server().env.wall().0 / 1_000_000_000;
    let brief = sign(
        &key,
        &format!("{{groups: dev, aud: [x, k], exp: {}}}", now + 3),
    );
    assert_eq!(
        holder(&api, &brief).await,
        Some(Identity::new("ann@a.io").group("idp:dev"))
    );
    assert_ne!(
        review(&api, &brief, &["vault"]).await["authenticated"],
        true
    );
    wait(&api, 3).await;
    assert_rejected(&api, &brief, "expired").await;
    for (change, cause) in [
        ("iss: other", "invalid bearer token"),
        ("aud: other", "audience"),
        ("exp: null", "must be a number"),
        ("exp: NaN", "must be a number"),
        ("nbf: 1799999999", "not valid yet"),
        ("sub: t", "must be"),
        ("email: 1", "must be a string"),
        ("email_verified: 'true'", "not verified"),
        ("groups: [1]", "list of strings"),
        ("_claim_names: {groups: elsewhere}", "distributed"),
    ] {
        assert_rejected(&api, &sign(&key, change), cause).await;
    }
}

#[tokio::test(start_paused = true)]
async fn issuer_whose_keys_have_moved_is_followed() {
    let peer = Peer(Arc::default(), true);
    let token = sign(&peer.rotate(), "{}");
    let oidc = Oidc::new(URL, "k").with_signing_algorithms(["ES256"]);
    let api = peer.start(Access::default().with_oidc(oidc)).await.unwrap();
    assert_eq!(
        holder(&api, &token).await.unwrap().name,
        "https://idp.test#s"
    );
}

#[tokio::test(start_paused = true)]
async fn issuers_keys_follow_a_rotation_and_outlast_an_outage() {
    let peer = Peer::default();
    let config = file(CONFIG);
    peer.responds("{}");
    let api = peer
        .start(Access::default().with_authentication_config(config.path()))
        .await
        .unwrap();
    let foreign = sign(&TokenKey::generate().unwrap(), "{}");
    assert_rejected(&api, &foreign, "no list of keys").await;
    let first = sign(&peer.rotate(), "{}");
    holder(&api, &first).await.unwrap();
    let second = sign(&peer.rotate(), "{}");
    wait(&api, 311).await;
    assert_eq!(holder(&api, &first).await, None);

    peer.received();
    let flood = futures::future::join_all((0..50).map(|_| holder(&api, &foreign))).await;
    assert!(flood.iter().all(Option::is_none) && peer.received().len() <= 2);
    peer.responds("null");
    wait(&api, 330).await;
    holder(&api, &second).await.unwrap();
    assert!(
        api.server()
            .env
            .health()
            .failure("oidc")
            .unwrap()
            .contains(URL)
    );
}

#[tokio::test(start_paused = true)]
async fn authentication_configuration_maps_claims_and_enforces_its_rules() {
    let peer = Peer::default();
    let config = file(CONFIG);
    let key = peer.rotate();
    let api = peer
        .start(Access::default().with_authentication_config(config.path()))
        .await
        .unwrap();
    let user = "
        username: ann@a.io
        uid: s
        groups: ['idp:a', 'idp:b', 'system:authenticated']
        extra: {example.com/tenant: [t], authentication.kubernetes.io/credential-id: [JTI=j]}";
    assert_eq!(
        review(&api, &sign(&key, "{tenant: t, jti: j}"), &[]).await["user"],
        yaml(user)
    );
    for (change, cause) in [
        ("email_verified: false", "must be verified"),
        ("email: system:admin", "is reserved"),
        ("email: ''", "empty"),
        ("roles: 1", "claims.roles"),
    ] {
        assert_rejected(&api, &sign(&key, change), cause).await;
    }
    for (path, code) in [("/livez", 200), ("/version", 401)] {
        let request = http::Request::get(path).body(Body::empty()).unwrap();
        assert_eq!(
            api.authenticating_client(None)
                .send(request)
                .await
                .unwrap()
                .status(),
            code
        );
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_or_unsupported_access_setting_fails_the_start() {
    for (text, from, to, cause) in [
        (
            CONFIG,
            "userValidationRules",
            "userRules",
            "jwt[0].userRules: is not supported",
        ),
        (
            CONFIG,
            "audienceMatchPolicy",
            "egressSelectorType",
            "is not supported",
        ),
        (CONFIG, "https:", "http:", "must be an https URL"),
        (CONFIG, "email_verified", "other", "claims.email_verified"),
        (CONFIG, "user.username", "user.name", "compilation failed"),
        (CONFIG, "example.com/", "a.k8s.io/", "reserves"),
        (
            CONFIG,
            "enabled: true",
            "enabled: false",
            "anonymous.enabled",
        ),
        (CONFIG, "anonymous:", "---\nanonymous:", "several"),
        (CONFIG, "anonymous:", "jwt:", "jwt"),
        (KUBECONFIG, "token:", "exec:", "users[0].user.exec"),
        (KUBECONFIG, "user: u", "user: v", "there is no user"),
        (
            KUBECONFIG,
            "{server",
            "{certificate-authority: absent.pem, server",
            "absent.pem",
        ),
    ] {
        let file = file(&text.replace(from, to));
        let access = if text == CONFIG {
            Access::default().with_authentication_config(file.path())
        } else {
            Access::default().with_authorization_webhook(ReviewWebhook::new(file.path()))
        };
        let error = Peer::default().start(access).await.unwrap_err();
        assert!(error.contains(cause), "{to}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn anonymous_auth_is_set_by_the_option_or_the_file_but_not_both() {
    for (enabled, code) in [(true, 200), (false, 401)] {
        let access = Access::default().with_anonymous_auth(enabled);
        let api = Peer::default().start(access.clone()).await.unwrap();
        let request = http::Request::get("/livez").body(Body::empty()).unwrap();
        let response = api.authenticating_client(None).send(request).await.unwrap();
        assert_eq!(response.status(), code);

        let config = file(CONFIG);
        let both = access.with_authentication_config(config.path());
        let error = Peer::default().start(both).await.unwrap_err();
        assert!(error.contains("`with_anonymous_auth`"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn error_of_a_token_webhook_that_repeats_the_token_is_not_quoted() {
    let peer = Peer::default();
    let config = file(KUBECONFIG);
    let access = Access::default().with_authentication_webhook(ReviewWebhook::new(config.path()));
    let api = peer.start(access).await.unwrap();
    peer.responds("cannot read s3cret");
    let error = review(&api, "s3cret", &[]).await["error"].to_string();
    assert!(
        error.contains("400") && !error.contains("s3cret"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn token_webhook_is_cached_held_to_audiences_and_fails_closed() {
    let peer = Peer::default();
    let config = file(KUBECONFIG);
    let api = peer
        .start(Access::default().with_authentication_webhook(ReviewWebhook::new(config.path())))
        .await
        .unwrap();
    peer.responds("status: {authenticated: true, user: {username: ann, groups: [dev]}}");
    for _ in 0..2 {
        assert_eq!(
            holder(&api, "a").await,
            Some(Identity::new("ann").group("dev"))
        );
    }
    let calls = peer.received();
    assert!(
        calls.len() == 1 && calls[0]["spec"]["token"] == "a",
        "{calls:?}"
    );

    peer.responds("null");
    wait(&api, 120).await;
    assert_rejected(&api, "a", URL).await;
    peer.responds("status: {authenticated: true, user: {username: ann}, audiences: [vault]}");
    assert_rejected(&api, "a", "invalid for the target audiences").await;
    assert_eq!(review(&api, "a", &["vault"]).await["authenticated"], true);
    peer.responds("status: {user: {username: ann}}");
    assert_eq!(holder(&api, "b").await, None);
}

#[tokio::test(start_paused = true)]
async fn authorization_webhook_decides_after_rbac_is_cached_and_fails_closed() {
    let peer = Peer::default();
    let config = file(KUBECONFIG);
    let api = peer
        .start(Access::default().with_authorization_webhook(ReviewWebhook::new(config.path())))
        .await
        .unwrap();
    let list = format!("GET {PODS}?labelSelector=a%3Db");
    peer.responds("status: {allowed: true}");
    for line in ["GET /version", &list, &list] {
        expect(&api, "ann", line, Value::Null, 200).await;
    }
    let spec = "
        user: ann
        group: ['system:authenticated']
        resourceAttributes:
          {namespace: default, verb: list, version: v1, resource: pods,
           labelSelector: {requirements: [{key: a, operator: In, values: [b]}]}}";
    let calls = peer.received();
    assert_eq!((calls.len(), &calls[0]["spec"]), (1, &yaml(spec)));
    let role = yaml("{metadata: {name: r}, rules: [{verbs: ['*'], nonResourceURLs: ['*']}]}");
    expect(
        &api,
        "ann",
        "POST /apis/rbac.authorization.k8s.io/v1/clusterroles",
        role,
        201,
    )
    .await;
    assert_eq!(
        peer.received()[1]["spec"]["resourceAttributes"]["verb"],
        "escalate"
    );

    peer.responds("status: {allowed: true, denied: true, reason: closed}");
    let line = "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = expect(
        &api,
        "ann",
        line,
        yaml("spec: {resourceAttributes: {verb: get}}"),
        201,
    )
    .await;
    assert_eq!(
        review["status"],
        yaml("{allowed: false, denied: true, reason: closed}")
    );
    peer.responds("null");
    wait(&api, 300).await;
    expect(&api, "ann", &list, Value::Null, 500).await;
    let review = expect(
        &api,
        "ann",
        line,
        yaml("spec: {resourceAttributes: {verb: get}}"),
        201,
    )
    .await;
    assert_eq!(review["status"]["allowed"], false);
    assert!(review["status"]["evaluationError"].is_string());
}

#[tokio::test(start_paused = true)]
async fn invalid_oidc_setting_is_named_by_its_method() {
    let valid = || Oidc::new(URL, "k");
    let pem = file("no certificate");
    for (oidc, setting) in [
        (Oidc::new("http://idp.test", "k"), "the URL in `Oidc::new`"),
        (Oidc::new(URL, ""), "the client ID in `Oidc::new`"),
        (valid().with_ca_file(pem.path()), "with_ca_file`"),
        (valid().with_username_claim(""), "with_username_claim`"),
        (valid().with_required_claim("", "a"), "with_required_claim`"),
    ] {
        let access = Access::default().with_oidc(oidc);
        let error = Peer::default().start(access).await.unwrap_err();
        assert!(error.contains(&format!("{setting}: ")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn mistyped_response_of_a_token_webhook_authenticates_no_user() {
    let peer = Peer::default();
    let config = file(KUBECONFIG);
    let access = Access::default().with_authentication_webhook(ReviewWebhook::new(config.path()));
    let api = peer.start(access).await.unwrap();

    for response in [
        "status: {authenticated: true, user: {username: ann}, audiences: vault}",
        "status: {authenticated: true, user: {username: ann, groups: [1]}}",
        "{kind: Pod, status: {authenticated: true, user: {username: ann}}}",
        "{apiVersion: v1, status: {authenticated: true, user: {username: ann}}}",
    ] {
        peer.responds(response);
        assert_rejected(&api, "a", "is no TokenReview").await;
    }
}

#[tokio::test(start_paused = true)]
async fn authorization_webhook_that_fails_or_mistypes_its_response_allows_nothing() {
    let peer = Peer::default();
    let config = file(KUBECONFIG);
    let access = Access::default().with_authorization_webhook(ReviewWebhook::new(config.path()));
    let api = peer.start(access).await.unwrap();

    for (response, calls) in [
        ("status: {allowed: true, denied: 'true'}", 1),
        ("{kind: TokenReview, status: {allowed: true}}", 1),
        ("an error", 5),
    ] {
        peer.responds(response);
        expect(&api, "ann", &format!("GET {PODS}"), Value::Null, 500).await;
        assert_eq!(peer.received().len(), calls, "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn numbers_in_claims_are_doubles_in_cel() {
    let config = file(&format!(
        "
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer: {{url: '{URL}', audiences: [k]}}
  claimMappings: {{username: {{claim: sub, prefix: ''}}}}
  claimValidationRules:
  - {{expression: 'claims.iat + 3600.0 >= claims.exp', message: too long}}
  - {{expression: 'type(claims.a.b[0]) == double'}}"
    ));
    let peer = Peer::default();
    let key = peer.rotate();
    let access = Access::default().with_authentication_config(config.path());
    let api = peer.start(access).await.unwrap();

    let short = sign(&key, "{iat: 1799999000, a: {b: [1]}}");
    assert_eq!(review(&api, &short, &[]).await["authenticated"], true);
    let long = sign(&key, "{iat: 1700000000, a: {b: [1]}}");
    assert_rejected(&api, &long, "too long").await;
}
