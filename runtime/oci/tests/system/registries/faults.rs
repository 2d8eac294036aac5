//! Registries that misbehave.

use super::{
    image::{ARCHITECTURE, Image, gzip, sha256, tar},
    mock::{Mock, Reply},
    node::{Node, assert_fails, pull, tmpfs},
};
use luthier_runtime::{
    ImageFailure::{Invalid, NoSpace, Registry, Unauthorized},
    ImageService,
};
use std::time::Duration;

#[tokio::test]
async fn each_fault_gives_its_reason_and_leaves_nothing_behind() {
    let node = Node::new(&[]);
    let (good, image) = (Image::of(&["good"]), Image::of(&["good", "upper"]));
    let (plain, other) = (tar([("file", "claimed")]), tar([("file", "actual")]));
    let served = image.clone();
    // The repository names the part that fails, and how
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        let parts: Vec<_> = r.target.split('/').collect();
        let ["", "v2", part, fault, kind, name] = parts[..] else {
            return Reply::Endless;
        };
        let digest = match part {
            "manifest" if kind == "manifests" => &served.digest,
            "config" if name == served.id => &served.id,
            "layer" if name == served.layers[1] => &served.layers[1],
            _ => return Reply::Default,
        };
        let mut changed = served.blobs[digest].clone();
        changed[4] ^= 1;
        match fault {
            "cut" => Reply::CutOff,
            "trickle" => Reply::Trickle,
            "silent" => Reply::Silence,
            "endless" => Reply::Endless,
            "changed" => Reply::With(200, format!("docker-content-digest: {digest}"), changed),
            "unlabelled" => Reply::body(changed),
            "short" => Reply::body("x"),
            "loop" => Reply::redirect(&r.target),
            "token" => Reply::challenge(r#"Bearer realm="http://127.0.0.1:5000/token""#),
            status => Reply::status(status.parse().unwrap()),
        }
    });
    let mock = mock.await;
    mock.publish("good", &good);
    mock.publish("1", &image);
    mock.publish("diff", &Image::new(ARCHITECTURE, [(gzip(&other), plain)]));
    let edit = |tag, edit: fn(&mut serde_json::Value)| mock.publish(tag, &image.edited(edit));
    edit("chart", |m| m["config"]["mediaType"] = "helm+json".into());
    edit("fewer", |m| m["layers"] = serde_json::json!([]));
    edit("sealed", |m| {
        m["layers"][1]["mediaType"] = "x+encrypted".into();
    });
    let default_timeout = node.images("");
    let short_timeout = node
        .registries("")
        .with_idle_timeout(Duration::from_secs(1));
    let short_timeout = node.offline().with_registries(short_timeout);
    pull(&default_timeout, "127.0.0.1:5000/a/b:good")
        .await
        .unwrap();
    let by_digest = format!("manifest/unlabelled@{}", image.digest);
    for (name, failure, reason) in [
        ("manifest/silent:1", Registry, "no response within 1s"),
        ("layer/trickle:1", Registry, "timed out: less than"),
        ("manifest/cut:1", Registry, "cut off"),
        ("layer/cut:1", Registry, "cut off"),
        ("manifest/endless:1", Invalid, "over 8388608 bytes"),
        ("config/endless:1", Invalid, "over 8388608 bytes"),
        ("manifest/token:1", Invalid, "over 1048576 bytes"),
        ("layer/endless:1", Invalid, "size mismatch"),
        ("layer/short:1", Invalid, "size mismatch"),
        ("manifest/changed:1", Invalid, "digest mismatch"),
        (&by_digest, Invalid, "digest mismatch"),
        ("config/changed:1", Invalid, "digest mismatch"),
        ("layer/changed:1", Invalid, "digest mismatch"),
        ("a/b:diff", Invalid, &sha256(&other)),
        ("a/b:chart", Invalid, "not a container image"),
        ("a/b:fewer", Invalid, "manifest has 0 layers"),
        ("a/b:sealed", Invalid, "encrypted"),
        ("layer/loop:1", Registry, "too many redirects"),
        ("manifest/429:1", Registry, "429 Too Many Requests"),
        ("layer/500:1", Registry, "500 Internal Server Error"),
        ("layer/403:1", Unauthorized, "403 Forbidden"),
    ] {
        let slow = name.contains("silent") || name.contains("trickle");
        let images = if slow {
            &short_timeout
        } else {
            &default_timeout
        };
        let pulled = pull(images, &format!("127.0.0.1:5000/{name}")).await;
        assert_fails(pulled, failure, reason);
        assert_eq!(images.list().await.unwrap().len(), 1, "{name}");
        assert_eq!(node.unpacked("file"), ["good"], "{name}");
        assert_eq!(node.count("store/ingest"), 0, "{name}");
    }
    let refused = pull(&default_timeout, "127.0.0.1:1/a").await;
    assert_fails(refused, Registry, "Connection refused");
    let pulled = pull(&default_timeout, "127.0.0.1:5000/a/b:1").await;
    assert_eq!(pulled.unwrap(), image.id);
}

#[tokio::test]
async fn stalled_registry_does_not_delay_the_same_layer_from_another() {
    let node = Node::new(&[]);
    let image = Image::of(&["shared"]);
    let layer = image.layers[0].clone();
    let stalled = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.target.ends_with(&layer) {
            Reply::Silence
        } else {
            Reply::Default
        }
    });
    let stalled = stalled.await;
    stalled.publish("1", &image);
    (Mock::start(&node, "127.0.0.1:5001", |_| Reply::Default).await).publish("1", &image);
    let images = node.images("");
    let healthy = async {
        let requested = || !stalled.requests(&image.layers[0]).is_empty();
        node.until("the layer is requested", requested).await;
        pull(&images, "127.0.0.1:5001/app:1").await
    };
    luthier_env::select! {
        ended = pull(&images, "127.0.0.1:5000/app:1") => panic!("ended first: {ended:?}"),
        pulled = healthy => assert_eq!(pulled.unwrap(), image.id),
    }
}

#[tokio::test]
async fn image_too_large_for_the_disk_frees_its_space_again() {
    let node = Node::new(&[]);
    let (store, small) = (node.path("store"), Image::of(&["small"]));
    std::fs::create_dir(&store).unwrap();
    let mock = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    mock.publish("large", &Image::of(&["base", &"0".repeat(34 << 20)]));
    mock.publish("small", &small);
    for (size, reason) in [("2m", "No space left"), ("150m", "less than 128 MiB")] {
        tmpfs(&store, size);
        let images = node.images("");
        assert_fails(
            pull(&images, "127.0.0.1:5000/a:large").await,
            NoSpace,
            reason,
        );
        assert_eq!(
            pull(&images, "127.0.0.1:5000/a:small").await.unwrap(),
            small.id
        );
        assert_eq!(node.unpacked("file"), ["small"]);
        nix::mount::umount2(&store, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
}
