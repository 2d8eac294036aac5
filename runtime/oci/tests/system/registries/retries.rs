//! Pulls over links that break, and from registries that are busy.

use super::{
    image::{ARCHITECTURE, Image, tar},
    mock::{Mock, Reply, Request},
    node::{Node, assert_fails, login, pull},
};
use luthier_env::Rng;
use luthier_runtime::{ImageFailure, ImageService};
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

const NAME: &str = "127.0.0.1:5000/app:1";
const PIECE_BYTES: usize = 10_000;

/// Returns an image with one plain layer of a little over ten pieces, and that layer.
fn large_image() -> (Image, Vec<u8>) {
    let layer = tar([("file", Rng::new(1).text("abcdefgh", 10 * PIECE_BYTES))]);
    let image = Image::new(ARCHITECTURE, [(layer.clone(), layer.clone())]);
    (image, layer)
}

/// Responds to a range request, and closes the connection after one piece.
fn piece(layer: &[u8], request: &Request) -> Reply {
    let first = request.offset();
    let head = format!(
        "206 -\r\ncontent-range: bytes {first}-{}/{}\r\ncontent-length: {}",
        layer.len() - 1,
        layer.len(),
        layer.len() - first
    );
    Reply::Raw(
        head,
        layer[first..].iter().copied().take(PIECE_BYTES).collect(),
    )
}

#[tokio::test]
async fn broken_download_resumes_however_the_server_treats_ranges() {
    let node = Node::new(&[]);
    let (image, layer) = large_image();
    let digest = image.layers[0].clone();
    let served = AtomicUsize::new(0);
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if !r.target.ends_with(&digest) {
            return Reply::Default;
        }
        let is_odd = served.fetch_add(1, Relaxed) % 2 == 1;
        let first = r.offset();
        let end = (first + PIECE_BYTES).min(layer.len());
        let range =
            |from: usize| format!("content-range: bytes {from}-{}/{}", end - 1, layer.len());
        match r.target.split('/').nth(2).unwrap() {
            "cut" => piece(&layer, r),
            "busy" if is_odd => Reply::status(503),
            "busy" => piece(&layer, r),
            "capped" => Reply::With(206, range(first), layer[first..end].into()),
            "early" => Reply::With(206, range(first / 2), layer[first / 2..end].into()),
            "unmeasured" => Reply::Raw(
                format!("200 -\r\n{}", range(first)),
                layer[first..end].into(),
            ),
            "ignored" | "stalled" if first > 0 => Reply::Default,
            "ignored" => Reply::CutOff,
            "stalled" => Reply::Stall,
            "refused" if first > 0 => Reply::status(416),
            "refused" if served.load(Relaxed) > 1000 => Reply::Default,
            "refused" => {
                served.store(1000, Relaxed);
                Reply::CutOff
            }
            _ => Reply::With(206, range(end - 1), layer[end - 1..end].into()),
        }
    });
    let mock = mock.await;
    mock.publish("1", &image);

    let impatient = node
        .registries("")
        .with_idle_timeout(Duration::from_secs(1));
    let impatient = node.offline().with_registries(impatient);
    let patient = node.images("");
    for server in [
        "cut",
        "busy",
        "capped",
        "early",
        "unmeasured",
        "ignored",
        "stalled",
        "refused",
    ] {
        let images = if server == "stalled" {
            &impatient
        } else {
            &patient
        };
        let pulled = pull(images, &format!("127.0.0.1:5000/{server}:1")).await;
        assert_eq!(pulled.expect(server), image.id);
        images.remove(&image.id).await.unwrap();
    }
    let requests = mock.requests(&format!("/cut/blobs/{}", image.layers[0]));
    let offsets = Vec::from_iter(requests.iter().map(Request::offset));
    assert_eq!(offsets, Vec::from_iter((0..=10).map(|i| i * PIECE_BYTES)));

    let skipping = pull(&patient, "127.0.0.1:5000/skipping:1").await;
    assert_fails(skipping, ImageFailure::Registry, "does not include byte 0");
}

#[tokio::test]
async fn resumption_gets_a_new_token_and_a_new_signed_redirect() {
    let node = Node::new(&[]);
    let (image, layer) = large_image();
    // Each piece ends the validity of the token and the signature that fetched it
    let epoch = Arc::new(AtomicUsize::new(0));
    let current = epoch.clone();
    let storage = Mock::start(&node, "127.0.0.1:5001", move |r| {
        if r.target != format!("/?signature={}", current.load(Relaxed)) {
            return Reply::status(403);
        }
        current.fetch_add(1, Relaxed);
        piece(&layer, r)
    });
    let storage = storage.await;
    let digest = image.layers[0].clone();
    let registry = Mock::start(&node, "127.0.0.1:5000", move |r| {
        let now = epoch.load(Relaxed);
        if r.target.starts_with("/token") {
            return Reply::body(format!(r#"{{"token": "{now}"}}"#));
        }
        let is_valid = r.authorization() == format!("Bearer {now}");
        if is_valid && r.target.ends_with(&digest) {
            Reply::redirect(&format!("http://127.0.0.1:5001/?signature={now}"))
        } else if is_valid {
            Reply::Default
        } else if now % 2 == 1 && !r.authorization().is_empty() {
            Reply::status(403)
        } else {
            Reply::challenge(r#"Bearer realm="http://127.0.0.1:5000/token""#)
        }
    });
    registry.await.publish("1", &image);

    assert_eq!(pull(&node.images(""), NAME).await.unwrap(), image.id);
    let requests = storage.requests("");
    assert_eq!(requests.len(), 11);
    assert!(requests.iter().all(|r| r.authorization().is_empty()));
}

#[tokio::test]
async fn download_survives_a_restart_of_the_registry() {
    let node = Node::new(&[]);
    let (image, _) = large_image();
    let digest = image.layers[0].clone();
    // The blob's host is down at first, as the registry itself would be
    let registry = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.target.ends_with(&digest) {
            Reply::redirect(&format!("http://127.0.0.1:5001{}", r.target))
        } else {
            Reply::Default
        }
    });
    let registry = registry.await;
    registry.publish("1", &image);

    let registries = node
        .registries("")
        .with_retry_delay(Duration::from_millis(200));
    let images = node.offline().with_registries(registries);
    let restart = async {
        let has_retried = || registry.requests(&image.layers[0]).len() > 1;
        node.until("the pull has retried", has_retried).await;
        (Mock::start(&node, "127.0.0.1:5001", |_| Reply::Default).await).publish("1", &image);
    };
    let (pulled, ()) = futures::future::join(pull(&images, NAME), restart).await;
    assert_eq!(pulled.unwrap(), image.id);
}

#[tokio::test]
async fn each_request_of_a_pull_is_repeated_after_transient_failures() {
    let node = Node::new(&[]);
    let image = Image::of(&["content"]);
    let seen = Mutex::new(Vec::new());
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        let is_token = r.target.starts_with("/token");
        if !is_token && r.authorization().is_empty() {
            return Reply::challenge(r#"Bearer realm="http://127.0.0.1:5000/token""#);
        }
        let mut seen = seen.lock().unwrap();
        let request = (r.method.clone(), r.target.clone());
        let earlier = seen.iter().filter(|other| **other == request).count();
        seen.push(request);
        match (earlier, is_token, &*r.method) {
            (0, true, _) => Reply::status(502),
            (_, true, _) => Reply::body(r#"{"token": "t"}"#),
            (0, _, _) => Reply::status(429),
            (1, _, _) => Reply::Close,
            (2, _, _) => Reply::status(408),
            (3, _, "GET") => Reply::CutOff,
            _ => Reply::Default,
        }
    });
    mock.await.publish("1", &image);
    assert_eq!(pull(&node.images(""), NAME).await.unwrap(), image.id);
}

#[tokio::test]
async fn attempts_are_bounded_and_a_failing_mirror_gets_only_one() {
    let node = Node::new(&[]);
    let origin = Mock::start(&node, "127.0.0.1:5000", |_| Reply::status(503)).await;
    let mirror = Mock::start(&node, "127.0.0.1:5001", |_| Reply::status(503)).await;
    let images = node.images("mirrors: {'*': {endpoint: ['http://127.0.0.1:5001']}}");
    assert_fails(
        pull(&images, NAME).await,
        ImageFailure::Registry,
        "gave up after 5 attempts",
    );
    assert_eq!(
        (mirror.requests("").len(), origin.requests("").len()),
        (1, 5)
    );
}

#[tokio::test]
async fn retry_after_is_waited_for_in_seconds_and_as_a_date() {
    let node = Node::new(&[]);
    let image = Image::of(&["content"]);
    let times = Arc::new(Mutex::new(Vec::new()));
    let arrivals = times.clone();
    let env = node.env.clone();
    let mock = Mock::start(&node, "127.0.0.1:5000", move |_| {
        let mut arrivals = arrivals.lock().unwrap();
        arrivals.push(env.now());
        let date =
            "date: Sun, 06 Nov 1994 08:49:37 GMT\r\nretry-after: Sun, 06 Nov 1994 08:49:38 GMT";
        match arrivals.len() {
            1 => Reply::With(429, "retry-after: 1".into(), Vec::new()),
            2 => Reply::With(503, date.into(), Vec::new()),
            _ => Reply::Default,
        }
    });
    mock.await.publish("1", &image);
    assert_eq!(pull(&node.images(""), NAME).await.unwrap(), image.id);
    let times = times.lock().unwrap();
    assert!((times[1] - times[0]).min(times[2] - times[1]) >= Duration::from_secs(1));
}

#[tokio::test]
async fn long_retry_after_stops_later_pulls_with_the_same_credentials_only() {
    let node = Node::new(&[]);
    let mock = Mock::start(&node, "127.0.0.1:5000", |r| match r.authorization() {
        "" => Reply::challenge("Basic realm=x"),
        // a:p
        "Basic YTpw" => Reply::With(429, "retry-after: 3000".into(), Vec::new()),
        _ => Reply::Default,
    });
    let mock = mock.await;
    mock.publish("1", &Image::of(&["content"]));
    let images = node.images("");
    for _ in 0..2 {
        let limited = images.pull(&login(NAME, "a", "p")).await;
        assert_fails(
            limited,
            ImageFailure::Registry,
            "429 Too Many Requests; the registry asks",
        );
        assert_eq!(mock.requests("").len(), 2);
    }
    images.pull(&login(NAME, "b", "p")).await.unwrap();
}

#[tokio::test]
async fn exhausted_quota_of_gets_spares_the_images_that_the_node_has() {
    let node = Node::new(&[]);
    let new = Image::of(&["new"]);
    let limited = new.digest.clone();
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.method == "GET" && r.target.ends_with(&limited) {
            Reply::With(429, "retry-after: 3000".into(), Vec::new())
        } else {
            Reply::Default
        }
    });
    let mock = mock.await;
    mock.publish("1", &Image::of(&["stored"]));
    mock.publish("2", &new);

    let images = node.images("");
    for _ in 0..2 {
        pull(&images, NAME).await.unwrap();
        let refused = pull(&images, "127.0.0.1:5000/app:2").await;
        assert_fails(refused, ImageFailure::Registry, "429 Too Many Requests");
    }
    assert_eq!(mock.requests(&new.digest).len(), 1);
}
