//! Values that depend on the order of an operator's requests.

use super::{api_only, assert_failure, assert_reports};
use crate::test_cluster::fixtures::config_map;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use luthier::testing::{Disturbance, FailureKind, Identity, Result, TestCluster, secs};
use std::{
    future::pending,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

/// Stores a random token, and then the name of each of `workers` in one field, all at once.
async fn race(c: TestCluster, workers: usize) -> Result {
    let op = c.process_with_env("op", Identity::admin(), move |env, client| async move {
        let maps = Api::<ConfigMap>::default_namespaced(client);
        let store = async |name: &str, value: String| {
            let map = Patch::Apply(config_map(name, value));
            maps.patch(name, &PatchParams::apply("op"), &map).await
        };
        store("token", env.rng("token").uuid().replace('-', "")).await?;
        try_join_all((0..workers).map(|number| store("last", format!("worker-{number}")))).await?;
        pending::<Result>().await
    });
    op.restart_on_exit();
    Ok(())
}

#[test]
fn last_writer_is_a_finding_and_a_random_token_is_not() {
    let explorer = api_only().explore(async |c| race(c, 8).await);
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let report = explorer.with_max_findings(1).try_run().unwrap();

    assert_reports(&report, &[r#"ConfigMap default/last: /data/key: "worker-"#]);
    assert_eq!(
        report.varying_fields(),
        ["ConfigMap default/token: /data/key"]
    );
}

#[test]
fn last_writer_fails_at_a_crash_point_unless_it_is_the_only_one() {
    let result = api_only().try_each_crash_point(async |c| race(c, 8).await);
    assert_failure(
        result,
        FailureKind::EndStateDiffers,
        &["default/last: /data/key"],
    );
    assert_eq!(
        api_only()
            .each_crash_point(async |c| race(c, 1).await)
            .len(),
        4
    );
}

#[test]
fn value_that_repeats_in_real_time_is_not_taken_for_random() {
    let cluster = api_only().with_real_time(secs(1));
    let explorer = cluster.explore(async |c| race(c, 2).await);
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let report = explorer.with_max_findings(1).try_run().unwrap();

    assert_reports(&report, &[r#"ConfigMap default/last: /data/key: "worker-"#]);
    assert_eq!(
        report.varying_fields(),
        ["ConfigMap default/token: /data/key"]
    );
}

#[test]
fn run_in_real_time_does_not_end_before_the_first_probe_of_a_pod() {
    // Without a wait, some of these runs would end before their probe, and some after it.
    let runs = AtomicU32::new(0);
    let scenario = async move |c: TestCluster| {
        let delay = secs(2 + 6 * u64::from(runs.fetch_add(1, Relaxed) % 2));
        c.image("web").ready_after(delay);
        c.apply_yaml(
            "{ apiVersion: v1, kind: Pod, metadata: { name: web }, spec: { containers: [
                { name: web, image: web, readinessProbe: { exec: { command: [check] }, periodSeconds: 1 } }] } }",
        )
        .await?;
        race(c, 1).await
    };

    let cluster = TestCluster::builder().with_real_time(secs(20));
    assert_eq!(cluster.each_crash_point(scenario).len(), 4);
}
