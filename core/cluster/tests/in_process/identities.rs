//! The users of the built-in loops, and the roles that they depend on.

use crate::{builder::object, web};
use k8s_openapi::api::{
    admissionregistration::v1::{ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding},
    apps::v1::Deployment,
    core::v1::{ConfigMap, Pod},
    rbac::v1::{ClusterRole, ClusterRoleBinding},
};
use kube::{Api, api::Patch};
use luthier::{
    Builder, ControlPlane,
    apiserver::{
        Identity,
        extend::{Attributes, Decision},
    },
    store::MemoryStore,
};
use luthier_sim::run;
use serde_json::json;
use std::{sync::Arc, time::Duration};

const ROLE: &str = "system:controller:replicaset-controller";

async fn start(builder: Builder) -> ControlPlane {
    builder
        .start()
        .await
        .expect("the control plane should start")
}

async fn deploy(cluster: &ControlPlane) {
    let api = Api::<Deployment>::default_namespaced(cluster.admin());
    api.create(&Default::default(), &web(1))
        .await
        .expect("the write should be accepted");
}

/// Returns whether there is a pod once the controllers have had time to act.
async fn has_pod(cluster: &ControlPlane) -> bool {
    cluster.env().sleep(Duration::from_secs(5)).await;
    let pods = Api::<Pod>::all(cluster.admin())
        .list(&Default::default())
        .await;
    !pods.expect("the read should succeed").items.is_empty()
}

#[test]
fn policy_sees_the_service_account_of_a_controller() {
    let is_controller = "request.userInfo.username == 'system:serviceaccount:kube-system:replicaset-controller' \
        && request.userInfo.groups == ['system:serviceaccounts', \
        'system:serviceaccounts:kube-system', 'system:authenticated']";
    for (expression, passes) in [
        ("'system:masters' in request.userInfo.groups", false),
        (is_controller, true),
    ] {
        run(1, async move |sim| {
            let cluster = start(ControlPlane::builder(sim.env.clone())).await;
            let pods = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
            let policy: ValidatingAdmissionPolicy = object(json!({
                "metadata": {"name": "a"},
                "spec": {"matchConstraints": {"resourceRules": [pods]}, "validations": [{"expression": expression}]},
            }));
            let binding: ValidatingAdmissionPolicyBinding = object(json!({
                "metadata": {"name": "a"},
                "spec": {"policyName": "a", "validationActions": ["Deny"]},
            }));
            Api::all(cluster.admin())
                .create(&Default::default(), &policy)
                .await
                .unwrap();
            Api::all(cluster.admin())
                .create(&Default::default(), &binding)
                .await
                .unwrap();

            deploy(&cluster).await;
            assert_eq!(has_pod(&cluster).await, passes, "{expression}");
        });
    }
}

#[test]
fn controllers_work_without_rbac_or_behind_an_authorizer_that_denies_everyone() {
    for has_rbac in [false, true] {
        run(1, async move |sim| {
            let builder = ControlPlane::builder(sim.env.clone()).with_api(move |api| {
                if has_rbac {
                    api.add_authorizer(|_: &Attributes<'_>| Decision::Deny("closed".into()))
                } else {
                    api.with_groups(|group| group != "rbac.authorization.k8s.io")
                }
            });
            let cluster = start(builder).await;
            deploy(&cluster).await;
            assert!(has_pod(&cluster).await);

            let namesake = Identity::service_account("kube-system", "replicaset-controller");
            let pods = Api::<Pod>::all(cluster.api().client(namesake));
            pods.list(&Default::default()).await.unwrap_err();
        });
    }
}

#[test]
fn start_completes_a_default_role_and_binding_unless_autoupdate_is_off() {
    for updates in [true, false] {
        run(1, async move |sim| {
            let store = Arc::new(MemoryStore::new(&sim.env));
            let builder = |name: &str| {
                ControlPlane::builder(sim.env.node(name, None)).with_store(store.clone())
            };
            let old = start(builder("old")).await;
            let annotations =
                json!({"rbac.authorization.kubernetes.io/autoupdate": updates.to_string()});
            let own = json!({"verbs": ["get"], "nonResourceURLs": ["/own"]});
            let patch =
                Patch::Merge(json!({"metadata": {"annotations": annotations}, "rules": [own]}));
            let roles = Api::<ClusterRole>::all(old.admin());
            roles
                .patch(ROLE, &Default::default(), &patch)
                .await
                .unwrap();
            let patch = Patch::Merge(json!({"subjects": null}));
            let bindings = Api::<ClusterRoleBinding>::all(old.admin());
            bindings
                .patch(ROLE, &Default::default(), &patch)
                .await
                .unwrap();
            deploy(&old).await;
            assert!(!has_pod(&old).await);
            old.stop().await;

            let new = start(builder("new")).await;
            assert_eq!(has_pod(&new).await, updates);
            assert_eq!(json!(roles.get(ROLE).await.unwrap().rules)[0], own);
        });
    }
}

#[test]
fn embedder_can_write_through_the_client_of_the_shared_informers() {
    run(1, async |sim| {
        let cluster = start(ControlPlane::builder(sim.env.clone())).await;
        let maps = Api::<ConfigMap>::default_namespaced(cluster.informers().client().clone());
        maps.create(
            &Default::default(),
            &object(json!({"metadata": {"name": "a"}})),
        )
        .await
        .unwrap();
    });
}

#[test]
fn embedder_gets_whole_pods_from_the_shared_informers() {
    run(1, async |sim| {
        let cluster = start(ControlPlane::builder(sim.env.clone())).await;
        deploy(&cluster).await;
        assert!(has_pod(&cluster).await);

        let pods = cluster.informers().all::<Pod>();
        pods.ready().await;
        let cached = pods.list().remove(0);
        let api = Api::<Pod>::default_namespaced(cluster.admin());
        let live = api.get(cached.metadata.name.as_ref().unwrap()).await;
        assert_eq!(cached.spec, live.unwrap().spec);
    });
}

#[test]
fn cache_of_whole_pods_is_filled_before_its_first_use_on_request() {
    run(1, async |sim| {
        let cluster = start(ControlPlane::builder(sim.env.clone()).with_whole_pods()).await;
        deploy(&cluster).await;
        assert!(has_pod(&cluster).await);

        assert_eq!(cluster.informers().all::<Pod>().list().len(), 1);
    });
}

#[test]
fn standalone_controllers_impersonate_each_account_that_has_a_role() {
    run(1, async |sim| {
        let cluster = start(ControlPlane::builder(sim.env.clone()).without_controllers()).await;
        let bindings = Api::<ClusterRoleBinding>::all(cluster.admin());
        bindings.delete(ROLE, &Default::default()).await.unwrap();
        let client_of = luthier::admin::impersonate_service_accounts(cluster.admin())
            .await
            .unwrap();

        let all = Default::default();
        let denied = Api::<ConfigMap>::all(client_of("job-controller"))
            .list(&all)
            .await
            .unwrap_err();
        assert!(
            denied.to_string().contains("kube-system:job-controller"),
            "{denied}"
        );
        Api::<ConfigMap>::all(client_of("replicaset-controller"))
            .list(&all)
            .await
            .unwrap();
    });
}
