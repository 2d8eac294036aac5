//! The sources of images, and their cache.

use super::{
    start,
    user::{cache, list, unprivileged},
    web_image,
};
use crate::fixtures::{assert_fails, pod, waits_for};
use k8s_openapi::api::core::v1::Pod;
use luthier::testing::{ContainerOptions, ProgramImage, Result, TestCluster};
use luthier_lab::{Image, Registry, require};
use serde_json::json;
use std::{fs, net::TcpListener};

const NAME: &str = "example.test/site:1";

fn archive(page: &str) -> Result<Vec<u8>> {
    let image = Image::busybox()?.with_file("/www/index.html", page);
    let image = image.with_command(&["httpd", "-f", "-h", "/www"]);
    image.archive(NAME)
}

async fn page_of(c: &TestCluster, name: &str, image: &str) -> Result<String> {
    c.apply_object(&pod(name, image, json!({}))).await?;
    c.fetch(&format!("http://{name}/")).await
}

#[test]
fn archive_is_unpacked_once_and_only_clusters_that_load_it_have_its_images() {
    unprivileged(async || {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, archive("one")?)?;
        let first = start().await?;
        assert_eq!(first.load_archive(&file).await?[0], NAME);
        assert_eq!(page_of(&first, "a", NAME).await?, "one");

        let second = start().await?;
        let main = json!({ "name": "main", "image": NAME, "imagePullPolicy": "Never" });
        let without = pod("without", "", json!({ "containers": [main] }));
        second.apply_object(&without).await?;
        let never_pulled = waits_for("ErrImageNeverPull");
        second.until::<Pod>("without", never_pulled).await?;
        second.load_archive(&file).await?;
        assert_eq!(list(&cache().join("images")).len(), 1);

        fs::write(&file, archive("two")?)?;
        second.load_archive(&file).await?;
        assert_eq!(page_of(&second, "b", NAME).await?, "two");
        assert_eq!(page_of(&first, "b", NAME).await?, "one");

        fs::write(&file, "no archive")?;
        assert_fails(first.load_archive(&file).await, &["cannot load"]);
        let missing = ProgramImage::new("a", "no-such-program");
        assert_fails(
            first.load_image(&missing).await,
            &["no-such-program", "PATH"],
        );
        assert_fails(first.load_image(&web_image("A", "")).await, &["lowercase"]);
        Ok(())
    });
}

#[test]
fn pulled_image_serves_the_next_cluster_without_the_registry() {
    require::program("docker-registry");
    unprivileged(async || {
        let dir = tempfile::tempdir()?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let registry = Registry::start(dir.path(), address)?;
        registry.push(&archive("pulled")?)?;
        // The mirror is the image's own registry, so no other is ever asked.
        let file = dir.path().join("registries.yaml");
        fs::write(&file, registry.mirror_config())?;
        let image = format!("{address}/site:1");
        let options = ContainerOptions::default().with_registries_file(file);
        let builder = TestCluster::builder().with_container_options(options);

        let first = builder.clone().start().await?;
        assert_eq!(page_of(&first, "a", &image).await?, "pulled");
        drop((first, registry));
        let second = builder.start().await?;
        assert_eq!(page_of(&second, "a", &image).await?, "pulled");
        Ok(())
    });
}

#[test]
fn full_cache_keeps_only_the_images_of_running_clusters() {
    unprivileged(async || {
        let options = ContainerOptions::default().with_max_cache_bytes(1);
        let builder = TestCluster::builder().with_container_options(options);
        let running = builder.clone().start().await?;
        running.load_image(&web_image("web", "kept")).await?;
        let ended = builder.start().await?;
        ended.load_image(&web_image("web", "evicted")).await?;
        let before = list(&cache().join("images"));
        drop(ended);

        running.load_image(&web_image("new", "new")).await?;
        let remaining = before.iter().filter(|entry| entry.exists());
        assert_eq!((before.len(), remaining.count()), (2, 1));
        assert_eq!(page_of(&running, "a", "web").await?, "kept");
        Ok(())
    });
}
