//! Tests of kinds that are known only at run time, and of the boundary to other versions of kube.

use super::{Site, site};
use crate::test_cluster::fixtures::{assert_fails, at, has};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{
    Api, Client, CustomResourceExt, ResourceExt,
    api::{ApiResource, DynamicObject},
};
use luthier::{
    core::Next,
    kube::{Controller, Operator, Parts, ReconcileResult, Writer},
    testing::{ApiService, Identity, TestCluster, secs},
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use tower::ServiceExt;

const VERSION: &str = "kit.test/v1";

/// A type that implements no trait of this version of kube.
#[derive(Debug, Deserialize)]
struct ForeignSite {
    kind: String,
    status: Option<Value>,
}

fn controller(parts: &Parts, resource: &ApiResource) -> Controller<DynamicObject> {
    let maps = parts
        .informers
        .dynamic(&ApiResource::erase::<ConfigMap>(&()));
    let objects = parts.informers.dynamic(resource).labels("managed").start();
    Controller::new("dynamic", parts, &objects, publish)
        .owns(&maps.namespace("default").start())
        .with_finalizer("kit.test/dynamic", |_, _| async { Ok(Next::Done) })
}

async fn publish(owner: Arc<DynamicObject>, writer: Writer) -> ReconcileResult {
    let map =
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "namespace": "default" } });
    writer.apply_owned::<DynamicObject>(&*owner, map).await?;
    if owner.namespace().is_some() {
        writer.apply_status(&*owner, json!({ "count": 1 })).await?;
    }
    Ok(Next::Done)
}

#[test]
fn controller_of_dynamic_objects_keeps_children_statuses_and_finalizers_in_either_scope() {
    TestCluster::builder().api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let mut shop = site("shop", "");
        shop.labels_mut().insert("managed".into(), "yes".into());
        c.apply_object(&shop).await?;
        let mut team = DynamicObject::new("team", &ApiResource::erase::<Namespace>(&()));
        team.metadata.labels = shop.metadata.labels.clone();
        c.apply_object(&team).await?;

        let _op = c.process_with_env("op", Identity::admin(), |env, client| {
            Operator::new(env, client)
                .with_loop(|parts| controller(parts, &Site::api_resource()))
                .with_loop(|parts| controller(parts, &ApiResource::erase::<Namespace>(&())))
                .run()
        });

        let counted = c.until::<Site>("shop", has("/status/count", 1)).await?;
        assert_eq!(counted.finalizers(), ["kit.test/dynamic"]);
        for (name, kind) in [("shop", "Site"), ("team", "Namespace")] {
            let is_owned = has("/metadata/ownerReferences/0/kind", kind);
            let first = c.until::<ConfigMap>(name, is_owned).await?;
            c.settle().await?;
            c.api::<ConfigMap>()
                .delete(name, &Default::default())
                .await?;
            c.until(name, |map: &ConfigMap| map.uid() != first.uid())
                .await?;
        }

        c.api::<Site>().delete("shop", &Default::default()).await?;
        c.until_gone_dynamic(VERSION, "Site", "shop").await
    });
}

#[test]
fn writer_rejects_a_dynamic_object_without_a_served_kind() {
    TestCluster::builder().api_only().run(1, async |c| {
        let writer = Writer::new(c.env().clone(), c.client(), "test");
        let mut object = json!({ "metadata": { "name": "a" } });
        let untyped = writer.apply::<DynamicObject>(&object).await;
        assert_fails(untyped, &["needs apiVersion and kind"]);

        object["apiVersion"] = "v1".into();
        object["kind"] = "Mispelt".into();
        assert_fails(writer.apply::<DynamicObject>(&object).await, &["Mispelt"]);

        object["kind"] = "ConfigMap".into();
        let unplaced = writer.apply::<DynamicObject>(&object).await;
        assert_fails(unplaced, &["needs metadata.namespace"]);
        Ok(())
    });
}

#[test]
fn plain_serde_types_are_installed_applied_and_awaited() {
    TestCluster::builder().api_only().run(1, async |c| {
        let has_no_status = |site: &ForeignSite| site.status.is_none();
        let awaited = c.until_dynamic(VERSION, "Site", "shop", has_no_status);
        let installed = async {
            c.sleep(secs(5)).await;
            c.apply_object(&json!(Site::crd())).await?;
            c.apply_object(&json!(site("shop", ""))).await
        };
        let (found, _) = futures::future::try_join(awaited, installed).await?;
        assert_eq!(found.kind, "Site");

        let c = c.with_timeout(secs(5));
        let misfit = c.until_dynamic(VERSION, "Site", "shop", |_: &u32| true);
        assert_fails(misfit.await, &["Site default/shop does not fit u32"]);
        let mispelt = c.until_gone_dynamic(VERSION, "Sight", "shop");
        assert_fails(mispelt.await, &["the kind Sight to be served"]);
        let misplaced = c.until_gone_dynamic("v1", "Namespace", "default/a");
        assert_fails(misplaced.await, &["cluster scope"]);
        Ok(())
    });
}

#[test]
fn service_carries_plain_requests_and_watches_under_the_actors_identity() {
    TestCluster::builder().api_only().run(1, async |c| {
        let create = || {
            let request = http::Request::post("/api/v1/namespaces/default/configmaps");
            let request = request.header("content-type", "application/json");
            request.body(json!({ "metadata": { "name": "a" } }).to_string())
        };
        let denied = c.service_as("guest", c.service_account("default", "guest"));
        assert_eq!(denied.oneshot(create()?).await?.status(), 403);

        let client = Client::new(ApiService::from(c.client()), "default");
        let maps = Api::<ConfigMap>::default_namespaced(client);
        let exists = |map: Option<&ConfigMap>| map.is_some();
        let watched = kube::runtime::wait::await_condition(maps, "a", exists);
        let created = async {
            c.sleep(secs(1)).await;
            let response = c
                .service_as("op", Identity::admin())
                .oneshot(create()?)
                .await?;
            let body = response.into_body().collect().await?.to_bytes();
            Ok::<_, luthier::testing::Error>(serde_json::from_slice::<Value>(&body)?)
        };
        let (watched, created) = futures::future::join(watched, created).await;
        assert_eq!(at(&watched?, "/metadata/uid"), created?["metadata"]["uid"]);
        Ok(())
    });
}

#[test]
fn namespace_of_apply_is_the_default_of_objects_that_name_none() {
    TestCluster::builder().api_only().run(1, async |c| {
        let text = "[
            { apiVersion: v1, kind: ConfigMap, metadata: { name: plain } },
            { apiVersion: v1, kind: ConfigMap, metadata: { name: placed, namespace: default } },
            { apiVersion: v1, kind: Namespace, metadata: { name: shop } } ]";
        assert_fails(
            c.apply_yaml_in("a/b", text).await,
            &["not the name of a namespace"],
        );

        c.apply_yaml_in("shop", text).await?;

        c.api_in::<ConfigMap>("shop").get("plain").await?;
        c.api::<ConfigMap>().get("placed").await?;
        assert!(c.api::<ConfigMap>().get_opt("plain").await?.is_none());
        Ok(())
    });
}
