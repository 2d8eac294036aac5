//! The objects that every cluster has.

use crate::test_cluster::fixtures::{at, config_map, pod};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Endpoints},
    discovery::v1::EndpointSlice,
};
use kube::{Api, ResourceExt};
use luthier::testing::{Identity, TestCluster, is_pod_ready};
use serde_json::json;

const ROOT_CA: &str = "kube-root-ca.crt";

#[test]
fn cluster_has_the_config_maps_and_endpoints_of_kubernetes_from_its_start() {
    TestCluster::builder().run(1, async |c| {
        let maps = c.api_in::<ConfigMap>("kube-system");
        let maps = maps.list(&Default::default()).await?;
        let expected = [
            "extension-apiserver-authentication",
            "kube-apiserver-legacy-service-account-token-tracking",
            ROOT_CA,
            "local-path-installed",
        ];
        assert_eq!(
            Vec::from_iter(maps.iter().map(ResourceExt::name_any)),
            expected
        );

        c.apply_yaml("{ apiVersion: v1, kind: Namespace, metadata: { name: shop } }")
            .await?;
        let root: ConfigMap = c.until("shop/kube-root-ca.crt", |_| true).await?;
        assert_eq!(at(&root, "/data/ca.crt"), c.authority_pem());

        let mounts = json!([{ "name": "ca", "mountPath": "/ca" }]);
        let spec = json!({
            "containers": [{ "name": "main", "image": "a", "volumeMounts": mounts }],
            "volumes": [{ "name": "ca", "configMap": { "name": ROOT_CA } }],
        });
        c.apply_object(&pod("a", "a", spec)).await?;
        c.until("a", is_pod_ready).await?;

        c.master().restart().await?;
        c.settle().await?;
        let endpoints = c.api::<Endpoints>().get("kubernetes").await?;
        let slice = c.api::<EndpointSlice>().get("kubernetes").await?;
        assert_eq!(at(&endpoints, "/subsets/0/addresses/0/ip"), "10.0.255.1");
        assert_eq!(at(&slice, "/endpoints/0/addresses/0"), "10.0.255.1");
        Ok(())
    });
}

#[test]
fn cluster_without_controllers_or_standard_objects_has_none_in_the_default_namespace() {
    let builder = TestCluster::builder;
    for builder in [builder().api_only(), builder().without_standard_objects()] {
        builder.run(1, async |c| {
            let maps = c.api::<ConfigMap>().list(&Default::default()).await?;
            assert_eq!(maps.items, []);
            assert_eq!(c.api::<Endpoints>().get_opt("kubernetes").await?, None);
            Ok(())
        });
    }
}

#[test]
fn only_the_test_may_create_a_standard_object_that_exists() {
    TestCluster::builder().run(1, async |c| {
        c.until::<ConfigMap>(ROOT_CA, |_| true).await?;
        let params = Default::default();
        let root = config_map(ROOT_CA, "own");
        assert_eq!(c.api().create(&params, &root).await?.data, root.data);
        assert!(c.api().create(&params, &root).await.is_err());
        c.apply_yaml(
            "{ apiVersion: v1, kind: ConfigMap, metadata: { name: kube-root-ca.crt },
               data: { ca.crt: own } }",
        )
        .await?;

        let other = Api::default_namespaced(c.client_as("ann", Identity::admin()));
        assert!(other.create(&params, &root).await.is_err());
        c.api().create(&params, &config_map("a", 1)).await?;
        assert!(c.api().create(&params, &config_map("a", 2)).await.is_err());
        Ok(())
    });
}
