//! The reasons for which a run fails, and its replay.

use super::*;
use crate::test_cluster::fixtures::{config_map, pod};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    runtime::{Controller, controller::Action},
};
use luthier::testing::secs;
use serde_json::json;
use std::{
    future::{pending, ready},
    panic::catch_unwind,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, SystemTime},
};

/// Runs a controller of ConfigMaps whose reconcile is `act`.
fn run_controller(builder: Builder, act: fn() -> Action) -> Result<(), Failure> {
    builder.try_run(4, async move |c| {
        c.apply_object(&config_map("a", 1)).await?;
        c.process("op", Identity::admin(), move |client| {
            let reconcile = move |_, _| async move { Ok::<_, kube::Error>(act()) };
            Controller::new(Api::<ConfigMap>::all(client), Default::default())
                .run(reconcile, |_, _, _| Action::await_change(), Arc::new(()))
                .for_each(|_| ready(()))
        });
        c.settle().await
    })
}

#[test]
fn panic_in_a_reconcile_fails_the_run_with_the_seed() {
    let result = run_controller(api_only(), || panic!("planted"));
    assert_failure(
        result,
        FailureKind::Panic,
        &["seed 4", "planted", "runs.rs"],
    );
}

#[test]
fn controller_that_requeues_without_a_delay_fails_as_a_stall() {
    // The first start in a process fills the static tables, which must not count as the stall.
    api_only().run(1, async |c| c.settle().await);

    let builder = api_only().with_stall_limit(secs(1));
    let result = run_controller(builder, || Action::requeue(Duration::ZERO));
    assert_failure(result, FailureKind::Stall, &["stood still"]);
}

#[test]
fn time_limit_fails_the_run_with_the_last_events() {
    let builder = TestCluster::builder().with_time_limit(secs(20));
    let result = builder.try_run(1, async |c| {
        let spec = json!({ "nodeSelector": { "no": "such" } });
        c.apply_object(&pod("lost", "web", spec)).await?;
        pending::<Result>().await
    });
    let parts = ["within 20s", "last events", "FailedScheduling"];
    assert_failure(result, FailureKind::TimeLimit, &parts);
}

#[test]
fn socket_in_virtual_time_fails_with_the_remedy() {
    let result = api_only().try_run(1, async |c| {
        c.process("op", Identity::admin(), |_| {
            tokio::net::TcpListener::bind("127.0.0.1:0")
        });
        c.settle().await
    });
    assert_failure(result, FailureKind::Panic, &["no sockets", "with_real_io"]);
}

#[test]
fn controller_with_a_signal_handler_needs_real_io() {
    let scenario = async |c: TestCluster| {
        c.process("op", Identity::admin(), |client| {
            let reconcile = |_, _| ready(Ok::<_, kube::Error>(Action::await_change()));
            Controller::new(Api::<ConfigMap>::all(client), Default::default())
                .shutdown_on_signal()
                .run(reconcile, |_, _, _| Action::await_change(), Arc::new(()))
                .for_each(|_| ready(()))
        });
        c.settle().await
    };
    let result = api_only().try_run(1, scenario);
    assert_failure(result, FailureKind::Panic, &["with_real_io"]);
    api_only().with_real_io().run(1, scenario);
}

#[test]
fn start_time_is_the_time_of_new_objects() {
    let start = SystemTime::UNIX_EPOCH + secs(2_000_000_000);
    let map = (api_only().with_start_time(start))
        .run(1, async |c| c.apply_object(&config_map("a", 1)).await);
    assert_eq!(
        map.metadata.creation_timestamp.unwrap().0.as_second(),
        2_000_000_000
    );
}

#[test]
fn first_failing_seed_is_reported_and_replays_the_failure() {
    let scenario = async |c: TestCluster| {
        let drawn = c.env().rng("dice").below(3);
        if drawn == 0 {
            Err("unlucky".into())
        } else {
            Ok(())
        }
    };
    let failure = api_only().try_seeds(10..40, scenario).unwrap_err();
    for seed in 10..failure.seed() {
        api_only().run(seed, scenario);
    }
    let replayed = api_only().try_run(failure.seed(), scenario).unwrap_err();
    let (replayed, failure) = (replayed.to_string(), failure.to_string());
    let (report, verdict) = failure.rsplit_once('\n').unwrap();
    assert_eq!(verdict, "A second run repeated it exactly.");
    assert!(replayed.starts_with(report), "{replayed}");
    assert_failure(
        api_only().try_seeds(0..0, scenario),
        FailureKind::Untested,
        &["empty"],
    );
}

#[test]
fn report_of_a_seed_that_does_not_repeat_names_the_first_different_request() {
    let report = |map: fn(u32) -> ConfigMap| {
        let runs = Arc::new(AtomicU32::new(0));
        api_only().try_seeds([1], async move |c| {
            let run = runs.fetch_add(1, Ordering::Relaxed);
            let op = c.process("op", Identity::admin(), move |client| async move {
                let maps = Api::<ConfigMap>::default_namespaced(client);
                maps.get_opt("same").await?;
                maps.create(&Default::default(), &map(run)).await
            });
            op.allow_exit();
            c.settle().await?;
            (run > 0).then_some(()).ok_or("first".into())
        })
    };
    let result = report(|run| config_map(&format!("run-{run}"), 1));
    let parts = ["passed", "at request 2", "run-0", "run-1", "`interpose!()`"];
    assert_failure(result, FailureKind::Error, &parts);
    let result = report(|run| config_map("a", run));
    assert_failure(result, FailureKind::Error, &["the body of request 2"]);
}

#[test]
fn failed_run_is_repeated_in_a_new_process_of_its_test_and_compared() {
    let report = |name: String| {
        let run = || {
            api_only().run::<()>(1, async move |c| {
                c.process("op", Identity::admin(), move |client| {
                    let maps = Api::<ConfigMap>::default_namespaced(client);
                    let name = name.clone();
                    async move { maps.get_opt(&name).await }
                });
                pending().await
            });
        };
        catch_unwind(run).unwrap_err().downcast::<String>()
    };
    // Both come first, because the new process runs this test too.
    let constant = report("a".to_owned());
    let varying = report(format!("of-{}", std::process::id()));

    let constant = constant.unwrap();
    assert!(constant.ends_with("repeated it exactly."), "{constant}");
    let varying = varying.unwrap();
    assert!(varying.contains("diverged at request 1"), "{varying}");
}

#[test]
fn report_of_a_timeout_has_the_last_events_once_and_no_warning_about_dns() {
    let builder = TestCluster::builder().with_timeout(secs(20));
    let result = builder.try_run(1, async |c| {
        c.apply_object(&pod("web", "web", json!({}))).await?;
        c.until::<ConfigMap>("absent", |_| true).await
    });
    let report = result.unwrap_err().to_string();
    assert_eq!(report.matches("last events").count(), 1, "{report}");
    assert!(
        report.contains("Started") && !report.contains("DNS"),
        "{report}"
    );
}

#[test]
#[expect(clippy::disallowed_methods, reason = "operators use tokio directly")]
fn report_has_the_events_that_a_task_of_a_process_logs() {
    let result = api_only().try_run(1, async |c| {
        c.process("op", Identity::admin(), |_| {
            tokio::spawn(async { tracing::info!(attempt = 2, "no luck") })
        });
        c.settle().await
    });
    // With the variable, the log is left to the test's own subscriber.
    let is_captured = std::env::var_os("RUST_LOG").is_none();
    let report = result.unwrap_err().to_string();
    assert_eq!(
        report.contains("INFO no luck attempt=2"),
        is_captured,
        "{report}"
    );
}

#[test]
fn controller_under_faults_sends_the_same_requests_at_the_same_times_for_one_seed() {
    let history = |seed| {
        TestCluster::builder().run(seed, async |c| {
            // Every resync of these writes at one instant, in the order of a hash map.
            let (op, _) = start(&c, Mistake::RepeatsStatus).await?;
            let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
            c.faults().on("list", "buckets").fail(500).times(3);
            c.faults()
                .on("patch", "buckets")
                .fail(409)
                .after(2)
                .times(5);
            c.faults()
                .on("patch", "buckets/status")
                .lose_response()
                .times(3);
            c.faults()
                .on("watch", "buckets")
                .expire_watch()
                .after(6)
                .times(2);
            c.faults()
                .on("watch", "buckets")
                .lag_watch(secs(1))
                .times(4);
            c.network().set("op", "master-1", |link| link.loss = 0.2);
            op.crash_after_write(20);
            for name in names {
                create(&c, name).await?;
            }
            c.sleep(secs(120)).await;
            let all = c.api::<Bucket>().list(&Default::default()).await?;
            assert_eq!(
                all.iter().filter(|bucket| is_ready(bucket)).count(),
                names.len()
            );
            Ok((c.requests(), json!(all)))
        })
    };
    let first = history(1);
    assert_eq!(first, history(1));
    assert_ne!(first.0, history(2).0);
}

#[test]
fn requests_of_one_instant_are_sent_in_the_same_order_whatever_their_order_in_the_program() {
    let order = |names: [&'static str; 4]| {
        api_only().run(1, async move |c| {
            let op = c.process("op", Identity::admin(), move |client| async move {
                let maps = Api::<ConfigMap>::default_namespaced(client);
                futures::future::join_all(names.map(|name| maps.get_opt(name))).await;
            });
            op.allow_exit();
            c.sleep(secs(1)).await;
            Ok(c.requests())
        })
    };
    let forward = order(["a", "b", "c", "d"]);
    assert_eq!(forward.len(), 4);
    assert_eq!(forward, order(["d", "c", "b", "a"]));
}

#[test]
fn event_dated_by_another_clock_is_reported_at_the_time_of_its_creation() {
    let result = api_only().try_run(1, async |c| {
        c.sleep(secs(7)).await;
        c.apply_yaml(
            "{ apiVersion: v1, kind: Event, metadata: { name: a }, type: Normal, reason: Late,
               involvedObject: { namespace: default }, lastTimestamp: '2030-01-01T00:00:00Z' }",
        )
        .await?;
        Result::<()>::Err("failed".into())
    });
    assert_failure(result, FailureKind::Error, &[" 7s Normal Late"]);
}
