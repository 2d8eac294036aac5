//! Archives, crashes, older formats, and several processes on one store.

use super::{
    image::{ARCHITECTURE, Image, gzip, tar, zstd},
    mock::{Mock, Reply},
    node::{Node, assert_fails, pull, pull_if_child},
};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, ImageFailure, ImageService, ProcessOptions, SandboxConfig,
    Shim,
};
use luthier_runtime_oci::{ImageStore, Options, open, purge};
use std::{fs, time::Duration};

fn store(node: &Node) -> ImageStore {
    ImageStore::open(node.path("store")).unwrap()
}

fn record(image: &Image) -> String {
    format!("store/images/{}.json", &image.id["sha256:".len()..])
}

#[tokio::test]
async fn archive_stands_in_for_the_registry_and_is_read_again_when_rebuilt() {
    let node = Node::new(&[]);
    let mock = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    let (images, name) = (node.images(""), "127.0.0.1:5000/app:latest");
    // The same length and, most likely, the same second
    for image in [Image::of(&["1"]), Image::of(&["2"])] {
        node.write("archives/app.tar", image.archive(name));
        assert_eq!(pull(&images, name).await.unwrap(), image.id);
        let by_digest = format!("{name}@{}", image.digest);
        assert_eq!(pull(&images, &by_digest).await.unwrap(), image.id);
        images.remove(name).await.unwrap();
        assert_eq!(pull(&images, name).await.unwrap(), image.id);
    }
    node.write("archives/app.tar", &Image::of(&["3"]).archive(name)[..1500]);
    assert_fails(pull(&images, name).await, ImageFailure::Invalid, "app.tar");
    assert!(mock.requests("").is_empty());
}

#[tokio::test]
async fn changes_by_another_handle_are_seen_at_once() {
    let node = Node::new(&[]);
    let (images, store, image) = (node.offline(), store(&node), Image::of(&["content"]));
    assert_eq!(images.status("app:1").await.unwrap(), None);
    let compressed = node.write("app.tgz", gzip(&image.archive("app:1")));
    assert_eq!(store.import(&compressed).unwrap()[0].id, image.id);
    let second = store.import_from(&*zstd(&image.archive("app:2"))).unwrap();
    assert_eq!(second[0].tags, ["docker.io/library/app:2"]);
    assert_eq!(images.status("app:1").await.unwrap().unwrap().tags.len(), 2);
    assert!(store.remove("app:1").unwrap());
    assert!(!store.remove("app:1").unwrap());
    assert_eq!(pull(&images, "app:2").await.unwrap(), image.id);
    assert!(store.remove("app:2").unwrap());
    assert_eq!(images.list().await.unwrap(), []);
    assert_eq!(node.count("store/layers") + node.count("store/ingest"), 0);
}

#[tokio::test]
async fn removal_spares_the_layers_of_a_pull_in_progress() {
    let node = Node::new(&[]);
    let (store, image) = (store(&node), Image::of(&["base", "upper"]));
    (store.import_from(&*Image::of(&["base"]).archive("base"))).unwrap();
    let upper = image.layers[1].clone();
    let mock = Mock::start(&node, "127.0.0.1:5000", move |r| {
        if r.target.ends_with(&upper) {
            assert!(store.remove("base").unwrap());
        }
        Reply::Default
    });
    mock.await.publish("1", &image);
    let pulled = pull(&node.images(""), "127.0.0.1:5000/app:1").await;
    assert_eq!(pulled.unwrap(), image.id);
    assert_eq!(node.unpacked("file"), ["base", "upper"]);
}

#[tokio::test]
async fn container_reports_its_repo_digest_and_outlives_its_image() {
    let node = Node::new(&["/bin/busybox"]);
    let busybox = fs::read("/bin/busybox").unwrap();
    let layer = tar([("bin/busybox", &busybox[..]), ("file", b"kept")]);
    let image = Image::new(ARCHITECTURE, [(layer.clone(), layer)]);
    store(&node).import_from(&*image.archive("box")).unwrap();
    let shim = Shim::Path(env!("CARGO_BIN_EXE_luthier-oci-shim").into());
    let process = ProcessOptions::new(node.path(&format!("run-{}", std::process::id())));
    let options = Options::new(node.path("store"), process.with_shim(shim));
    let runtime = open(node.env.clone(), options.clone()).await.unwrap();
    let observed = async {
        let sandbox = runtime
            .create_sandbox(&SandboxConfig::new("p", 0u32))
            .await?;
        let command = |words: [&str; 2]| ["/bin/busybox", words[0], words[1]].map(str::to_owned);
        let config = ContainerConfig::new("main", "box").with_command(command(["sleep", "600"]));
        let id = runtime.create(&sandbox.id, &config).await?;
        runtime.start(&id).await?;
        store(&node).remove("box")?;
        let limit = Duration::from_secs(60);
        let output = runtime
            .exec_sync(&id, &command(["cat", "/file"]), limit)
            .await?;
        let image_id = runtime.views().await?[0].containers[0].image_id.clone();
        runtime.remove_sandbox(&sandbox.id).await?;
        luthier_runtime::Result::Ok((output.stdout, image_id, node.count("store/layers")))
    };
    let observed = observed.await;
    purge(&node.env, &options).await.unwrap();
    let (stdout, image_id, layers) = observed.unwrap();
    assert_eq!(&stdout[..], b"kept");
    assert_eq!(image_id, format!("docker.io/library/box@{}", image.digest));
    assert_eq!(layers, 0);
}

#[tokio::test]
async fn damaged_record_or_lost_layer_affects_only_its_image() {
    let node = Node::new(&[]);
    let (store, images) = (store(&node), node.offline());
    let [intact, damaged, lost] = ["intact", "damaged", "lost"].map(|text| {
        let image = Image::of(&[text]);
        store.import_from(&*image.archive(text)).unwrap();
        image
    });
    node.write(&record(&damaged), "");
    for layer in fs::read_dir(node.path("store/layers")).unwrap().flatten() {
        if fs::read(layer.path().join("file")).unwrap() == b"lost" {
            luthier_fstree::remove(layer.path()).unwrap();
        }
    }
    for images in [images, node.offline()] {
        let listed = images.list().await.unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|i| &i.id)), [&intact.id]);
    }
    store.import_from(&*damaged.archive("damaged")).unwrap();
    store.import_from(&*lost.archive("lost")).unwrap();
    assert_eq!(store.list().unwrap().len(), 3);
}

#[tokio::test]
async fn interrupted_move_of_a_tag_is_completed() {
    let node = Node::new(&[]);
    let (store, old, new) = (store(&node), Image::of(&["old"]), Image::of(&["new"]));
    store.import_from(&*old.archive("app")).unwrap();
    let before = fs::read(node.path(&record(&old))).unwrap();
    store.import_from(&*new.archive("app")).unwrap();
    let images = node.offline();
    node.write(&record(&old), before);
    assert_eq!(images.status("app").await.unwrap().unwrap().id, new.id);
    store.remove("app").unwrap();
    assert_eq!(images.status("app").await.unwrap(), None);
}

#[tokio::test]
async fn first_format_opens_and_a_newer_one_is_left_alone() {
    let node = Node::new(&[]);
    let (id, diff_id) = ("1".repeat(64), "2".repeat(64));
    let first = format!(
        r#"{{"id":"sha256:{id}","names":["docker.io/library/old:1"],"size":4096,"config":"{{\"config\":{{\"User\":\"33\"}},\"rootfs\":{{\"diff_ids\":[\"sha256:{diff_id}\"]}}}}"}}"#
    );
    node.write(&format!("store/images/{id}.json"), first);
    node.write(&format!("store/layers/{}/file", &diff_id[..24]), "old");
    node.write(&format!("store/layers/{}/file", "a".repeat(24)), "unused");
    node.write("store/ingest/image.json", "{");
    node.write(&format!("store/ingest/{}/file", "c".repeat(24)), "");
    let old = node.offline().status("old:1").await.unwrap().unwrap();
    assert_eq!((old.size, &*old.user), (4096, "33"));
    assert_eq!(node.unpacked("file"), ["old"]);
    assert_eq!(node.count("store/ingest"), 0);
    let newer = node.write(
        &format!("store/images/{}.json", "3".repeat(64)),
        r#"{"version":3}"#,
    );
    node.write(&format!("store/layers/{}/file", "b".repeat(24)), "newer");
    assert_eq!(node.offline().list().await.unwrap(), [old]);
    assert!(newer.exists());
    assert_eq!(node.unpacked("file"), ["newer", "old"]);
}

#[tokio::test]
async fn kill_at_any_moment_of_a_pull_leaves_a_whole_image_or_none() {
    if pull_if_child().await {
        return;
    }
    const ROUNDS: u32 = 50;
    let node = Node::new(&[]);
    let contents = ["a", "b", "c"].map(|letter| letter.repeat(200_000));
    let layers = (contents.iter()).map(|text| tar([("first", text), ("last", text)]));
    let image = Image::new(ARCHITECTURE, layers.map(|plain| (gzip(&plain), plain)));
    let mock = Mock::start(&node, "127.0.0.1:5000", |_| Reply::Default).await;
    mock.publish("1", &image);
    let (name, bystander) = ("127.0.0.1:5000/app:1", Image::of(&["bystander"]));
    store(&node)
        .import_from(&*bystander.archive("other"))
        .unwrap();
    let began = node.env.now();
    assert!(node.child(name).status().await.unwrap().success());
    let whole = node.env.now() - began;
    for round in 0..ROUNDS {
        store(&node).remove(name).unwrap();
        let mut child = node.child(name).spawn().unwrap();
        node.env.sleep(whole * round / ROUNDS).await;
        child.kill().await.unwrap();
        let unpacked = node.unpacked("last");
        assert!(unpacked == contents[..unpacked.len()], "round {round}");
        assert!(unpacked == node.unpacked("first"), "round {round}");
        let recorded = node.path(&record(&image)).exists();
        let stored = node.offline().status(name).await.unwrap().is_some();
        assert_eq!(stored, recorded, "round {round}");
        assert_eq!(node.count("store/layers"), if stored { 4 } else { 1 });
        assert_eq!(node.count("store/images"), if stored { 2 } else { 1 });
        assert_eq!(node.count("store/ingest"), 0, "round {round}");
    }
    assert_eq!(pull(&node.images(""), name).await.unwrap(), image.id);
    assert_eq!(node.unpacked("file"), ["bystander"]);
}
