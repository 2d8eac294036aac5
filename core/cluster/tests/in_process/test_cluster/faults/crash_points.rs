//! Operators with planted mistakes, and the checks that catch them.

use super::{operator::BucketStatus, *};
use crate::test_cluster::fixtures::{assert_fails, config_map};
use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use luthier::testing::{CrashPoint, secs};
use serde_json::json;
use std::{
    future::pending,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

/// Provisions a bucket, and perhaps deletes it again.
fn crash_everywhere(mistake: Mistake, deletes: bool) -> Result<Vec<CrashPoint>, Failure> {
    api_only().try_each_crash_point(async move |c| {
        let (_, cloud) = start(&c, mistake).await?;
        provision(&c, "a").await?;
        if deletes {
            c.api::<Bucket>().delete("a", &Default::default()).await?;
            c.until_gone::<Bucket>("a").await?;
        }
        c.settle().await?;
        Ok(buckets(&cloud))
    })
}

#[test]
fn operator_that_creates_twice_after_a_crash_is_caught_and_passes_once_mended() {
    let parts = [
        r#"before write 2 of "op" (patch buckets/status default/a)"#,
        r#"["a"] -> ["a", "a"]"#,
        "crash_before_write(2)",
        "A second run repeated it exactly.",
    ];
    let result = crash_everywhere(Mistake::CreatesTwice, false);
    assert_failure(result, FailureKind::EndStateDiffers, &parts);
    assert_eq!(crash_everywhere(Mistake::None, false).unwrap().len(), 4);
}

#[test]
fn operator_that_loses_its_cleanup_is_caught_and_passes_once_mended() {
    let parts = [
        r#"after write 3 of "op" (patch buckets default/a)"#,
        r#"[] -> ["a"]"#,
    ];
    let result = crash_everywhere(Mistake::LosesCleanup, true);
    assert_failure(result, FailureKind::EndStateDiffers, &parts);
    assert_eq!(crash_everywhere(Mistake::None, true).unwrap().len(), 6);
}

#[test]
fn operator_that_rewrites_its_status_is_caught_and_passes_once_mended() {
    let check = |mistake| {
        api_only().try_run(1, async move |c| {
            let (op, _) = start(&c, mistake).await?;
            provision(&c, "a").await?;
            c.assert_no_writes(&op, secs(600)).await
        })
    };
    let parts = ["has not settled", " x patch buckets/status default/a"];
    assert_failure(check(Mistake::RewritesStatus), FailureKind::Error, &parts);
    check(Mistake::None).unwrap();
}

#[test]
fn write_that_changes_nothing_fails_only_the_strict_assertion() {
    api_only().run(1, async |c| {
        let (op, _) = start(&c, Mistake::RepeatsStatus).await?;
        provision(&c, "a").await?;
        c.assert_no_changes(&op, secs(100)).await?;
        let parts = [
            "5 x patch buckets/status default/a (changed nothing)",
            "assert_no_changes",
        ];
        assert_fails(c.assert_no_writes(&op, secs(100)).await, &parts);
        let reset = Patch::Merge(json!({ "status": BucketStatus::default() }));
        (c.api::<Bucket>()
            .patch_status("a", &PatchParams::default(), &reset))
        .await?;
        assert_fails(c.assert_no_changes(&op, secs(10)).await, &["1 x patch"]);
        Ok(())
    });
}

#[test]
fn scenario_without_a_write_is_an_error() {
    let result =
        api_only().try_each_crash_point(async |c| start(&c, Mistake::None).await.map(drop));
    assert_failure(result, FailureKind::Untested, &["no process wrote"]);
}

#[test]
fn duplicate_with_a_generated_name_is_found_among_the_objects() {
    async fn create_once(client: Client) -> kube::Result<()> {
        let mut map = config_map("", 1);
        (map.metadata.name, map.metadata.generate_name) = (None, Some("job-".into()));
        Api::default_namespaced(client)
            .create(&Default::default(), &map)
            .await?;
        pending().await
    }
    let result = api_only().try_each_crash_point(async |c| {
        c.process("op", Identity::admin(), create_once);
        Ok(())
    });
    let parts = [
        "after write 1",
        "ConfigMap default/job-*****: 1 -> 2 objects",
    ];
    assert_failure(result, FailureKind::EndStateDiffers, &parts);
}

#[test]
fn value_that_differs_in_every_run_is_not_blamed_on_a_crash_and_can_be_ignored() {
    static DRAWN: AtomicU32 = AtomicU32::new(0);
    let scenario = async |c: TestCluster| {
        c.process("op", Identity::admin(), |client| async move {
            let map = Patch::Apply(config_map("key", DRAWN.fetch_add(1, Relaxed)));
            let maps = Api::<ConfigMap>::default_namespaced(client);
            maps.patch("key", &PatchParams::apply("op"), &map).await?;
            pending::<kube::Result<()>>().await
        });
        Ok(())
    };
    let parts = [
        "two runs without a crash",
        "ConfigMap default/key: /data/key",
        "diverged in the body of request 1",
    ];
    let result = api_only().try_each_crash_point(scenario);
    assert_failure(result, FailureKind::EndStateDiffers, &parts);
    let ignoring = |kind| api_only().with_ignored_field(kind, "/data/key");
    assert_eq!(ignoring("ConfigMap").each_crash_point(scenario).len(), 2);
    assert_fails(
        ignoring("configmaps").try_each_crash_point(scenario),
        &["unknown kind"],
    );
}

#[test]
fn pods_and_services_end_in_the_same_state_after_a_crash() {
    async fn deploy(client: Client) -> kube::Result<()> {
        let labels = json!({ "app": "web" });
        let pod = json!({ "containers": [{ "name": "web", "image": "web" }] });
        let template = json!({ "metadata": { "labels": labels }, "spec": pod });
        let web = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
            "spec": { "replicas": 3, "selector": { "matchLabels": labels }, "template": template },
        });
        let deployments = Api::<Deployment>::default_namespaced(client);
        deployments
            .patch("web", &PatchParams::apply("op"), &Patch::Apply(web))
            .await?;
        pending().await
    }
    let points = TestCluster::builder()
        .with_nodes(2)
        .each_crash_point(async |c| {
            c.process("op", Identity::admin(), deploy);
            // After a crash, these take the names, addresses and nodes that `web` had without one.
            c.sleep(secs(1) / 2).await;
            c.apply_yaml(
                "{ apiVersion: batch/v1, kind: Job, metadata: { name: job }, spec: { template: {
               spec: { restartPolicy: Never, containers: [{ name: job, image: job }] } } } }",
            )
            .await?;
            c.apply_yaml(
                "{ apiVersion: v1, kind: Service, metadata: { name: web },
               spec: { type: LoadBalancer, selector: { app: web }, ports: [{ port: 80 }] } }",
            )
            .await
        });
    assert_eq!(points.len(), 2);
}

#[test]
fn generated_name_of_a_deleted_object_makes_no_difference() {
    async fn probe(client: Client) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(client);
        let mut map = config_map("", 1);
        (map.metadata.name, map.metadata.generate_name) = (None, Some("probe-".into()));
        let name = maps.create(&Default::default(), &map).await?.metadata.name;
        maps.delete_collection(&Default::default(), &Default::default())
            .await?;
        let record = Patch::Apply(config_map("last", name.unwrap_or_default()));
        maps.patch("last", &PatchParams::apply("op"), &record)
            .await?;
        pending().await
    }
    let points = api_only().each_crash_point(async |c| {
        c.process("op", Identity::admin(), probe);
        Ok(())
    });
    assert_eq!(points.len(), 6);
}

#[test]
fn difference_that_a_requeue_would_remove_is_reported_with_the_remedy() {
    async fn slow(client: Client, env: luthier::env::Env) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(client);
        for name in ["first", "second"] {
            if maps.get_opt(name).await?.is_none() {
                maps.create(&Default::default(), &config_map(name, 1))
                    .await?;
                env.sleep(secs(300)).await;
            }
        }
        pending().await
    }
    let check = |quiet| {
        api_only().try_each_crash_point(async move |c| {
            c.process_with_env("op", Identity::admin(), |env, client| slow(client, env));
            c.settle_for(quiet).await
        })
    };
    let parts = ["default/second: absent -> exists", "settle_for"];
    assert_failure(check(secs(60)), FailureKind::EndStateDiffers, &parts);
    assert_eq!(check(secs(310)).unwrap().len(), 4);
}

#[test]
fn end_state_is_read_although_a_conversion_webhook_does_not_run() {
    const MANIFESTS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: notes.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { kind: Note, plural: notes }
  versions:
    - { name: v1, served: true, storage: false, schema: { openAPIV3Schema: { type: object } } }
    - { name: v2, served: true, storage: true, schema: { openAPIV3Schema: { type: object } } }
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: { service: { namespace: default, name: absent } }
---
apiVersion: example.com/v2
kind: Note
metadata: { name: first }
";
    async fn write_once(client: Client) -> kube::Result<()> {
        let maps = Api::<ConfigMap>::default_namespaced(client);
        let map = Patch::Apply(config_map("only", 1));
        maps.patch("only", &PatchParams::apply("op"), &map).await?;
        pending().await
    }
    let points = api_only().each_crash_point(async |c| {
        c.apply_yaml(MANIFESTS).await?;
        c.process("op", Identity::admin(), write_once);
        Ok(())
    });
    assert_eq!(points.len(), 2);
}
