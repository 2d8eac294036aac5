//! Pulls, and the protection of the machine's own images.

use crate::test_node::{IMAGE, TestNode};
use luthier_lab::Image;
use luthier_runtime::{Auth, ContainerRuntime, ErrorKind, ImageFailure, PullRequest};

#[tokio::test]
async fn only_unused_images_that_the_runtime_pulled_can_be_removed() {
    const APP: &str = "registry.k8s.io/team/app:1";
    let node = TestNode::new();
    let busybox = Image::busybox().unwrap();
    node.registry
        .push(&busybox.archive(IMAGE).unwrap())
        .unwrap();
    node.registry
        .push(&busybox.with_file("/app", "1").archive(APP).unwrap())
        .unwrap();
    let runtime = node.open().await;
    let images = runtime.images().unwrap();
    let missing = images
        .pull(&PullRequest::new("r.test/app:2"))
        .await
        .unwrap_err();
    assert!(
        matches!(missing.kind, ErrorKind::Image(ImageFailure::NotFound, _)),
        "{missing}"
    );

    // The user loaded this one, and a pull does not make it the runtime's
    let own = images
        .pull(&PullRequest::new("busybox:test"))
        .await
        .unwrap();
    assert!(images.remove(&own).await.is_err());
    assert_eq!(images.status(&own[7..11]).await.unwrap(), None);
    let with =
        |password: &str| PullRequest::new(APP).with_auth(Auth::Basic("u".into(), password.into()));
    let id = images.pull(&with("right")).await.unwrap();
    drop(runtime);

    let runtime = node.open().await;
    let images = runtime.images().unwrap();
    let image = images.status(APP).await.unwrap().unwrap();
    assert!(image.needs_credentials && image.tags == [APP], "{image:?}");
    assert_eq!(
        images.status(&image.digests[0]).await.unwrap().unwrap().id,
        id
    );
    assert!(
        images
            .pull(&with("wrong").with_local_only(true))
            .await
            .is_err()
    );
    assert_eq!(
        images
            .pull(&with("right").with_local_only(true))
            .await
            .unwrap(),
        id
    );
    images
        .pull(&with("node").with_node_auth(true))
        .await
        .unwrap();
    assert!(!images.status(APP).await.unwrap().unwrap().needs_credentials);
    let collectable = images
        .list()
        .await
        .unwrap()
        .into_iter()
        .filter(|i| !i.pinned);
    assert_eq!(Vec::from_iter(collectable.map(|i| i.id)), [&*id]);
    assert!(images.usage().await.unwrap()[0].used >= image.size);

    for (keep, release) in [
        (format!("tag {APP} mine"), "rmi mine"),
        (format!("create --name mine {APP}"), "rm mine"),
    ] {
        node.docker(&keep);
        assert!(images.remove(&id).await.is_err(), "{keep}");
        node.docker(release);
    }
    images.remove(&id).await.unwrap();
    images.remove(&id).await.unwrap();
    assert_eq!(images.status(&id).await.unwrap(), None);
}
