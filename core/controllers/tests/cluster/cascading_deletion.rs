//! Cascading deletion by the garbage collector and the namespace controller.

use crate::{
    harness::{TestCluster, from},
    workloads::{deployment, rolled_out},
};
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet},
        core::v1::{ConfigMap, Namespace, Pod, ServiceAccount},
    },
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, DynamicObject, ListParams, PostParams},
    core::{ApiResource, GroupVersionKind},
};
use luthier_controllers::Options;
use luthier_kube::owned_by;
use serde_json::json;
use std::{collections::BTreeSet, time::Duration};

#[tokio::test(start_paused = true)]
async fn dependents_outlive_a_deletion_that_orphans_them_and_are_adopted_again() {
    let w = TestCluster::start(1).await;
    w.create::<Deployment>(deployment("web", 2)).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    let uids = |pods: &[Pod]| -> BTreeSet<_> { pods.iter().map(|p| p.uid().unwrap()).collect() };
    let before = uids(&w.list::<Pod>().await);
    let orphan = DeleteParams {
        propagation_policy: Some(kube::api::PropagationPolicy::Orphan),
        ..Default::default()
    };
    w.api::<Deployment>().delete("web", &orphan).await.unwrap();
    w.until::<Deployment>("gone", |d| d.is_empty()).await;
    w.env.sleep(Duration::from_secs(10)).await;
    assert!(
        w.list::<ReplicaSet>().await[0]
            .owner_references()
            .is_empty()
    );
    w.create::<Deployment>(deployment("web", 2)).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    assert_eq!(uids(&w.list::<Pod>().await), before);
    assert_eq!(w.list::<ReplicaSet>().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn namespace_gets_default_objects_and_is_deleted_with_its_content() {
    let w = TestCluster::with(1, |context| {
        context.with_options(Options::default().with_root_ca("PEM"))
    })
    .await;
    let all = Api::<Namespace>::all(w.client.clone());
    let namespace: Namespace = from(json!({ "metadata": { "name": "team" } }));
    all.create(&PostParams::default(), &namespace)
        .await
        .unwrap();
    let accounts = Api::<ServiceAccount>::namespaced(w.client.clone(), "team");
    let maps = Api::<ConfigMap>::namespaced(w.client.clone(), "team");
    let pods = Api::<Pod>::namespaced(w.client.clone(), "team");
    w.wait("an account", async || {
        accounts.get_opt("default").await.unwrap()
    })
    .await;
    w.wait("a certificate", async || {
        maps.get_opt("kube-root-ca.crt").await.unwrap()
    })
    .await;
    let deployments = Api::<Deployment>::namespaced(w.client.clone(), "team");
    deployments
        .create(&PostParams::default(), &from(deployment("web", 3)))
        .await
        .unwrap();
    let up =
        async || (pods.list(&ListParams::default()).await.unwrap().items.len() == 3).then_some(());
    w.wait("up", up).await;
    all.delete("team", &DeleteParams::default()).await.unwrap();
    w.wait("gone", async || {
        all.get_opt("team").await.unwrap().is_none().then_some(())
    })
    .await;
    assert!(
        pods.list(&ListParams::default())
            .await
            .unwrap()
            .items
            .is_empty()
    );
    assert!(
        deployments
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn custom_resource_is_deleted_with_its_owner() {
    let w = TestCluster::start(0).await;
    let definition: CustomResourceDefinition = from(json!({
        "metadata": { "name": "widgets.example.com" },
        "spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": { "plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": { "type": "object" } } }],
        },
    }));
    let definitions = Api::<CustomResourceDefinition>::all(w.client.clone());
    definitions
        .create(&PostParams::default(), &definition)
        .await
        .unwrap();
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", "Widget"));
    let widgets = Api::<DynamicObject>::default_namespaced_with(w.client.clone(), &kind);
    w.wait("served", async || {
        widgets.list(&ListParams::default()).await.ok()
    })
    .await;
    let owner = w
        .create::<ConfigMap>(json!({ "metadata": { "name": "owner" } }))
        .await;
    let mut widget = DynamicObject::new("mine", &kind);
    widget.metadata.owner_references = Some(vec![owned_by(&owner)]);
    widgets
        .create(&PostParams::default(), &widget)
        .await
        .unwrap();
    w.env.sleep(Duration::from_secs(10)).await;
    assert!(widgets.get_opt("mine").await.unwrap().is_some());
    w.api::<ConfigMap>()
        .delete("owner", &DeleteParams::default())
        .await
        .unwrap();
    w.wait("gone", async || {
        widgets
            .get_opt("mine")
            .await
            .unwrap()
            .is_none()
            .then_some(())
    })
    .await;
}
