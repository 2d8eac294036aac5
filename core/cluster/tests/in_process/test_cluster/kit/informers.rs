//! Selectors, indexes, predicates and the mapping of changes to keys.

use super::{Site, SiteStatus, api_only, parts, site, start};
use crate::test_cluster::fixtures::{config_map, has};
use futures::FutureExt;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::{ResourceExt, core::PartialObjectMeta};
use luthier::{
    core::{Next, panic_message},
    kube::{
        Controller, Informers, ObjectKey, ObjectsExt, Operator, Trigger, Writer, generation_changed,
    },
    testing::{Identity, secs},
};
use serde_json::json;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
};

const ROLE: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: op, namespace: default }
rules: [{ apiGroups: [''], resources: [configmaps], verbs: [list, watch] }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: op, namespace: default }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op }
subjects: [{ kind: ServiceAccount, name: op, namespace: default }]
";

fn panic_of<T>(call: impl FnOnce() -> T) -> String {
    let panic = catch_unwind(AssertUnwindSafe(call)).err();
    panic_message(&*panic.expect("the call should panic"))
}

#[test]
fn cache_with_namespace_selectors_and_index_needs_only_a_role_and_outlives_its_factory() {
    api_only().run(1, async |c| {
        c.apply_yaml(ROLE).await?;
        let client = c.client_as("op", c.service_account("default", "op"));
        let maps = Informers::new(c.env().clone(), client)
            .of::<ConfigMap>()
            .namespace("default")
            .labels("a")
            .labels("b!=no")
            .fields("metadata.name!=excluded")
            .index("value", |m| {
                m.data.clone().unwrap_or_default().into_values()
            })
            .start();
        maps.ready().await;
        for (name, value, labels) in [
            ("one", 1, json!({ "a": "" })),
            ("two", 2, json!({ "a": "" })),
            ("lacks-a", 1, json!({})),
            ("has-b", 1, json!({ "a": "", "b": "no" })),
            ("excluded", 1, json!({ "a": "" })),
        ] {
            let mut map = config_map(name, value);
            map.metadata.labels = serde_json::from_value(labels)?;
            c.apply_object(&map).await?;
        }
        c.sleep(secs(1)).await;
        let key = |name| ObjectKey::new("default", name);
        assert_eq!(maps.keys(), [key("one"), key("two")]);
        assert_eq!(maps.keys_by_index("value", "1"), [key("one")]);
        assert_eq!(maps.by_index("namespace", "default").len(), 2);
        Ok(())
    });
}

#[test]
fn cache_of_two_namespaces_needs_only_roles_and_relists_each_by_itself() {
    api_only().run(1, async |c| {
        c.apply_yaml(ROLE).await?;
        let map = "{ apiVersion: v1, kind: ConfigMap, metadata: { name: a, labels: { a: b } } }";
        for namespace in ["default", "kube-public", "kube-system"] {
            c.apply_yaml_in(namespace, map).await?;
        }
        let client = c.client_as("op", c.service_account("default", "op"));
        let informers = Informers::new(c.env().clone(), client);
        let maps = informers.of::<ConfigMap>().labels("a");
        let maps = maps.namespaces(["default", "kube-public"]).start();
        assert!(c.env().timeout(secs(5), maps.ready()).await.is_err());
        assert!(matches!(&informers.unsynced()[..], [only] if only.contains("kube-public")));

        c.apply_yaml(&ROLE.replace("default }\n", "kube-public }\n"))
            .await?;
        maps.ready().await;
        let key = |namespace| ObjectKey::new(namespace, "a");
        assert_eq!(maps.keys(), [key("default"), key("kube-public")]);

        let watches = c.faults().on("watch", "configmaps").by("op");
        watches.miss_events(secs(1)).times(1);
        c.api::<ConfigMap>()
            .delete("a", &Default::default())
            .await?;
        c.sleep(secs(30)).await;
        assert_eq!(maps.keys(), [key("kube-public")]);
        Ok(())
    });
}

#[test]
fn trigger_and_stream_wake_the_objects_that_they_name() {
    api_only().run(1, async |c| {
        let trigger = Trigger::new();
        let calls = Arc::new(Mutex::new(vec![]));
        let key = |name: &str| ObjectKey::new("default", name);
        let (log, subscribed) = (calls.clone(), trigger.clone());
        let op = start(&c, move |parts| {
            let log = log.clone();
            let record = move |site: Arc<Site>, _| {
                log.lock().unwrap().push(site.name_any());
                async { Ok(Next::Done) }
            };
            let env = parts.env.clone();
            let late = move || env.sleep(secs(30)).map(move |()| key("a")).into_stream();
            Controller::new("sites", parts, &parts.informers.all(), record)
                .with_trigger(&subscribed)
                .watches_stream(late)
        })
        .await?;
        let reconciled = async || {
            c.sleep(secs(3)).await;
            std::mem::take(&mut *calls.lock().unwrap())
        };
        op.kill();
        c.apply_object(&site("a", "")).await?;
        c.apply_object(&site("b", "")).await?;
        op.restart();
        assert_eq!(reconciled().await, ["a", "b"]);

        for name in ["b", "b", "unknown"] {
            trigger.reconcile(key(name));
        }
        assert_eq!(reconciled().await, ["b"]);
        trigger.reconcile_all();
        assert_eq!(reconciled().await, ["a", "b"]);
        (0..=10_000).for_each(|n| trigger.reconcile(key(&n.to_string())));
        assert_eq!(reconciled().await, ["a", "b"]);
        c.sleep(secs(30)).await;
        assert_eq!(reconciled().await, ["a"]);
        Ok(())
    });
}

#[test]
fn two_rust_types_of_one_kind_have_a_cache_each() {
    api_only().run(1, async |c| {
        c.apply_object(&config_map("a", 1)).await?;
        let informers = parts(&c).informers;
        let whole = informers.all::<ConfigMap>();
        let metadata = informers.optional::<PartialObjectMeta<ConfigMap>>();
        futures::join!(whole.ready(), metadata.ready());
        assert!(whole.keys().contains(&ObjectKey::new("default", "a")));
        assert_eq!(whole.keys(), metadata.keys());
        Ok(())
    });
}

#[tokio::test]
async fn mistakes_in_indexes_and_namespaces_are_reported_by_name() -> luthier::testing::Result {
    let c = api_only().start().await?;
    let env = luthier::env::Env::real();
    let informers = Informers::new(env.clone(), c.client());
    let of = || informers.of::<ConfigMap>();
    assert!(panic_of(|| of().start().by_index("typo", "")).contains(r#"no index "typo""#));
    assert!(panic_of(|| of().index("owner", |_| None)).contains(r#"has an index "owner""#));
    assert!(panic_of(|| of().namespace("a").namespace("b")).contains(r#"both "a" and "b""#));
    assert!(panic_of(|| of().namespaces([""; 0])).contains("namespaces is empty"));
    assert!(panic_of(|| of().namespace("")).contains("not the name of a namespace"));

    assert!(informers.all::<ConfigMap>().by_index("typo", "").is_empty());
    let failure = env.health().failure("unknown-index");
    assert!(failure.is_some_and(|text| text.contains(r#"no index "typo""#)));
    Ok(())
}

#[test]
fn owner_with_cluster_scope_is_reconciled_for_its_namespaced_child() {
    async fn apply(namespace: Arc<Namespace>, writer: Writer) -> luthier::kube::ReconcileResult {
        let metadata = json!({ "namespace": "default" });
        let map = json!({ "metadata": metadata, "data": { "key": "owned" } });
        writer.apply_owned::<ConfigMap>(&*namespace, map).await?;
        Ok(Next::Done)
    }
    api_only().run(1, async |c| {
        let _op = c.process_with_env("op", Identity::admin(), |env, client| {
            let operator = Operator::new(env, client).with_loop(|parts| {
                Controller::new("namespaces", parts, &parts.informers.all(), apply)
                    .owns(&parts.informers.all::<ConfigMap>())
            });
            operator.run()
        });
        let is_owned = has("/data/key", "owned");
        c.until::<ConfigMap>("kube-system", &is_owned).await?;
        c.settle().await?;
        let maps = c.api::<ConfigMap>();
        maps.delete("kube-system", &Default::default()).await?;
        c.until::<ConfigMap>("kube-system", &is_owned).await
    });
}

#[test]
fn loop_wakes_for_generations_and_related_objects_but_not_for_statuses() {
    api_only().run(1, async |c| {
        c.install::<Site>().await?;
        let calls = Arc::new(Mutex::new(vec![]));
        let log = calls.clone();
        let operator = Operator::new(c.env().clone(), c.client()).with_loop(move |parts| {
            let sites = parts.informers.of::<Site>();
            let sites = sites.index("secret", |s| [s.spec.secret.clone()]).start();
            let log = log.clone();
            let record = move |site: Arc<Site>, _| {
                log.lock().unwrap().push(site.name_any());
                async { Ok(Next::Done) }
            };
            Controller::new("sites", parts, &sites.when(generation_changed), record)
                .watches(&parts.informers.all::<ConfigMap>(), move |map| {
                    sites.keys_by_index("secret", &map.name_any())
                })
        });
        c.env().spawn("operator", operator.run()).detach();
        let reconciled = async || {
            c.sleep(secs(1)).await;
            std::mem::take(&mut *calls.lock().unwrap())
        };

        let a = c.apply_object(&site("a", "x")).await?;
        c.apply_object(&site("b", "y")).await?;
        assert_eq!(reconciled().await, ["a", "b"]);
        let writer = parts(&c).writer("test");
        writer.apply_status(&a, SiteStatus { count: 1 }).await?;
        assert_eq!(reconciled().await, [""; 0]);
        c.apply_object(&config_map("y", 1)).await?;
        assert_eq!(reconciled().await, ["b"]);
        c.apply_object(&site("a", "z")).await?;
        assert_eq!(reconciled().await, ["a"]);
        Ok(())
    });
}
