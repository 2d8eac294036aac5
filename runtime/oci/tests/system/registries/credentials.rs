//! Authentication, the recipients of credentials, and access to private images.

use super::{
    docker_registry::{authority, issue, publish, start},
    image::Image,
    mock::{Mock, Reply},
    node::{Node, assert_fails, login, pull},
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use futures::{FutureExt, future::ready};
use luthier_runtime::{
    Auth, ContainerRuntime,
    ImageFailure::Unauthorized,
    ImageService, PullRequest, RuntimeWrapper, Simulated, Wrapped,
    testing::{Fault, ShellFixture, TestResult, strict_test_cases},
};
use luthier_runtime_oci::Images;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::json;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};
use tokio::sync::Semaphore;

const NAME: &str = "127.0.0.1:5000/app:1";
/// The user `u` with the password `secret`.
const HTPASSWD: &str = "u:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";
const BASIC: &str = "Basic dTpzZWNyZXQ=";

#[tokio::test]
async fn private_image_is_usable_only_with_credentials_that_pulled_it() {
    let node = Node::new(&["docker-registry"]);
    let image = Image::of(&["private"]);
    publish(&node, "app", "1", &image);
    node.write("htpasswd", HTPASSWD);
    let settings = [
        ("AUTH_HTPASSWD_REALM", "r"),
        ("AUTH_HTPASSWD_PATH", "htpasswd"),
    ];
    let _registry = start(&node, 5000, &settings).await;
    let pulled = node.images("").pull(&login(NAME, "u", "secret")).await;
    assert_eq!(pulled.unwrap(), image.id);
    let images = node.images("");
    let by_digest = format!("127.0.0.1:5000/app@{}", image.digest);
    for name in [NAME, &by_digest, &image.id] {
        assert!(
            images
                .status(name)
                .await
                .unwrap()
                .unwrap()
                .needs_credentials
        );
        for local in [false, true] {
            for refused in [PullRequest::new(name), login(name, "u", "wrong")] {
                let pulled = images.pull(&refused.with_local_only(local)).await;
                assert_fails(pulled, Unauthorized, "");
            }
            let accepted = login(name, "u", "secret").with_local_only(local);
            assert_eq!(images.pull(&accepted).await.unwrap(), image.id);
        }
    }
    assert_fails(pull(&images, NAME).await, Unauthorized, "401 Unauthorized");
    let images =
        node.images("configs: {'127.0.0.1:5000': {auth: {username: u, password: secret}}}");
    assert_eq!(pull(&images, NAME).await.unwrap(), image.id);
    assert!(
        !images
            .status(NAME)
            .await
            .unwrap()
            .unwrap()
            .needs_credentials
    );
}

/// The image store beside a runtime that needs no cleanup.
#[derive(Debug)]
struct OnlyImages(Simulated, Images);

impl RuntimeWrapper for OnlyImages {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.0
    }

    fn images(&self) -> Option<&dyn ImageService> {
        Some(&self.1)
    }
}

#[tokio::test]
async fn image_store_keeps_the_contract_for_credentials() {
    let node = Node::new(&["docker-registry"]);
    publish(&node, "app", "1", &Image::of(&["private"]));
    node.write("htpasswd", HTPASSWD);
    let settings = [
        ("AUTH_HTPASSWD_REALM", "r"),
        ("AUTH_HTPASSWD_PATH", "htpasswd"),
    ];
    let _registry = start(&node, 5000, &settings).await;

    let runtime = OnlyImages(Simulated::new(node.env.clone()), node.images(""));
    let runtime: Arc<dyn ContainerRuntime> = Arc::new(Wrapped(runtime));
    let open = move || ready(Ok(runtime.clone())).boxed();
    let fixture = ShellFixture::new(node.env.clone(), NAME, node.path("logs"), open).await;
    let fixture = fixture
        .unwrap()
        .with_private_image(login(NAME, "u", "secret"));

    let mut cases = strict_test_cases().into_iter();
    let case = cases.find(|case| case.lie == Fault::NoCredentials).unwrap();
    assert_eq!(case.check(Arc::new(fixture)).await, TestResult::Passed);
    eprintln!("CLAUSE ContainerRuntime | oci | yes | {}", case.name);
}

/// Returns a token for `app`, signed by `signer.key`.
fn token(node: &Node) -> String {
    let read = |name: &str| std::fs::read_to_string(node.path(name)).unwrap();
    let (key, random) = (read("signer.key"), ring::rand::SystemRandom::new());
    let key = rcgen::KeyPair::from_pem(&key).unwrap().serialize_der();
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key, &random).unwrap();
    let certificate = read("signer.crt");
    let certificate: String = certificate.lines().filter(|l| !l.contains('-')).collect();
    let access = json!([{"type": "repository", "name": "app", "actions": ["pull"]}]);
    let claims = json!({"iss": "i", "aud": "s", "exp": 1u64 << 36, "access": access});
    let parts = [json!({"alg": "ES256", "x5c": [certificate]}), claims];
    let signed = (parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))).join(".");
    let signature = key.sign(&random, signed.as_bytes()).unwrap();
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

#[tokio::test]
async fn token_service_takes_passwords_and_identity_tokens() {
    let node = Node::new(&["docker-registry"]);
    let image = Image::of(&["private"]);
    publish(&node, "app", "1", &image);
    issue(
        &node,
        &authority(&node, "ca", 4000),
        "signer",
        "signer.test",
    );
    let token = token(&node);
    let issued = token.clone();
    let service = Mock::start(&node, "127.0.0.1:5001", move |r| {
        match (&*r.method, r.authorization()) {
            ("GET", BASIC) => Reply::body(json!({"token": issued}).to_string()),
            ("GET", "") => Reply::body(r#"{"token": "anonymous"}"#),
            ("POST", _) if r.body.ends_with("&refresh_token=a%2Bb") => {
                Reply::body(json!({"access_token": issued}).to_string())
            }
            _ => Reply::status(401),
        }
    });
    let service = service.await;
    let settings = [
        ("AUTH_TOKEN_REALM", "http://127.0.0.1:5001/token"),
        ("AUTH_TOKEN_SERVICE", "s"),
        ("AUTH_TOKEN_ISSUER", "i"),
        ("AUTH_TOKEN_ROOTCERTBUNDLE", "ca.crt"),
    ];
    let _registry = start(&node, 5000, &settings).await;
    let images = node.images("");
    for auth in [
        Auth::Basic("u".into(), "secret".into()),
        Auth::Identity("a+b".into()),
        Auth::Bearer(token),
    ] {
        let pulled = images.pull(&PullRequest::new(NAME).with_auth(auth)).await;
        assert_eq!(pulled.unwrap(), image.id);
    }
    let targets: Vec<_> = service.requests("").into_iter().map(|r| r.target).collect();
    let get = "/token?service=s&scope=repository%3Aapp%3Apull";
    assert_eq!(targets, [get, "/token"]);
    assert_fails(pull(&images, NAME).await, Unauthorized, "/manifests/1: 401");
    let refused = images.pull(&login(NAME, "u", "wrong")).await;
    assert_fails(refused, Unauthorized, "token request");
}

#[tokio::test]
async fn expired_token_is_renewed_during_a_pull() {
    let node = Node::new(&[]);
    let (image, issued) = (Image::of(&["content"]), AtomicUsize::new(0));
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        let valid = usize::from(r.target.contains("/blobs/"));
        if r.target.starts_with("/token") {
            let token = issued.fetch_add(1, Ordering::Relaxed).to_string();
            Reply::body(json!({ "token": token }).to_string())
        } else if r.authorization() == format!("Bearer {valid}") {
            Reply::Default
        } else {
            Reply::challenge(r#"Bearer realm="http://127.0.0.1:5000/token""#)
        }
    });
    mock.await.publish("1", &image);
    assert_eq!(pull(&node.images(""), NAME).await.unwrap(), image.id);
}

#[tokio::test]
async fn target_of_a_redirect_gets_no_credentials_even_if_it_asks() {
    let node = Node::new(&[]);
    let image = Image::of(&["elsewhere"]);
    // Another host, and another port of the same host
    for (i, storage) in ["127.0.0.2:5000", "127.0.0.1:5001"].into_iter().enumerate() {
        let realm = format!(r#"Bearer realm="http://{storage}/token""#);
        let other = Mock::start(&node, storage, move |r| match r.target.split('/').nth(2) {
            None => Reply::body(r#"{"token": "anonymous"}"#),
            Some("basic") => Reply::challenge("Basic realm=x"),
            Some("bearer") if r.authorization().is_empty() => Reply::challenge(&realm),
            Some(_) => Reply::Default,
        });
        let other = other.await;
        other.publish("1", &image);
        let host = format!("127.0.0.1:{}", [5000, 5002][i]);
        let registry = Mock::start(&node, &host, move |r| match r.authorization() {
            BASIC if r.target.contains("/manifests/") => Reply::Default,
            BASIC => Reply::redirect(&format!("http://{storage}{}?signature=x", r.target)),
            _ => Reply::challenge("Basic realm=x"),
        });
        registry.await.publish("1", &image);
        let images = node.images("");
        let request = |repository: &str| login(&format!("{host}/{repository}:1"), "u", "secret");
        assert_eq!(images.pull(&request("open")).await.unwrap(), image.id);
        assert_eq!(images.pull(&request("bearer")).await.unwrap(), image.id);
        let refused = images.pull(&request("basic")).await;
        assert_fails(refused, Unauthorized, &format!("{}: 401", image.id));
        for request in other.requests("") {
            let sent = request.authorization();
            assert!(matches!(sent, "" | "Bearer anonymous"), "{request:?}");
        }
    }
}

#[tokio::test]
async fn pull_without_credentials_does_not_join_one_in_progress() {
    let node = Node::new(&[]);
    let (image, gate) = (Image::of(&["private"]), Arc::new(Semaphore::new(0)));
    let (layer, held) = (image.layers[0].clone(), gate.clone());
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| match r.authorization() {
        BASIC if r.target.ends_with(&layer) => Reply::After(held.clone()),
        _ if r.target.contains("/manifests/") => Reply::Default,
        BASIC => Reply::Default,
        _ => Reply::challenge("Basic realm=x"),
    });
    let mock = mock.await;
    mock.publish("1", &image);
    let (images, accepted) = (node.images(""), login(NAME, "u", "secret"));
    let others = async {
        let downloading = || !mock.requests(&image.layers[0]).is_empty();
        node.until("the layer is requested", downloading).await;
        assert_fails(pull(&images, NAME).await, Unauthorized, "401");
        let wrong = images.pull(&login(NAME, "u", "wrong")).await;
        assert_fails(wrong, Unauthorized, "401");
        gate.close();
    };
    let (pulled, ()) = futures::future::join(images.pull(&accepted), others).await;
    assert_eq!(pulled.unwrap(), image.id);
    assert_fails(pull(&images, NAME).await, Unauthorized, "401");
}

#[tokio::test]
async fn registry_that_does_not_ask_gets_no_credentials_and_its_image_is_public() {
    let node = Node::new(&[]);
    let mock = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    mock.publish("1", &Image::of(&["public"]));
    let images = node.images("");
    images.pull(&login(NAME, "u", "secret")).await.unwrap();
    assert!(
        !images
            .status(NAME)
            .await
            .unwrap()
            .unwrap()
            .needs_credentials
    );
    assert!(
        mock.requests("")
            .iter()
            .all(|r| r.authorization().is_empty())
    );
}
