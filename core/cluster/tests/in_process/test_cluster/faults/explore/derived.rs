//! Values that an operator derives from versions, UIDs, generations and times.

use super::{
    actors::{Page, page},
    api_only, assert_reports,
};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use luthier::{
    env::{Env, Rng},
    testing::{Identity, Result, TestCluster, secs},
};
use std::{fmt::Debug, future::pending};

const OTHER_SPEC: &str = r#"pages.example.com default/shop: start with /spec/text = "x""#;

fn hash(value: impl Debug) -> u64 {
    Rng::new(0).fork(&format!("{value:?}")).next_u64()
}

async fn store(client: &Client, name: &str, value: u64) -> kube::Result<ConfigMap> {
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let map = Patch::Apply(config_map(name, value));
    maps.patch(name, &PatchParams::apply("op"), &map).await
}

/// Stores hashes of each new generation of the page. Its bug is that it ignores a failed write.
async fn store_hashes(env: Env, client: Client) -> Result {
    let pages = Api::<Page>::default_namespaced(client.clone());
    store(&client, "generation", 0).await?;
    let mut seen = None;
    loop {
        let metadata = pages.get("shop").await?.metadata;
        if seen != metadata.generation {
            seen = metadata.generation;
            drop(store(&client, "generation", hash(seen)).await);
            store(&client, "version", hash(metadata.resource_version)).await?;
            store(&client, "uid", hash(metadata.uid)).await?;
        }
        env.sleep(secs(15)).await;
    }
}

#[test]
fn hashes_of_metadata_are_ignored_unless_that_of_an_unchanged_generation_differs() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        c.apply_object(&page("open")).await?;
        c.process_with_env("op", Identity::admin(), store_hashes);
        if !c.is_disturbed() {
            let page = c.api::<Page>().get("shop").await?;
            assert_eq!(page.metadata.generation, Some(1));
        }
        Ok(())
    });

    let report = explorer.clone().replay([OTHER_SPEC]).run();
    let places =
        ["generation", "uid", "version"].map(|name| format!("ConfigMap default/{name}: /data/key"));
    assert_eq!(report.varying_fields(), places);

    let outdated = explorer
        .replay(["op: fail patch configmaps #2"])
        .try_run()
        .unwrap();
    assert_reports(&outdated, &["retry-configmap-generation-data"]);
}

/// Stores hashes of the first two versions of the page only, and ignores a failed write.
async fn store_twice(env: Env, client: Client) -> Result {
    let pages = Api::<Page>::default_namespaced(client.clone());
    let mut seen = vec![];
    loop {
        let Page { metadata, spec, .. } = pages.get("shop").await?;
        if seen.len() < 2 && !seen.contains(&metadata.generation) {
            seen.push(metadata.generation);
            drop(store(&client, "version", hash(metadata.resource_version)).await);
            store(&client, "generation", hash((metadata.generation, spec))).await?;
        }
        env.sleep(secs(15)).await;
    }
}

#[test]
fn outdated_hashes_of_a_version_and_of_a_generation_are_found() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        c.apply_object(&page("open")).await?;
        c.process_with_env("op", Identity::admin(), store_twice);
        c.sleep(secs(5)).await;
        c.apply_object(&page("closed")).await.map(drop)
    });
    let lost = explorer.clone().replay(["op: fail patch configmaps #3"]);
    assert_reports(&lost.try_run().unwrap(), &["retry-configmap-version-data"]);

    let report = explorer.replay([OTHER_SPEC]).try_run().unwrap();
    assert_reports(
        &report,
        &["spec-configmap-outdated", "generation: /data/key: "],
    );
}

async fn store_duration(c: TestCluster) -> Result {
    let start = c.env().now();
    c.process_with_env("op", Identity::admin(), move |env, client| async move {
        store(&client, "work", 1).await?;
        store(&client, "seconds", (env.now() - start).as_secs()).await?;
        pending::<Result>().await
    });
    Ok(())
}

#[test]
fn stored_duration_is_ignored_by_the_search_and_at_each_crash_point() {
    let report = api_only()
        .explore(store_duration)
        .replay(["op: crash before write 1"])
        .run();
    assert_eq!(
        report.varying_fields(),
        ["ConfigMap default/seconds: /data/key"]
    );
    assert_eq!(api_only().each_crash_point(store_duration).len(), 4);
}
