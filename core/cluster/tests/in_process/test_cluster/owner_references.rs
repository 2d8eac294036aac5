//! The admission plugin OwnerReferencesPermissionEnforcement.

use crate::test_cluster::fixtures::assert_fails;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier::{
    apiserver::Access,
    testing::{Builder, Identity, Result, TestCluster, is_pod_ready},
};
use serde_json::{Value, json};

const RIGHTS: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: op }
rules:
- { apiGroups: [''], resources: [configmaps], verbs: [create, patch] }
- { apiGroups: [''], resources: [configmaps], resourceNames: [deletable], verbs: [delete] }
- apiGroups: ['']
  resources: [secrets/finalizers, nodes/finalizers]
  resourceNames: [own]
  verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: op }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op }
subjects: [{ kind: User, name: op }]
";

fn enforcing() -> Builder {
    TestCluster::builder()
        .with_api(|api| api.with_access(Access::default().with_owner_reference_permissions()))
}

fn owner(kind: &str, name: &str, blocks: bool) -> Value {
    json!({ "apiVersion": "v1", "kind": kind, "name": name, "uid": name, "blockOwnerDeletion": blocks })
}

async fn apply(maps: &Api<ConfigMap>, name: &str, owners: &[Value]) -> Result {
    let metadata = json!({ "name": name, "ownerReferences": owners });
    let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata });
    maps.patch(name, &PatchParams::apply("test"), &Patch::Apply(map))
        .await?;
    Ok(())
}

async fn operator(c: &TestCluster) -> Result<Api<ConfigMap>> {
    c.apply_yaml(RIGHTS).await?;
    Ok(Api::default_namespaced(
        c.client_as("op", Identity::new("op")),
    ))
}

#[test]
fn changed_references_need_delete_and_blocking_ones_need_the_finalizers_of_the_owner() {
    enforcing().api_only().run(1, async |c| {
        let op = operator(&c).await?;
        for (kind, name, cause) in [
            ("Secret", "foreign", "can't set finalizers"),
            // A Role gives no right on an owner without a namespace.
            ("Node", "own", "can't set finalizers"),
            ("Unknown", "own", "cannot find RESTMapping"),
        ] {
            assert_fails(apply(&op, "a", &[owner(kind, name, true)]).await, &[cause]);
        }
        apply(&c.api(), "by-admin", &[owner("Unknown", "own", true)]).await?;

        let own = [owner("Secret", "own", true)];
        apply(&op, "a", &own).await?;
        apply(&op, "a", &own).await?;
        assert_fails(apply(&op, "a", &[]).await, &["you can't delete"]);

        let blocking = [owner("Secret", "foreign", true)];
        apply(&op, "deletable", &[owner("Secret", "foreign", false)]).await?;
        assert_fails(apply(&op, "deletable", &blocking).await, &["finalizers"]);
        apply(&c.api(), "deletable", &blocking).await?;
        apply(&op, "deletable", &[blocking, own].concat()).await
    });
}

#[test]
fn references_need_no_permission_by_default() {
    TestCluster::builder().api_only().run(1, async |c| {
        apply(
            &operator(&c).await?,
            "a",
            &[owner("Secret", "foreign", true)],
        )
        .await
    });
}

#[test]
fn built_in_controllers_have_the_permissions_to_own_their_children() {
    enforcing().run(1, async |c| {
        let kinds = ["DaemonSet", "Deployment", "StatefulSet"];
        for kind in kinds {
            let name = kind.to_lowercase();
            c.apply_yaml(&format!(
                "
                apiVersion: apps/v1
                kind: {kind}
                metadata: {{ name: {name} }}
                spec:
                  selector: {{ matchLabels: {{ app: {name} }} }}
                  template:
                    metadata: {{ labels: {{ app: {name} }} }}
                    spec: {{ containers: [{{ name: a, image: a }}] }}
                "
            ))
            .await?;
        }
        c.settle().await?;
        let pods = c.api::<Pod>().list(&Default::default()).await?;
        assert_eq!(
            pods.iter().filter(|pod| is_pod_ready(pod)).count(),
            kinds.len()
        );
        Ok(())
    });
}
