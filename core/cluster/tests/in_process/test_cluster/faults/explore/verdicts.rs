//! The report of a search: its counts, its gaps, and the values that it ignores.

use super::{
    actors::{Page, page},
    api_only, assert_failure, assert_reports, impatient, names,
};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams},
};
use luthier::{
    env::{Cancel, Env},
    kube::owned_by,
    testing::{Disturbance, FailureKind, Identity, Result, TestCluster, secs},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{future::pending, sync::mpsc, time::Duration};

#[test]
fn accepted_finding_passes_and_reaches_the_callback_and_a_stop_counts_the_rest() {
    let (sender, found) = mpsc::channel();
    let stop = Cancel::new();
    let report = impatient(1)
        .with_disturbances([Disturbance::FailedRequest])
        .with_threads(1)
        .with_accepted_finding("retry-configmap-a-missing")
        .with_accepted_finding("mended")
        .with_hints(|_| "Ask the manual.".to_owned())
        .with_stop(stop.clone())
        .on_finding(move |finding| sender.send(finding.to_string()).unwrap())
        .on_progress(move |progress| {
            if (progress.runs, progress.planned) == (1, 2) {
                stop.cancel();
            }
        })
        .run();

    assert!(found.try_recv().unwrap().ends_with("Ask the manual."));
    assert_eq!(report.accepted().len(), 1);
    assert_reports(
        &report,
        &["1 of 1, and 1 left out", "no finding has:\n  mended"],
    );
}

#[test]
fn accepted_timeout_does_not_hide_one_in_which_another_write_keeps_failing() {
    let explorer = api_only().explore(async |c| {
        c.process_with_env("op", Identity::admin(), |env, client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            let params = Default::default();
            while maps.create(&params, &config_map("a", 1)).await.is_err() {
                env.sleep(secs(10)).await;
            }
            while maps.delete("a", &Default::default()).await.is_err() {
                env.sleep(secs(10)).await;
            }
            let _ = maps.create(&params, &config_map("done", 1)).await;
            pending::<()>().await;
        });
        c.until::<ConfigMap>("done", |_| true).await.map(drop)
    });
    let explorer = explorer.with_disturbances([Disturbance::LostResponse]);
    let first = explorer.clone().with_max_findings(1).try_run().unwrap();
    let accepted = first.findings()[0].name();

    let report = explorer.with_accepted_finding(accepted).try_run().unwrap();

    assert_eq!(report.findings().len(), 1, "{report}");
    let cause = format!("{accepted}, after [\"op: lose response to create configmaps #1");
    assert_reports(&report, &["lose response to delete configmaps", &cause]);
}

#[test]
fn time_budget_that_allows_no_run_is_an_error() {
    let result = impatient(1).with_time_budget(Duration::ZERO).try_run();
    assert_failure(result, FailureKind::Untested, &["time budget"]);
}

#[test]
fn endless_retry_and_unread_spec_are_named_as_untested() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        c.apply_object(&page("open")).await?;
        c.process_with_env("op", Identity::admin(), |env, client| async move {
            let maps = Api::<ConfigMap>::namespaced(client, "absent");
            while maps
                .create(&Default::default(), &config_map("a", 1))
                .await
                .is_err()
            {
                env.sleep(secs(10)).await;
            }
        });
        Ok(())
    });
    let parts = [
        "never gets past create configmaps absent/a",
        "default/shop was not varied: no process reads it",
    ];
    assert_reports(&explorer.with_max_runs(1).run(), &parts);
}

/// Copies the first spec that it reads to the status.
async fn poll_slowly(env: Env, client: Client) -> Result {
    let pages = Api::<Page>::default_namespaced(client);
    loop {
        env.sleep(secs(90)).await;
        let page = pages.get("shop").await?;
        if page.status.is_none() {
            let status = Patch::Merge(json!({ "status": page.spec }));
            pages
                .patch_status("shop", &Default::default(), &status)
                .await?;
        }
    }
}

#[test]
fn spec_from_another_client_stays_changed_until_a_slow_poll_has_read_it() {
    let explorer = api_only().explore(async |c| {
        c.install::<Page>().await?;
        let pages = Api::default_namespaced(c.client_as("ann", Identity::admin()));
        pages.create(&Default::default(), &page("open")).await?;
        c.process_with_env("op", Identity::admin(), poll_slowly);
        c.settle().await
    });
    let report = explorer
        .with_disturbances([Disturbance::SpecChange])
        .try_run()
        .unwrap();
    assert_eq!(names(&report), ["spec-page-outdated"]);
}

/// Writes a file with a random name and a random line. Another line counts the failed attempts.
async fn write_random_file(env: Env, client: Client) {
    let maps = Api::<ConfigMap>::default_namespaced(client);
    let random = env.rng("token").next_u64();
    for attempt in 0.. {
        let map = config_map(
            &format!("file-{random}"),
            format!("{random}\nattempt {attempt}"),
        );
        if maps.create(&Default::default(), &map).await.is_ok() {
            pending::<()>().await;
        }
    }
}

/// Creates a Deployment with a random name, unless there is one.
async fn deploy_worker(env: Env, client: Client) -> Result {
    let deployments = Api::<Deployment>::default_namespaced(client);
    if deployments
        .list(&ListParams::default())
        .await?
        .items
        .is_empty()
    {
        let labels = json!({ "app": "worker" });
        let worker = serde_json::from_value(json!({
            "metadata": { "name": format!("worker-{:x}", env.rng("name").next_u64()) },
            "spec": {
                "selector": { "matchLabels": labels },
                "template": {
                    "metadata": { "labels": labels },
                    "spec": { "containers": [{ "name": "main", "image": "worker" }] },
                },
            },
        }))?;
        deployments.create(&Default::default(), &worker).await?;
    }
    pending().await
}

#[test]
fn random_name_of_a_deployment_is_ignored_in_the_record_of_its_rollout() {
    let points = TestCluster::builder().each_crash_point(async |c| {
        c.process_with_env("op", Identity::admin(), deploy_worker);
        Ok(())
    });
    assert_eq!(points.len(), 2);
}

#[test]
fn random_name_and_line_are_ignored_and_the_next_line_is_compared() {
    let explorer = api_only().explore(async |c| {
        c.process_with_env("op", Identity::admin(), write_random_file);
        Ok(())
    });
    let kinds = [Disturbance::Crash, Disturbance::FailedRequest];
    let report = explorer
        .with_disturbances(kinds)
        .with_max_runs(3)
        .try_run()
        .unwrap();
    assert_eq!(
        names(&report),
        ["retry-configmap-file-data", "retry-configmap-file-extra"]
    );
    assert_eq!(
        report.findings()[0].steps(),
        ["op: fail create configmaps #1"]
    );
}

async fn count_polls(c: TestCluster, period: Duration) -> Result {
    c.process_with_env("op", Identity::admin(), move |env, client| async move {
        let maps = Api::<ConfigMap>::default_namespaced(client);
        for count in 0.. {
            let map = Patch::Apply(config_map("polls", count));
            maps.patch("polls", &PatchParams::apply("op"), &map).await?;
            env.sleep(period).await;
        }
        kube::Result::<()>::Ok(())
    });
    c.with_timeout(secs(5)).settle_for(secs(10)).await
}

#[test]
fn ignored_field_lets_a_poll_settle_but_not_a_hot_loop() {
    let cluster = api_only().with_ignored_field("ConfigMap", "/data/key");
    cluster.run(1, async |c| count_polls(c, secs(2)).await);
    let hot = cluster.try_run(1, async |c| {
        count_polls(c, Duration::from_millis(100)).await
    });
    assert_failure(hot, FailureKind::Error, &["did not settle"]);
}

#[test]
fn shrinking_does_not_repeat_a_run_that_was_harmless() {
    let (sender, runs) = mpsc::channel();
    let explorer = api_only().explore(async move |c| {
        sender.send(c.is_disturbed())?;
        c.process("op", Identity::admin(), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            let map = config_map("a", 1);
            if maps.create(&Default::default(), &map).await.is_err() {
                drop(maps.create(&Default::default(), &map).await);
            }
            pending::<()>().await;
        });
        Ok(())
    });
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let report = explorer.with_threads(1).try_run().unwrap();
    assert_eq!(report.findings().len(), 1, "{report}");
    // One failure, three, and then two: once to shrink and once to confirm.
    assert_eq!(
        runs.try_iter().filter(|is_disturbed| *is_disturbed).count(),
        4
    );
}

#[test]
fn missing_right_leads_the_error_of_an_undisturbed_run() {
    let explorer = api_only().explore(async |c| {
        let account = c.service_account("default", "op");
        c.process("op", account, |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            drop(
                maps.create(&Default::default(), &config_map("shop", 1))
                    .await,
            );
            pending::<()>().await;
        });
        c.until::<ConfigMap>("shop", |_| true).await.map(drop)
    });
    let failure = explorer.try_run().unwrap_err();
    let cause = r#"an RBAC right is missing: "op" may not create resource "configmaps""#;
    assert!(failure.message().starts_with(cause), "{failure}");
}

#[test]
fn last_progress_has_the_counts_of_the_report() {
    let (sender, updates) = mpsc::channel();
    let explorer = impatient(9).on_progress(move |progress| sender.send(progress.clone()).unwrap());
    let report = explorer.with_max_runs(2).run();

    let last = updates.try_iter().last().unwrap();
    let counts = "findings: 0, disturbed runs: 2";
    assert!(last.to_string().starts_with(counts), "{last}");
    let left_out = format!("left out by a limit: {},", last.planned - last.runs);
    assert_reports(&report, &[counts, &left_out]);
}

#[test]
fn symptoms_of_one_run_share_the_run_that_confirms_them() {
    const RIGHTS: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: op }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit }
subjects: [{ kind: ServiceAccount, name: op, namespace: default }]";

    let count_findings_and_runs = |forbidden: &'static [&'static str]| {
        let (sender, started) = mpsc::channel();
        let explorer = TestCluster::builder().explore(async move |c| {
            sender.send(c.is_disturbed())?;
            c.apply_yaml(RIGHTS).await?;
            c.settle().await?;
            let account = c.service_account("default", "op");
            c.process("op", account, move |client| async move {
                let maps = Api::<ConfigMap>::default_namespaced(client.clone());
                while maps
                    .create(&Default::default(), &config_map("a", 1))
                    .await
                    .is_err()
                {
                    for resource in forbidden {
                        let request = http::Request::delete(format!("/api/v1/{resource}/a"));
                        let _ = client.request_text(request.body(vec![]).unwrap()).await;
                    }
                }
                pending::<()>().await;
            });
            c.settle().await
        });
        let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
        let report = explorer.with_max_runs(1).try_run().unwrap();
        let runs = started.try_iter().filter(|is_disturbed| *is_disturbed);
        (report.findings().len(), runs.count())
    };

    let (_, runs) = count_findings_and_runs(&["nodes"]);
    let forbidden = &["nodes", "namespaces", "persistentvolumes"];
    assert_eq!(count_findings_and_runs(forbidden), (3, runs));
}

#[test]
fn workload_of_the_operator_is_not_disturbed_as_an_owner() {
    let explorer = api_only().explore(async |c| {
        c.apply_object(&config_map("self", 1)).await?;
        c.process("op", Identity::admin(), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            let mut child = config_map("child", 1);
            let listed = maps.list(&Default::default()).await?;
            let own = listed
                .iter()
                .filter(|map| map.metadata.name.as_deref() == Some("self"));
            child.metadata.owner_references = Some(own.map(owned_by).collect());
            maps.create(&Default::default(), &child).await?;
            pending::<kube::Result<()>>().await
        });
        c.settle().await
    });
    let explorer = explorer.with_disturbances([Disturbance::RecreatedOwner]);

    assert!(explorer.clone().try_run().unwrap().runs() > 0);
    let untested = explorer
        .with_own_workload("ConfigMap", "self")
        .try_run()
        .unwrap_err();
    assert!(
        untested.to_string().contains("nothing to disturb"),
        "{untested}"
    );
}

#[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Timer", namespaced)]
struct TimerSpec {
    period: String,
    count: u8,
}

#[test]
fn form_in_which_the_operator_has_stored_a_spec_is_no_finding_of_a_spec_change() {
    /// Marks each timer once. As a program in Go does, it thereby writes the period in its own form.
    async fn mark(env: Env, client: Client) -> kube::Result<()> {
        let timers = Api::<Timer>::default_namespaced(client);
        let marked =
            json!({ "metadata": { "labels": { "seen": "yes" } }, "spec": { "period": "5m0s" } });
        loop {
            let unmarked = timers.list(&ListParams::default().labels("!seen")).await?;
            if !unmarked.items.is_empty() {
                timers
                    .patch("a", &PatchParams::default(), &Patch::Merge(&marked))
                    .await?;
            }
            env.sleep(secs(1)).await;
        }
    }

    let explorer = api_only().explore(async |c| {
        c.install::<Timer>().await?;
        c.process_with_env("op", Identity::admin(), mark);
        let spec = TimerSpec {
            period: "5m".into(),
            count: 1,
        };
        c.apply_object(&Timer::new("a", spec)).await?;
        c.settle().await
    });
    let report = explorer.with_disturbances([Disturbance::SpecChange]).run();

    assert!(report.coverage().iter().any(|kind| kind.effective > 0));
}

#[test]
fn least_number_of_runs_is_made_although_the_budget_is_used_up() {
    let explorer = impatient(3).with_time_budget(Duration::from_nanos(1));

    assert_eq!(explorer.with_min_runs(2).try_run().unwrap().runs(), 2);
}
