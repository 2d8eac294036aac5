//! The start of a controller that is forbidden to read some of its caches.

use super::api_only;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use kube::ResourceExt;
use luthier::{
    core::Next,
    env::lock,
    kube::{Controller, Informers, Operator, Parts, Writer, key_of},
    testing::{Process, Result, TestCluster, secs},
};
use serde_json::json;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

const NAMESPACES: [&str; 3] = ["default", "kube-public", "kube-system"];

/// The namespaces in which the controller has reconciled an object.
type Seen = Arc<Mutex<BTreeSet<String>>>;
type AddSecrets = fn(Controller<ConfigMap>, &Parts) -> Controller<ConfigMap>;

async fn allow(c: &TestCluster, namespace: &str, resource: &str) -> Result {
    let rule = format!("resources: [{resource}, {resource}/status], verbs: [list, watch, patch]");
    let role = format!(
        "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ name: {resource} }}
rules: [{{ apiGroups: [''], {rule} }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ name: {resource} }}
roleRef: {{ apiGroup: rbac.authorization.k8s.io, kind: Role, name: {resource} }}
subjects: [{{ kind: ServiceAccount, name: op, namespace: default }}]"
    );
    c.apply_yaml_in(namespace, &role).await
}

/// Starts a controller for one ConfigMap in each namespace.
async fn start(c: &TestCluster, add_secrets: AddSecrets) -> Result<(Process, Seen)> {
    let map = "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a } }";
    for namespace in NAMESPACES {
        c.apply_yaml_in(namespace, map).await?;
    }
    let seen = Seen::default();
    let record = seen.clone();
    let make = move |parts: &Parts| {
        let record = record.clone();
        let maps = parts.informers.of().namespaces(NAMESPACES).start();
        let reconcile = move |map: Arc<ConfigMap>, _| {
            lock(&record).extend(map.namespace());
            async { Ok(Next::Done) }
        };
        add_secrets(Controller::new("maps", parts, &maps, reconcile), parts)
    };
    let run = move |env, client| Operator::new(env, client).with_loop(make.clone()).run();
    let process = c.process_with_env("op", c.service_account("default", "op"), run);
    Ok((process, seen))
}

async fn after_a_minute(c: &TestCluster, seen: &Seen) -> Vec<String> {
    c.sleep(secs(60)).await;
    lock(seen).iter().cloned().collect()
}

#[test]
fn object_waits_for_its_own_namespace_in_each_cache_and_not_for_a_forbidden_one() {
    api_only().run(1, async |c| {
        allow(&c, "default", "configmaps").await?;
        allow(&c, "kube-public", "configmaps").await?;
        let (_op, seen) = start(&c, |controller, parts| {
            controller.starts_by_namespace().owns(
                &parts
                    .informers
                    .of::<Secret>()
                    .namespaces(NAMESPACES)
                    .start(),
            )
        })
        .await?;
        assert!(after_a_minute(&c, &seen).await.is_empty());

        allow(&c, "default", "secrets").await?;
        allow(&c, "kube-system", "secrets").await?;
        assert_eq!(after_a_minute(&c, &seen).await, ["default"]);
        allow(&c, "kube-public", "secrets").await?;
        assert_eq!(after_a_minute(&c, &seen).await, ["default", "kube-public"]);
        allow(&c, "kube-system", "configmaps").await?;
        assert_eq!(after_a_minute(&c, &seen).await, NAMESPACES);
        Ok(())
    });
}

#[test]
fn watched_cache_with_a_forbidden_namespace_holds_all_objects_even_when_another_syncs_twice() {
    api_only().run(1, async |c| {
        allow(&c, "default", "configmaps").await?;
        allow(&c, "default", "secrets").await?;
        let (_op, seen) = start(&c, |controller, parts| {
            let secrets = parts.informers.of::<Secret>().namespaces(NAMESPACES);
            controller
                .starts_by_namespace()
                .watches(&secrets.start(), |it| [key_of(it)])
        })
        .await?;
        assert!(after_a_minute(&c, &seen).await.is_empty());

        allow(&c, "kube-public", "configmaps").await?;
        allow(&c, "kube-system", "configmaps").await?;
        assert!(after_a_minute(&c, &seen).await.is_empty());
        Ok(())
    });
}

#[test]
fn cache_that_only_wakes_does_not_hold_the_controller_and_wakes_it_once_allowed() {
    api_only().run(1, async |c| {
        allow(&c, "default", "configmaps").await?;
        c.apply_yaml("{ apiVersion: v1, kind: Secret, metadata: { name: a } }")
            .await?;
        let (_op, seen) = start(&c, |controller, parts| {
            controller
                .starts_by_namespace()
                .wakes_on(&parts.informers.namespaced::<Secret>("default"), |it| {
                    [key_of(it)]
                })
        })
        .await?;
        assert_eq!(after_a_minute(&c, &seen).await, ["default"]);

        lock(&seen).clear();
        allow(&c, "default", "secrets").await?;
        assert_eq!(after_a_minute(&c, &seen).await, ["default"]);
        Ok(())
    });
}

#[test]
fn forbidden_namespace_holds_all_objects_by_default() {
    api_only().run(1, async |c| {
        allow(&c, "default", "configmaps").await?;
        let (_op, seen) = start(&c, |controller, _| controller).await?;
        assert!(after_a_minute(&c, &seen).await.is_empty());
        Ok(())
    });
}

#[test]
fn status_write_does_not_make_an_object_wait_for_a_forbidden_namespace_of_another_factory() {
    api_only().run(1, async |c| {
        allow(&c, "kube-public", "services").await?;
        let service = "{ apiVersion: v1, kind: Service, metadata: { name: a },
            spec: { type: ExternalName, externalName: example.com } }";
        c.apply_yaml_in("kube-public", service).await?;
        c.faults().on("watch", "services").lag_watch(secs(3));

        let calls = Arc::new(Mutex::new(0));
        let counter = calls.clone();
        let reconcile = move |service: Arc<Service>, writer: Writer| {
            *lock(&counter) += 1;
            let condition = json!({ "type": "Seen", "status": "True", "reason": "Seen",
                "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z" });
            async move {
                let status = json!({ "conditions": [condition] });
                writer.apply_status(&*service, status).await?;
                Ok(Next::After(secs(1)))
            }
        };
        let make = move |parts: &Parts| {
            let informers = Informers::new(parts.env.clone(), parts.client.clone());
            let services = informers.of().namespaces(NAMESPACES).start();
            Controller::new("services", parts, &services, reconcile.clone()).starts_by_namespace()
        };
        let run = move |env, client| Operator::new(env, client).with_loop(make.clone()).run();
        let _op = c.process_with_env("op", c.service_account("default", "op"), run);

        c.sleep(secs(20)).await;
        let calls = *lock(&calls);
        assert!(calls > 10, "{calls} calls");
        Ok(())
    });
}
