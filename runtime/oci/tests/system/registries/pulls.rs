//! References, formats, mirrors, TLS, proxies and sharing.

use super::{
    docker_registry::{authority, issue, publish, start},
    image::{ARCHITECTURE, DOCKER_LIST, Image, OCI_INDEX, gzip, tar, zstd},
    mock::{Mock, Reply},
    node::{Node, assert_fails, pull, pull_if_child},
};
use futures::future::join_all;
use luthier_runtime::{ImageFailure, ImageService, OnProgress, Progress, PullRequest};
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

#[tokio::test]
async fn tags_digests_and_indexes_resolve_to_this_platforms_image() {
    let node = Node::new(&["docker-registry"]);
    let [a, b, c] = ["gzip", "zstd", "plain"].map(|text| tar([("file", text)]));
    let own = Image::new(ARCHITECTURE, [(gzip(&a), a), (zstd(&b), b), (c.clone(), c)]);
    let docker = own.edited(|manifest| {
        manifest["mediaType"] = "application/vnd.docker.distribution.manifest.v2+json".into();
        manifest["config"]["mediaType"] = "application/vnd.docker.container.image.v1+json".into();
    });
    let foreign = Image::new("mips", []);
    let index = Image::index(OCI_INDEX, &[("mips", &foreign), (ARCHITECTURE, &own)]);
    let list = Image::index(DOCKER_LIST, &[("mips", &foreign), (ARCHITECTURE, &docker)]);
    let without = Image::index(OCI_INDEX, &[("mips", &foreign)]);
    for (tag, image) in [
        ("latest", &own),
        ("index", &index),
        ("list", &list),
        ("foreign", &foreign),
        ("without", &without),
    ] {
        publish(&node, "a/app", tag, image);
    }
    let _registry = start(&node, 5000, &[]).await;
    let (images, name) = (node.images(""), "127.0.0.1:5000/a/app");
    for (suffix, image) in [
        (format!("@{}", index.digest), &index),
        (format!(":unconfirmed@{}", own.digest), &own),
        (String::new(), &own),
        (":index".into(), &index),
        (":list".into(), &list),
    ] {
        let reference = format!("{name}{suffix}");
        assert_eq!(pull(&images, &reference).await.unwrap(), own.id, "{suffix}");
        let stored = images.status(&reference).await.unwrap().unwrap();
        assert!(stored.digests.contains(&format!("{name}@{}", image.digest)));
    }
    let tags = ["index", "latest", "list"].map(|tag| format!("{name}:{tag}"));
    assert_eq!(images.list().await.unwrap()[0].tags, tags);
    assert_eq!(node.unpacked("file"), ["gzip", "plain", "zstd"]);
    assert_eq!(pull(&images, "localhost:5000/a/app").await.unwrap(), own.id);
    for (tag, failure, reason) in [
        ("foreign", ImageFailure::WrongPlatform, "linux/mips"),
        ("without", ImageFailure::WrongPlatform, "[linux/mips]"),
        ("absent", ImageFailure::NotFound, "MANIFEST_UNKNOWN"),
    ] {
        let pulled = pull(&images, &format!("{name}:{tag}")).await;
        assert_fails(pulled, failure, reason);
    }
}

#[tokio::test]
async fn mirrors_are_tried_in_order_with_rewrites_and_path_prefixes() {
    let node = Node::new(&["docker-registry"]);
    let image = Image::of(&["mirrored"]);
    publish(&node, "cache/nginx", "1", &image);
    publish(&node, "team/app", "1", &image);
    let _registry = start(&node, 5000, &[("HTTP_PREFIX", "/hub/")]).await;
    let empty = Mock::start(&node, "127.0.0.1:5001", |_| Reply::Default).await;
    let yaml = r#"
mirrors:
  docker.io:
    endpoint: ["127.0.0.1:1", "127.0.0.1:5001", "http://127.0.0.1:5000/hub/v2"]
    rewrite: {"^library/(.*)": "cache/$1"}
  "*":
    endpoint: ["http://127.0.0.1:5000/hub/v2"]
"#;
    let registries = node.registries(yaml).with_default_endpoint(false);
    let images = node.offline().with_registries(registries);
    assert_eq!(pull(&images, "nginx:1").await.unwrap(), image.id);
    assert_eq!(pull(&images, "r.test/team/app:1").await.unwrap(), image.id);
    let tags = ["docker.io/library/nginx:1", "r.test/team/app:1"];
    assert_eq!(images.list().await.unwrap()[0].tags, tags);
    let asked: Vec<_> = empty.requests("").into_iter().map(|r| r.target).collect();
    // A HEAD, and a GET for the reason
    assert_eq!(asked, ["/v2/cache/nginx/manifests/1?ns=docker.io"; 2]);
}

#[tokio::test]
async fn default_endpoint_follows_the_mirrors_unless_it_is_disabled() {
    let node = Node::new(&[]);
    let (image, name) = (Image::of(&["origin"]), "127.0.0.1:5000/app:1");
    let origin = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    origin.publish("1", &image);
    Mock::start(&node, "127.0.0.1:5001", |_| Reply::status(503)).await;
    let yaml = "mirrors: {'*': {endpoint: ['http://127.0.0.1:5001'], rewrite: {app: other}}}";
    assert_fails(
        pull(&node.offline(), name).await,
        ImageFailure::NotFound,
        "archives",
    );
    let registries = node.registries(yaml).with_default_endpoint(false);
    let pulled = pull(&node.offline().with_registries(registries), name).await;
    assert_fails(pulled, ImageFailure::Registry, "503");
    assert!(origin.requests("").is_empty());
    assert_eq!(pull(&node.images(yaml), name).await.unwrap(), image.id);
    assert_eq!(origin.requests("")[0].target, "/v2/app/manifests/1");
}

#[tokio::test]
async fn tls_is_verified_against_the_configured_authorities() {
    let node = Node::new(&["docker-registry"]);
    let image = Image::of(&["secure"]);
    publish(&node, "app", "1", &image);
    let ca = authority(&node, "ca", 4000);
    authority(&node, "self", 4000);
    authority(&node, "expired", 2000);
    issue(&node, &ca, "server", "127.0.0.1");
    issue(&node, &ca, "elsewhere", "r.test");
    issue(&node, &ca, "client", "node.test");
    let mut registries = Vec::new();
    for (port, name) in (5000..).zip(["server", "elsewhere", "self", "expired", "server"]) {
        let (certificate, key) = (format!("{name}.crt"), format!("{name}.key"));
        let settings = [
            ("HTTP_TLS_CERTIFICATE", &*certificate),
            ("HTTP_TLS_KEY", &key),
            ("HTTP_TLS_CLIENTCAS", "[ca.crt]"),
        ];
        let used = if port == 5004 { 3 } else { 2 };
        registries.push(start(&node, port, &settings[..used]).await);
    }
    let mutual = "ca_file: ca.crt, cert_file: client.crt, key_file: client.key";
    for (port, tls, refusal) in [
        (5000, "", Some("unknown authority")),
        (5000, "ca_file: self.crt", Some("unknown authority")),
        (5000, "ca_file: ca.crt", None),
        (5000, "insecure_skip_verify: true", None),
        (5001, "ca_file: ca.crt", Some("any IP SANs")),
        (5002, "ca_file: ca.crt", Some("unknown authority")),
        (5002, "ca_file: self.crt", None),
        (5003, "ca_file: expired.crt", Some("expired")),
        (5004, "ca_file: ca.crt", Some("https://127.0.0.1:5004/")),
        (5004, mutual, None),
    ] {
        let images = node.images(&format!(
            "configs: {{'127.0.0.1:{port}': {{tls: {{{tls}}}}}}}"
        ));
        let pulled = pull(&images, &format!("127.0.0.1:{port}/app:1")).await;
        match refusal {
            Some(reason) => assert_fails(pulled, ImageFailure::Registry, reason),
            None => assert_eq!(pulled.unwrap(), image.id, "{port} {tls}"),
        }
    }
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
}

#[tokio::test]
async fn proxy_and_authorities_of_the_environment_are_used_on_request() {
    if pull_if_child().await {
        return;
    }
    let node = Node::new(&["docker-registry"]);
    let image = Image::of(&["proxied"]);
    publish(&node, "app", "1", &image);
    issue(&node, &authority(&node, "ca", 4000), "server", "r.test");
    let settings = [
        ("HTTP_TLS_CERTIFICATE", "server.crt"),
        ("HTTP_TLS_KEY", "server.key"),
    ];
    let _registry = start(&node, 5000, &settings).await;
    let proxy = Mock::start(&node, "127.0.0.1:3128", |r| match &*r.method {
        "CONNECT" => Reply::Tunnel(5000),
        _ => Reply::status(502),
    });
    let proxy = proxy.await;
    node.registries("mirrors: {r.test: {endpoint: ['http://127.0.0.1:1', 'http://m.test']}}");
    let mut child = node.child("r.test/app:1");
    child.env("ALL_PROXY", "http://u:p@127.0.0.1:3128");
    child.env("SSL_CERT_FILE", node.path("ca.crt"));
    assert!(child.status().await.unwrap().success());
    assert_eq!(node.unpacked("file"), ["proxied"]);
    let requests = proxy.requests("");
    assert_eq!(
        requests[0].target,
        "http://m.test/v2/app/manifests/1?ns=r.test"
    );
    assert_eq!(requests[1].target, "r.test:443");
    assert!((requests.iter()).all(|r| r.headers["proxy-authorization"] == "Basic dTpw"));
}

#[tokio::test]
async fn self_signed_p521_certificate_is_trusted_through_ssl_cert_file() {
    if pull_if_child().await {
        return;
    }
    let node = Node::new(&["docker-registry", "openssl"]);
    publish(&node, "app", "1", &Image::of(&["secure"]));
    let words = "req -x509 -config /dev/null -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-521 \
        -keyout self.key -out self.crt -subj /CN=registry -addext basicConstraints=CA:TRUE \
        -addext subjectAltName=IP:127.0.0.1";
    let mut openssl = std::process::Command::new("openssl");
    openssl
        .args(words.split_whitespace())
        .current_dir(node.path(""));
    assert!(openssl.output().unwrap().status.success());
    let settings = [
        ("HTTP_TLS_CERTIFICATE", "self.crt"),
        ("HTTP_TLS_KEY", "self.key"),
    ];
    let _registry = start(&node, 5000, &settings).await;

    let name = "127.0.0.1:5000/app:1";
    let untrusted = pull(&node.images(""), name).await;
    assert_fails(untrusted, ImageFailure::Registry, "unknown authority");
    let mut child = node.child(name);
    child.env("SSL_CERT_FILE", node.path("self.crt"));
    assert!(child.status().await.unwrap().success());
    assert_eq!(node.unpacked("file"), ["secure"]);
}

#[tokio::test]
async fn pull_resolves_the_tag_again_and_fetches_only_new_layers() {
    let node = Node::new(&[]);
    let (first, second) = (Image::of(&["base", "1"]), Image::of(&["base", "2"]));
    let mock = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    let (images, name) = (node.images(""), "127.0.0.1:5000/app");
    mock.publish("latest", &first);
    assert_eq!(pull(&images, name).await.unwrap(), first.id);
    let before = mock.requests("").len();
    assert_eq!(pull(&images, name).await.unwrap(), first.id);
    let methods: Vec<_> = mock
        .requests("")
        .drain(before..)
        .map(|r| r.method)
        .collect();
    assert_eq!(methods, ["HEAD"]);
    mock.publish("latest", &second);
    assert_eq!(pull(&images, name).await.unwrap(), second.id);
    assert_eq!(images.status(name).await.unwrap().unwrap().id, second.id);
    assert_eq!(mock.requests(&first.layers[0]).len(), 1);
    let old = images.status(&format!("{name}@{}", first.digest)).await;
    assert!(old.unwrap().unwrap().tags.is_empty());
}

#[tokio::test]
async fn concurrent_pulls_share_downloads_and_survive_the_first_ones_cancellation() {
    let node = Node::new(&[]);
    let (a, b) = (Image::of(&["base", "a"]), Image::of(&["base", "b"]));
    let gate = Arc::new(Semaphore::new(0));
    let (base, held) = (a.layers[0].clone(), gate.clone());
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.target.ends_with(&base) {
            Reply::After(held.clone())
        } else {
            Reply::Default
        }
    });
    let mock = mock.await;
    mock.publish("a", &a);
    mock.publish("b", &b);
    let (images, mut pulls, mut reports) = (node.images(""), Vec::new(), Vec::new());
    for tag in ["a", "a", "a", "b"] {
        let report = Arc::new(Mutex::new(Progress::default()));
        let written = report.clone();
        let progress = OnProgress::new(move |progress| *written.lock().unwrap() = progress);
        let request = PullRequest::new(format!("127.0.0.1:5000/app:{tag}"));
        let images = images.clone();
        let pull = async move { images.pull(&request.with_progress(progress)).await };
        pulls.push(node.env.spawn("pull", pull));
        let has_upper_layer = || report.lock().unwrap().done > 0;
        node.until("the pull waits for the base", has_upper_layer)
            .await;
        reports.push(report);
    }
    pulls.remove(0).abort();
    gate.close();
    let ids = join_all(pulls).await;
    let ids: Vec<_> = ids.into_iter().map(|id| id.unwrap().unwrap()).collect();
    assert_eq!(ids, [&*a.id, &a.id, &b.id]);
    for layer in a.layers.iter().chain(&b.layers) {
        assert_eq!(mock.requests(layer).len(), 1);
    }
    let total = b.layers.iter().map(|l| b.blobs[l].len() as u64).sum();
    assert_eq!(*reports[3].lock().unwrap(), Progress { done: total, total });
    assert_eq!(node.unpacked("file"), ["a", "b", "base"]);
    assert_eq!(node.count("store/ingest"), 0);
}
