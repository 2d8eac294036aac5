//! Tests of both controllers on a `TestCluster`, in virtual time.
#![allow(clippy::unwrap_used, reason = "tests")]

mod corpus;
mod explore;
mod faults;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use luthier::operator::testing::{Identity, Result, TestCluster, is_pod_ready};
use luthier_example_controller::{WebApp, WebAppStatus, operator, plain};
use serde_json::json;

#[test]
fn kit_controller_creates_scales_and_deletes_a_web_app() {
    TestCluster::builder().run(1, async |c| {
        let run = |env, client| operator(env, client).run();
        let _op = c.process_with_env("op", Identity::admin(), run);
        create_scale_and_delete(&c).await
    });
}

#[test]
fn kube_rs_controller_creates_scales_and_deletes_a_web_app() {
    TestCluster::builder().run(1, async |c| {
        let run = |client| plain::run(client, std::future::pending());
        let _op = c.process("op", Identity::admin(), run);
        create_scale_and_delete(&c).await
    });
}

async fn create_scale_and_delete(c: &TestCluster) -> Result {
    let serves = |serving| move |app: &WebApp| app.status == Some(WebAppStatus { serving });
    let (apps, pods, all) = (c.api::<WebApp>(), c.api::<Pod>(), ListParams::default());
    let listings = c.api_in::<ConfigMap>("kube-public");
    c.install::<WebApp>().await?;
    c.apply("web-app.yaml").await?;
    c.until("shop", serves(3)).await?;

    let scale_up = Patch::Merge(json!({ "spec": { "replicas": 4 } }));
    apps.patch("shop", &PatchParams::default(), &scale_up)
        .await?;
    c.until("shop", serves(4)).await?;
    let ready = pods.list(&all).await?.into_iter().filter(is_pod_ready);
    assert_eq!(ready.count(), 4);
    assert!(listings.get_opt("default.shop").await?.is_some());

    apps.delete("shop", &DeleteParams::default()).await?;
    c.until_gone::<WebApp>("shop").await?;
    assert!(listings.get_opt("default.shop").await?.is_none());
    c.eventually("no pods", async || {
        Ok(pods.list(&all).await?.items.is_empty())
    })
    .await
}
