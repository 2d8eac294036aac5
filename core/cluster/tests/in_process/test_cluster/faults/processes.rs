//! Kills, restarts, partitions and exits of processes.
#![expect(clippy::disallowed_methods, reason = "operators use tokio directly")]

use super::*;
use crate::test_cluster::fixtures::{assert_fails, config_map};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use luthier::{
    core::Next,
    kube::{Controller, Operator, Parts, ReconcileResult, Writer},
    testing::secs,
};
use serde_json::json;
use std::{future::pending, sync::Arc};

#[test]
fn kill_ends_a_spawned_controller_and_silences_other_spawned_tasks() {
    api_only().run(1, async |c| {
        c.install::<Bucket>().await?;
        let cloud = Cloud::default();
        let inside = cloud.clone();
        let op = c.process("op", Identity::admin(), move |client| {
            let controller = operator::run(client.clone(), inside.clone(), Mistake::None);
            let controller = tokio::spawn(controller);
            tokio::spawn(async { controller.await.unwrap() });
            tokio::spawn(async move {
                let maps = Api::<ConfigMap>::default_namespaced(client);
                loop {
                    let _ = tokio::time::timeout(secs(1), maps.get("a")).await;
                    tokio::time::sleep(secs(1)).await;
                }
            });
            pending::<()>()
        });
        provision(&c, "a").await?;
        c.settle().await?;
        op.kill();
        let killed_at = c.env().now().0;
        // A controller that lived on would create the bucket again at its next resync.
        cloud.lock().unwrap().clear();
        create(&c, "b").await?;
        c.sleep(secs(100)).await;
        assert!(!op.is_running() && buckets(&cloud).is_empty());
        assert!(c.requests().iter().all(|request| request.time <= killed_at));
        assert_fails(c.assert_no_writes(&op, secs(5)).await, &["it is down"]);
        op.restart();
        c.until("b", is_ready).await?;
        Ok(())
    });
}

#[test]
fn crash_after_a_write_keeps_it_and_a_crash_before_it_does_not() {
    api_only().run(1, async |c| {
        let op = c.process("op", Identity::admin(), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            for name in ["a", "b", "c"] {
                let _ = maps.create(&Default::default(), &config_map(name, 1)).await;
            }
            loop {
                tokio::time::sleep(secs(60)).await;
            }
        });
        let count = async || c.api::<ConfigMap>().list(&Default::default()).await;
        op.crash_after_write(1);
        op.crash_before_write(4);
        c.sleep(secs(1) / 2).await;
        for (maps, starts, is_running) in [(1, 1, false), (2, 2, false), (3, 3, true)] {
            let found = (count().await?.items.len(), op.starts(), op.is_running());
            assert_eq!(found, (maps, starts, is_running));
            c.sleep(secs(1)).await;
        }
        Ok(())
    });
}

#[test]
fn partitioned_process_does_nothing_until_it_is_healed() {
    api_only().run(1, async |c| {
        let (op, cloud) = start(&c, Mistake::None).await?;
        provision(&c, "a").await?;
        op.partition();
        create(&c, "b").await?;
        c.sleep(secs(100)).await;
        assert_eq!(buckets(&cloud), ["a"]);
        op.heal();
        c.until("b", is_ready).await?;
        Ok(())
    });
}

#[test]
fn process_that_returns_fails_the_run_unless_that_is_expected() {
    let result = api_only().try_run(1, async |c| {
        c.process("op", Identity::new("nobody"), |client| async move {
            Api::<ConfigMap>::all(client)
                .list(&Default::default())
                .await
        });
        pending::<Result>().await
    });
    let parts = [r#"process "op" failed"#, "op: list configmaps: 403"];
    assert_failure(result, FailureKind::ProcessEnded, &parts);

    let result = api_only().try_run(1, async |c| {
        let once = c.process("once", Identity::admin(), |_| async {});
        once.allow_exit();
        let again = c.process("again", Identity::admin(), |_| async { Err::<(), _>("no") });
        again.restart_on_exit();
        c.sleep(secs(5) / 2).await;
        assert_eq!((once.starts(), again.starts()), (1, 3));
        c.process("last", Identity::admin(), |_| async {});
        pending::<Result>().await
    });
    assert_failure(result, FailureKind::ProcessEnded, &[r#""last" ended"#]);
}

#[test]
fn luthier_control_loop_survives_each_crash_point_and_changes_nothing_afterwards() {
    async fn publish(bucket: Arc<Bucket>, writer: Writer) -> ReconcileResult {
        let map = json!({ "data": { "uid": bucket.metadata.uid } });
        writer.apply_owned::<ConfigMap>(&*bucket, map).await?;
        Ok(Next::After(secs(20)))
    }
    let points = api_only().each_crash_point(async |c| {
        c.install::<Bucket>().await?;
        let op = c.process_with_env("op", Identity::admin(), |env, client| {
            let make =
                |parts: &Parts| Controller::new("op", parts, &parts.informers.all(), publish);
            Operator::new(env, client).with_loop(make).run()
        });
        create(&c, "a").await?;
        c.until::<ConfigMap>("a", |_| true).await?;
        c.settle().await?;
        c.assert_no_changes(&op, secs(60)).await
    });
    // The write that creates the ConfigMap, and the first that changes nothing.
    assert_eq!(points.len(), 4, "{points:?}");
}

#[test]
fn silence_of_a_process_that_cannot_see_the_cluster_proves_nothing() {
    api_only().run(1, async |c| {
        c.install::<Bucket>().await?;
        let program = |client| operator::run(client, Cloud::default(), Mistake::None);
        let op = c.process("op", c.service_account("ops", "unbound"), program);
        c.settle().await?;
        let silence = || c.assert_no_writes(&op, secs(1));
        assert_fails(silence().await, &["cannot see its objects", "403"]);
        c.partition("op");
        assert_fails(silence().await, &["partitioned"]);
        c.heal("op");
        c.master().kill();
        assert_fails(silence().await, &["no master"]);
        Ok(())
    });
}

#[test]
fn process_defaults_to_the_namespace_of_its_service_account() {
    api_only().run(1, async |c| {
        c.process("op", c.service_account("ops", "op"), async |client| {
            drop(Api::<ConfigMap>::default_namespaced(client).get("a").await);
            pending::<()>().await;
        });
        c.settle().await?;
        assert_eq!(c.requests()[0].namespace, "ops");
        Ok(())
    });
}

#[test]
fn process_that_never_sends_a_request_fails_the_run_and_assertions_of_silence() {
    let result = api_only().try_run(1, async |c| {
        let op = c.process("op", Identity::admin(), |_| pending::<()>());
        assert_fails(c.assert_no_writes(&op, secs(1)).await, &["never sent"]);
        Ok(())
    });
    assert_failure(result, FailureKind::Untested, &[r#""op" never sent"#]);
}
