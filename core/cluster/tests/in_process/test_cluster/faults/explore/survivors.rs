//! Orphaned children and foreign conditions, which a search tries only on request.

use k8s_openapi::{api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::Condition};
use kube::{
    Api, CustomResource,
    api::{DeleteParams, Patch, PatchParams},
};
use luthier::{
    core::Next,
    kube::{Controller, Operator, ReconcileResult, Writer, conditions, owned_by},
    testing::{Builder, Disturbance, Explorer, Finding, Identity, TestCluster},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

const KINDS: [Disturbance; 2] = [Disturbance::OrphanedChildren, Disturbance::ForeignCondition];

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Shop")]
#[kube(namespaced, status = "ShopStatus")]
struct ShopSpec {}

#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
struct ShopStatus {
    conditions: Vec<Condition>,
}

async fn reconcile(shop: Arc<Shop>, writer: Writer, is_careful: bool) -> ReconcileResult {
    let mut status = shop.status.clone().unwrap_or_default();
    let ready = conditions::new(writer.env(), &*shop, "Ready", true, "Published", "");
    conditions::set(&mut status.conditions, ready);
    if is_careful {
        writer.apply_owned::<ConfigMap>(&*shop, json!({})).await?;
        writer.apply_status(&*shop, status).await?;
        return Ok(Next::Done);
    }

    let owners = [owned_by(&*shop)];
    let metadata = json!({ "namespace": "default", "name": "shop", "ownerReferences": owners });
    let page = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata });
    Api::<ConfigMap>::default_namespaced(writer.client())
        .patch("shop", &PatchParams::apply("shops"), &Patch::Apply(page))
        .await?;
    let shops = Api::<Shop>::default_namespaced(writer.client());
    let patch = Patch::Merge(json!({ "status": status }));
    shops
        .patch_status("shop", &PatchParams::default(), &patch)
        .await?;
    Ok(Next::Done)
}

fn explorer(cluster: Builder, is_careful: bool) -> Explorer {
    explorer_of(cluster, move |shop, writer| {
        reconcile(shop, writer, is_careful)
    })
}

fn explorer_of<F: Future<Output = ReconcileResult> + Send + 'static>(
    cluster: Builder,
    function: impl Fn(Arc<Shop>, Writer) -> F + Copy + Send + Sync + 'static,
) -> Explorer {
    let explorer = cluster.explore(async move |c| {
        c.install::<Shop>().await?;
        c.process_with_env("op", Identity::admin(), move |env, client| {
            Operator::new(env, client)
                .with_loop(move |parts| {
                    Controller::new("shops", parts, &parts.informers.all(), function)
                })
                .run()
        });
        c.apply_object(&Shop::new("shop", ShopSpec {})).await?;
        c.until("shop", |shop: &Shop| shop.status.is_some()).await?;
        c.settle().await
    });
    explorer.with_threads(1)
}

#[test]
fn controller_that_uses_the_writers_helpers_keeps_orphans_and_conditions() {
    let explorer = explorer(TestCluster::builder(), true);
    let report = explorer.with_disturbances(KINDS).run();

    let tried = report.coverage().iter().filter(|kind| kind.effective > 0);
    assert_eq!(Vec::from_iter(tried.map(|kind| kind.disturbance)), KINDS);
}

#[test]
fn writes_without_a_version_lose_an_orphan_and_a_condition() {
    let explorer = explorer(TestCluster::builder(), false);
    let report = explorer.with_disturbances(KINDS).try_run().unwrap();

    let mut names = Vec::from_iter(report.findings().iter().map(Finding::name));
    names.sort_unstable();
    let expected = [
        "deletion-configmap-orphan-lost",
        "foreign-shop-condition-erased",
    ];
    assert_eq!(names, expected, "{report}");
}

#[test]
fn child_that_the_controller_means_to_delete_is_no_lost_orphan() {
    async fn replace_draft(shop: Arc<Shop>, writer: Writer) -> ReconcileResult {
        if shop.status.is_none() {
            let draft = json!({ "metadata": { "name": "draft" } });
            writer.apply_owned::<ConfigMap>(&*shop, draft).await?;
            for text in ["one", "two"] {
                let page = json!({ "data": { "text": text } });
                let _ = writer.apply_owned::<ConfigMap>(&*shop, page).await;
            }
            let maps = Api::<ConfigMap>::default_namespaced(writer.client());
            maps.delete("draft", &DeleteParams::default()).await?;
            writer.apply_status(&*shop, ShopStatus::default()).await?;
        }
        Ok(Next::Done)
    }

    let explorer = explorer_of(TestCluster::builder(), replace_draft);
    let report = explorer.with_disturbances([KINDS[0]]).run();

    assert!(report.coverage().iter().any(|kind| kind.effective > 0));
}

#[test]
fn orphaning_without_a_garbage_collector_is_reported_as_untested() {
    let step =
        "op: orphan the children of shops.example.com default/shop before patch configmaps #2";
    let explorer = explorer(TestCluster::builder().api_only(), false);

    let failure = explorer.replay([step]).try_run().unwrap_err();

    assert!(
        failure.to_string().contains("no garbage collector"),
        "{failure}"
    );
}

#[test]
fn both_kinds_have_a_name_and_are_not_among_the_defaults() {
    for kind in KINDS {
        assert_eq!(kind.name().parse::<Disturbance>().unwrap(), kind);
        assert!(!Disturbance::ALL.contains(&kind));
    }
}
