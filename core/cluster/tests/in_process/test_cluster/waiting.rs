//! `until`, `eventually` and `settle`.

use crate::test_cluster::fixtures::{assert_fails, config_map, has, pod};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use luthier::testing::{Identity, TestCluster, is_pod_ready, secs};
use serde_json::json;
use std::time::Duration;

/// Applies a ConfigMap for ever as the actor `op`, with the values that `value` gives.
fn keep_writing(c: &TestCluster, pause: Duration, value: fn(u64) -> u64) {
    let maps = Api::<ConfigMap>::default_namespaced(c.client_as("op", Identity::admin()));
    let env = c.env().clone();
    let work = async move {
        for round in 0.. {
            let patch = Patch::Apply(config_map("busy", value(round)));
            let written = maps.patch("busy", &PatchParams::apply("op"), &patch).await;
            written.expect("the write should succeed");
            env.sleep(pause).await;
        }
    };
    c.env().spawn("writer", work).detach();
}

#[test]
fn until_sees_a_brief_state_and_outlasts_the_master() {
    TestCluster::builder().api_only().run(1, async |c| {
        let changes = async {
            c.sleep(secs(1)).await;
            c.master().kill();
            c.sleep(secs(5)).await;
            c.master().restart().await?;
            c.sleep(secs(5)).await;
            c.apply_object(&config_map("a", "brief")).await?;
            c.apply_object(&config_map("a", "final")).await
        };
        let brief = c.until::<ConfigMap>("default/a", has("/data/key", "brief"));
        futures::try_join!(brief, changes)?;
        Ok(())
    });
}

#[test]
fn timeout_reports_the_last_state_and_events() {
    TestCluster::builder()
        .with_timeout(secs(20))
        .run(1, async |c| {
            c.image("db").fail_pull("access denied");
            c.image("typo").crash();
            c.apply_object(&pod("db", "db", json!({}))).await?;
            let started = c.env().now();
            let error = c.until::<Pod>("db", is_pod_ready).await.unwrap_err();
            assert_eq!(c.env().now() - started, secs(20));
            assert_eq!(format!("{error:?}"), error.to_string());
            let parts = [
                "20s",
                "Pod default/db",
                "phase: Pending",
                "Warning Failed",
                "\"typo\"",
            ];
            assert_fails(Err::<(), _>(error), &parts);

            assert_fails(c.until::<Pod>("x", |_| true).await, &["does not exist"]);
            assert_fails(c.until_gone::<Pod>("db").await, &["to be gone", "name: db"]);
            assert_fails(c.until_gone::<Namespace>("a/b").await, &["cluster scope"]);
            let absent = async || Ok(c.api::<Pod>().get("x").await.map(|_| true)?);
            let parts = ["waiting for a miracle", "\"x\" not found"];
            assert_fails(c.eventually("a miracle", absent).await, &parts);
            c.master().kill();
            let parts = ["connection refused", "the test killed master-1"];
            assert_fails(c.until_gone::<Pod>("x").await, &parts);
            Ok(())
        });
}

#[test]
fn until_gone_waits_for_a_namespace_and_its_pods() {
    TestCluster::builder().run(1, async |c| {
        c.apply_yaml("{ apiVersion: v1, kind: Namespace, metadata: { name: a } }")
            .await?;
        let pods = c.api_in::<Pod>("a");
        pods.create(&Default::default(), &pod("b", "b", json!({})))
            .await?;
        c.until::<Pod>("a/b", is_pod_ready).await?;
        c.api::<Namespace>()
            .delete("a", &Default::default())
            .await?;
        c.until_gone::<Namespace>("a").await?;
        assert!(pods.get_opt("b").await?.is_none());
        Ok(())
    });
}

#[test]
fn settle_waits_for_work_but_not_for_heartbeats_or_writes_without_effect() {
    TestCluster::builder().run(1, async |c| {
        keep_writing(&c, secs(20), |_| 0);
        c.image("a").ready_after(secs(40));
        c.apply_object(&pod("a", "a", json!({}))).await?;
        c.settle().await?;
        assert!(is_pod_ready(&c.api::<Pod>().get("a").await?));
        // Nodes rewrite their status every five minutes.
        let started = c.env().now();
        c.settle_for(secs(330)).await?;
        assert_eq!((c.env().now() - started).as_secs(), 330);
        Ok(())
    });
}

#[test]
fn settle_names_the_busiest_writer() {
    for pause in [secs(30), Duration::ZERO] {
        TestCluster::builder().api_only().run(1, async move |c| {
            keep_writing(&c, pause, |round| round);
            let request = "op: PATCH /api/v1/namespaces/default/configmaps/busy";
            assert_fails(c.settle().await, &["configmaps default/busy", request]);
            assert_eq!(c.env().now().0 < secs(60), pause.is_zero());
            Ok(())
        });
    }
}
