//! Scenarios whose pods never run.

use super::{
    actors::{Page, page},
    assert_failure, assert_reports,
};
use k8s_openapi::api::{apps::v1::StatefulSet, core::v1::Pod};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use luthier::{
    env::Env,
    testing::{FailureKind, Identity, Result, TestCluster, secs},
};
use serde_json::json;

const CAUSES: [&str; 3] = [
    r#"default/data-db-0 got no volume: storageclass.storage.k8s.io "fast" not found"#,
    "provisioner: rancher.io/local-path",
    "Pod default/db-0 did not become ready",
];
const CLASS: &str = "{ apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: { name: fast },
    provisioner: rancher.io/local-path, volumeBindingMode: WaitForFirstConsumer }";

/// Runs the page's text as an image, with a volume of the class `fast`.
async fn operate(env: Env, client: Client) -> Result {
    let pages = Api::<Page>::default_namespaced(client.clone());
    let sets = Api::<StatefulSet>::default_namespaced(client);
    loop {
        let spec = serde_json::to_value(pages.get("shop").await?.spec)?;
        let labels = json!({ "app": "db" });
        let set = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": "db" }, "spec": {
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": {
                    "containers": [{ "name": "db", "image": spec["text"] }],
                    "securityContext": { "runAsNonRoot": true },
                },
            },
            "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": {
                "storageClassName": "fast",
                "accessModes": ["ReadWriteOnce"],
                "resources": { "requests": { "storage": "1Gi" } },
            } }],
        } });
        sets.patch("db", &PatchParams::apply("op"), &Patch::Apply(set))
            .await?;
        env.sleep(secs(30)).await;
    }
}

async fn start(c: TestCluster) -> Result {
    c.image("open").user(1000);
    c.install::<Page>().await?;
    c.apply_object(&page("open")).await?;
    c.process_with_env("op", Identity::admin(), operate);
    Ok(())
}

#[test]
fn rollout_that_a_missing_storage_class_blocks_is_untested_and_no_finding() {
    let step = r#"pages.example.com default/shop: start with /spec/text = "x""#;
    let report = TestCluster::builder().explore(start).replay([step]).run();
    assert_reports(&report, &CAUSES);
}

#[test]
fn wait_for_a_pod_without_a_storage_class_fails_with_a_remedy_that_works() {
    let check = |has_class: bool| {
        let explorer = TestCluster::builder()
            .with_timeout(secs(30))
            .explore(async move |c| {
                if has_class {
                    c.apply_yaml(CLASS).await?;
                }
                start(c.clone()).await?;
                let has_started =
                    |pod: &Pod| pod.status.as_ref().is_some_and(|it| it.pod_ip.is_some());
                c.until("db-0", has_started).await.map(drop)
            });
        explorer.replay([""; 0]).try_run()
    };
    assert_failure(check(false), FailureKind::Error, &CAUSES);
    assert_eq!(check(true).unwrap().untested(), [""; 0]);
}

#[test]
fn set_that_creates_its_claim_but_no_pod_is_untested() {
    let explorer = TestCluster::builder().explore(async |c| {
        let quota = "{ apiVersion: v1, kind: ResourceQuota, metadata: { name: none },
            spec: { hard: { pods: '0' } } }";
        c.apply_yaml(quota).await?;
        c.sleep(secs(10)).await;
        start(c).await
    });
    let parts = ["StatefulSet default/db could not create a pod", "quota"];
    assert_reports(&explorer.replay([""; 0]).run(), &parts);
}
