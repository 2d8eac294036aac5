//! The requests that pulls cost at a registry that counts them.

use super::{
    image::{ARCHITECTURE, Image, OCI_INDEX},
    mock::{Mock, Reply},
    node::{Node, assert_fails, login, pull},
};
use futures::future::join_all;
use luthier_runtime::{ImageFailure, ImageService};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use tokio::sync::Semaphore;

const NAME: &str = "127.0.0.1:5000/app:1";

fn manifest_gets(mock: &Mock) -> usize {
    let requests = mock.requests("/manifests/");
    requests.iter().filter(|r| r.method == "GET").count()
}

fn indexed(image: &Image) -> Image {
    Image::index(OCI_INDEX, &[(ARCHITECTURE, image)])
}

#[tokio::test]
async fn fifty_replicas_of_five_tenants_cost_two_manifest_gets() {
    let node = Node::new(&[]);
    let image = Image::of(&["content"]);
    let mock = Mock::start(&node, "127.0.0.1:5000", |r| match r.authorization() {
        "" => Reply::challenge("Basic realm=x"),
        _ => Reply::Default,
    });
    let mock = mock.await;
    mock.publish("1", &indexed(&image));
    let images = node.images("");

    let requests = Vec::from_iter((0..50).map(|i| login(NAME, &format!("u{}", i % 5), "p")));
    for pulled in join_all(requests.iter().map(|request| images.pull(request))).await {
        assert_eq!(pulled.unwrap(), image.id);
    }
    assert_eq!(manifest_gets(&mock), 2);
    assert_eq!(mock.requests(&image.layers[0]).len(), 1);
    // Each tenant proves its own access, once
    assert_eq!(mock.requests(&image.id).len(), 5);
    for request in requests {
        images.pull(&request.with_local_only(true)).await.unwrap();
    }
    assert_fails(pull(&images, NAME).await, ImageFailure::Unauthorized, "401");
}

#[tokio::test]
async fn failed_pull_and_other_tags_of_a_stored_image_fetch_no_manifest_again() {
    let node = Node::new(&[]);
    let image = Image::of(&["content"]);
    let layer = image.layers[0].clone();
    let is_broken = Arc::new(AtomicBool::new(true));
    let flag = is_broken.clone();
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if flag.load(Relaxed) && r.target.ends_with(&layer) {
            Reply::status(404)
        } else {
            Reply::Default
        }
    });
    let mock = mock.await;
    mock.publish("1", &indexed(&image));
    mock.publish("2", &indexed(&image));

    let images = node.images("");
    assert_fails(pull(&images, NAME).await, ImageFailure::NotFound, "layer");
    is_broken.store(false, Relaxed);
    assert_eq!(pull(&images, NAME).await.unwrap(), image.id);

    let restarted = node.images("");
    assert_eq!(
        pull(&restarted, "127.0.0.1:5000/app:2").await.unwrap(),
        image.id
    );
    assert_eq!(restarted.list().await.unwrap()[0].tags.len(), 2);
    assert_eq!(manifest_gets(&mock), 2);
}

#[tokio::test]
async fn registry_that_cannot_resolve_by_head_is_asked_with_get() {
    let node = Node::new(&[]);
    let image = Image::of(&["content"]);
    let by_digest = format!("/manifests/{}", image.digest);
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        match (r.target.split('/').nth(2).unwrap(), &*r.method) {
            ("unlabelled", "HEAD") => Reply::status(200),
            ("405", "HEAD") => Reply::status(405),
            ("404", "HEAD") => Reply::status(404),
            ("tags", _) if r.target.ends_with("/manifests/1") => Reply::Default,
            ("tags", _)
                if r.target.contains("/blobs/") && !r.target.ends_with(&by_digest[11..]) =>
            {
                Reply::Default
            }
            ("tags", _) => Reply::status(404),
            ("legacy", _) if r.target.ends_with(&by_digest) => Reply::status(404),
            _ => Reply::Default,
        }
    });
    let mock = mock.await;
    mock.publish("1", &image);

    let images = node.images("");
    let legacy = format!("legacy@{}", image.digest);
    for (name, gets) in [
        ("unlabelled:1", 1),
        ("405:1", 1),
        ("404:1", 1),
        ("tags:1", 2),
        (&legacy, 1),
    ] {
        let name = format!("127.0.0.1:5000/{name}");
        let before = manifest_gets(&mock);
        assert_eq!(pull(&images, &name).await.expect(&name), image.id);
        assert_eq!(manifest_gets(&mock) - before, gets, "{name}");
    }
}

#[tokio::test]
async fn pull_after_the_tag_has_moved_does_not_join_the_earlier_one() {
    let node = Node::new(&[]);
    let old = Image::of(&["old"]);
    let new = Image::of(&["new"]);
    let gate = Arc::new(Semaphore::new(0));
    let held = gate.clone();
    let layer = old.layers[0].clone();
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.target.ends_with(&layer) {
            Reply::After(held.clone())
        } else {
            Reply::Default
        }
    });
    let mock = mock.await;
    mock.publish("1", &old);

    let images = node.images("");
    let later = async {
        let downloading = || !mock.requests(&old.layers[0]).is_empty();
        node.until("the layer is requested", downloading).await;
        mock.publish("1", &new);
        assert_eq!(pull(&images, NAME).await.unwrap(), new.id);
        gate.close();
    };
    let (earlier, ()) = futures::future::join(pull(&images, NAME), later).await;
    assert_eq!(earlier.unwrap(), old.id);
}

#[tokio::test]
async fn stored_private_image_opens_only_to_credentials_that_can_read_its_blobs() {
    let node = Node::new(&[]);
    let image = Image::of(&["private"]);
    let mock = Mock::start(&node, "127.0.0.1:5000", |r| {
        if r.target.contains("/blobs/") && r.authorization().is_empty() {
            Reply::challenge("Basic realm=x")
        } else {
            Reply::Default
        }
    });
    let mock = mock.await;
    mock.publish("1", &image);
    mock.publish("2", &image);
    let images = node.images("");
    let is_private = async || {
        images
            .status(NAME)
            .await
            .unwrap()
            .unwrap()
            .needs_credentials
    };

    images.pull(&login(NAME, "pod", "p")).await.unwrap();
    for name in [NAME, "127.0.0.1:5000/app:2"] {
        assert_fails(pull(&images, name).await, ImageFailure::Unauthorized, "401");
    }
    assert!(is_private().await);

    images
        .pull(&login(NAME, "node", "p").with_node_auth(true))
        .await
        .unwrap();
    assert!(!is_private().await);
    assert_eq!(manifest_gets(&mock), 1);
}
