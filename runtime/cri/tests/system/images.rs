//! Pulls, credentials and image volumes.

use crate::node::{IMAGE, TestNode};
use luthier_lab::{Daemon, Image, require};
use luthier_runtime::{Auth, ContainerRuntime, ErrorKind, ImageFailure, PullRequest, Result};
use std::{fs, io, process::Command};

/// The password `secret`.
const HTPASSWD: &str = "user:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

fn failure(result: Result<String>) -> ImageFailure {
    match result.unwrap_err().kind {
        ErrorKind::Image(failure, _) => failure,
        other => panic!("{other}"),
    }
}

/// Serves the registry's images again as `private.test`, behind a password.
pub(crate) fn private_registry(node: &TestNode) -> Daemon {
    let hosts = node.path("cri/hosts/private.test");
    fs::create_dir(&hosts).unwrap();
    fs::write(
        hosts.join("hosts.toml"),
        "server = \"http://127.0.0.1:5001\"\n[host]\n",
    )
    .unwrap();
    fs::write(node.path("htpasswd"), HTPASSWD).unwrap();
    let mut command = Command::new(require::program("docker-registry"));
    command.arg("serve").arg(node.path("registry/config.json"));
    command.env("REGISTRY_HTTP_ADDR", "127.0.0.1:5001");
    command.env("REGISTRY_AUTH_HTPASSWD_REALM", "test");
    command.env("REGISTRY_AUTH_HTPASSWD_PATH", node.path("htpasswd"));
    Daemon::start(command, &node.path("private.log"), "listening on").unwrap()
}

#[tokio::test]
async fn private_image_needs_its_credentials_also_after_a_restart() {
    let node = TestNode::new();
    let (name, _registry) = ("private.test/app:1", private_registry(&node));
    let image = Image::busybox().unwrap().with_file("/private", "");
    node.registry.push(&image.archive(name).unwrap()).unwrap();
    let with = |password: &str| {
        PullRequest::new(name).with_auth(Auth::Basic("user".into(), password.into()))
    };
    let runtime = node.connect("").await;
    let images = runtime.images().unwrap();
    assert_eq!(
        failure(images.pull(&PullRequest::new("absent")).await),
        ImageFailure::NotFound
    );
    for request in [PullRequest::new(name), with("wrong")] {
        assert_eq!(
            failure(images.pull(&request).await),
            ImageFailure::Unauthorized
        );
    }
    let id = images.pull(&with("secret")).await.unwrap();

    let runtime = node.connect("").await;
    let images = runtime.images().unwrap();
    for (name, is_private) in [(name, true), (&*id, true), (IMAGE, false)] {
        assert_eq!(
            images
                .status(name)
                .await
                .unwrap()
                .unwrap()
                .needs_credentials,
            is_private,
            "{name}"
        );
    }
    let local = async |password| images.pull(&with(password).with_local_only(true)).await;
    assert_eq!(failure(local("wrong").await), ImageFailure::Unauthorized);
    assert_eq!(local("secret").await.unwrap(), id);
    let as_node = with("secret").with_node_auth(true);
    assert_eq!(images.pull(&as_node).await.unwrap(), id);
    assert_eq!(local("wrong").await.unwrap(), id);
    let collectable = images
        .list()
        .await
        .unwrap()
        .into_iter()
        .filter(|image| !image.pinned);
    assert_eq!(Vec::from_iter(collectable.map(|image| image.id)), [id]);
    assert!(images.usage().await.unwrap()[0].capacity > 0);
    node.purge("").await;
}

#[tokio::test]
async fn image_volume_is_read_only_and_outlives_its_image_until_it_is_unmounted() {
    let node = TestNode::new();
    let name = "lab.test/data:1";
    let target = node.path("cri/volume");
    let image = Image::busybox().unwrap().with_file("/data", "kept");
    node.registry.push(&image.archive(name).unwrap()).unwrap();
    let runtime = node.connect("").await;
    let images = runtime.images().unwrap();
    let id = images.pull(&PullRequest::new(name)).await.unwrap();
    fs::create_dir(&target).unwrap();
    for _ in 0..2 {
        images.mount(name, &target).await.unwrap();
    }
    images.remove(&id).await.unwrap();
    assert_eq!(images.status(name).await.unwrap(), None);
    assert_eq!(fs::read_to_string(target.join("data")).unwrap(), "kept");
    assert_eq!(
        fs::write(target.join("new"), "").unwrap_err().kind(),
        io::ErrorKind::ReadOnlyFilesystem
    );

    let has_view = || {
        node.daemon
            .ctr(&["snapshots", "list"])
            .unwrap()
            .contains("View")
    };
    assert!(has_view());
    nix::mount::umount(&target).unwrap();
    images.remove(IMAGE).await.unwrap();
    assert!(!has_view());
    node.purge("").await;
}
