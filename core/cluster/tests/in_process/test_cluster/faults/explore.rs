//! The search for bugs, on an operator in which twenty can be planted.

mod actors;
mod derived;
mod inputs;
mod naming;
mod operator;
mod races;
mod refusals;
mod survivors;
mod unready;
mod verdicts;

use super::{api_only, assert_failure};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, Patch};
use luthier::testing::{
    Disturbance, Exploration, Explorer, FailureKind, Finding, Identity, Result, TestCluster, secs,
};
use luthier_lab::few_or_all;
use operator::{Bug, Cloud, Site, locked};
use serde_json::json;
use std::{
    future::pending,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
};

const SPEC: &str = "{ image: 'web:1', port: 80, tier: Free, hosts: [www] }";

fn rbac(bug: Bug) -> String {
    let on_events = match bug {
        Bug::LacksRightToRepeatEvent => "create",
        _ => "create, patch",
    };
    format!(
        "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ name: sites }}
rules:
- {{ apiGroups: [example.com], resources: [sites], verbs: [list, watch, patch] }}
- {{ apiGroups: [example.com], resources: [sites/status], verbs: [patch] }}
- {{ apiGroups: [''], resources: [secrets, services], verbs: [get, create, patch] }}
- {{ apiGroups: [''], resources: [configmaps], verbs: ['*'] }}
- {{ apiGroups: [apps], resources: [deployments], verbs: [create, patch, delete, update] }}
- {{ apiGroups: [events.k8s.io], resources: [events], verbs: [{on_events}] }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ name: sites }}
roleRef: {{ apiGroup: rbac.authorization.k8s.io, kind: Role, name: sites }}
subjects: [{{ kind: ServiceAccount, name: op }}]
"
    )
}

async fn create(c: &TestCluster, name: &str) -> Result {
    let head = "apiVersion: example.com/v1, kind: Site";
    let site = format!("{{ {head}, metadata: {{ name: {name} }}, spec: {SPEC} }}");
    c.apply_yaml(&site).await?;
    c.until(name, Site::is_current).await?;
    c.settle_for(secs(2)).await
}

/// Creates and changes one site, and creates and deletes another. It names no fault.
async fn scenario(c: TestCluster, bug: Bug) -> Result<Cloud> {
    c.install::<Site>().await?;
    c.apply_yaml(&rbac(bug)).await?;
    let cloud = Arc::<Mutex<Cloud>>::default();
    let mock = cloud.clone();
    c.process_with_env(
        "op",
        c.service_account("default", "op"),
        move |env, client| operator::run(env, client, mock.clone(), bug),
    );
    let mut first = None;
    c.always("the password never changes", move |now| {
        let secret = now.get::<Secret>("shop");
        secret.is_none_or(|secret| *first.get_or_insert(secret.data.clone()) == secret.data)
    })
    .await?;

    create(&c, "shop").await?;
    let sites = c.api::<Site>();
    let upgrade = Patch::Merge(json!({ "spec": { "image": "web:7" } }));
    sites.patch("shop", &Default::default(), &upgrade).await?;
    c.until("shop", Site::is_current).await?;
    create(&c, "blog").await?;
    sites.delete("blog", &Default::default()).await?;
    c.until_gone::<Site>("blog").await?;
    c.settle().await?;
    Ok(locked(&cloud).clone())
}

fn explorer(bug: Bug) -> Explorer {
    let builder = api_only().with_ignored_field("Secret", "/data/password");
    builder.explore(async move |c| scenario(c, bug).await)
}

fn names(exploration: &Exploration) -> Vec<&str> {
    exploration.findings().iter().map(Finding::name).collect()
}

#[track_caller]
fn assert_reports(exploration: &Exploration, parts: &[&str]) {
    let report = exploration.to_string();
    for part in parts {
        assert!(report.contains(part), "{part:?} is not in:\n{report}");
    }
}

#[track_caller]
fn assert_finds(bug: Bug, disturbance: Disturbance, parts: &[&str]) -> Exploration {
    let explorer = explorer(bug).with_disturbances([disturbance]);
    let explorer = explorer.with_threads(1).with_max_findings(1);
    let exploration = explorer.try_run().expect("the undisturbed run should pass");
    assert_reports(&exploration, parts);
    exploration
}

#[test]
fn crash_that_leaves_a_service_unannotated_is_found_and_replays_cleanly_once_mended() {
    let parts = [
        "Service default/shop: /metadata/annotations: ",
        "op: crash after write 2 (patch services default/shop)",
        r#".replay(["op: crash after write 2"])"#,
        "A second run showed it too.",
    ];
    let found = assert_finds(Bug::AnnotatesOnlyAfterCreate, Disturbance::Crash, &parts);
    explorer(Bug::None)
        .replay(found.findings()[0].steps())
        .run();
}

#[test]
fn field_that_outlives_its_removal_from_the_spec_is_found_and_fixed_fields_are_left_alone() {
    let mut explorer =
        explorer(Bug::KeepsRemovedField).with_disturbances([Disturbance::SpecChange]);
    for pointer in ["/spec/hosts", "/spec/image", "/spec/port", "/spec/tier"] {
        explorer = explorer.with_fixed_field("Site", pointer);
    }
    let exploration = explorer.try_run().unwrap();
    let parts = [
        "findings: 1, disturbed runs: 2,",
        r#"ConfigMap default/shop: /data/banner: absent -> "explore""#,
        r#"sites.example.com default/shop: start with /spec/banner = "explore""#,
        "Role default/sites: delete, update on deployments.apps",
    ];
    assert_reports(&exploration, &parts);
}

#[test]
fn replayed_steps_show_a_missing_right_a_stale_cache_and_a_broken_invariant() {
    for (bug, step, symptom) in [
        (
            Bug::LacksRightToRepeatEvent,
            "op: fail delete configmaps #1",
            r#""op" may not patch resource "events" in API group "events.k8s.io""#,
        ),
        (
            Bug::TrustsCache,
            "op: lag all events of configmaps",
            "ConfigMap default/shop-backup-*****: 1 -> ",
        ),
        (
            Bug::TakesErrorForAbsence,
            "op: fail get secrets #2",
            "\"the password never changes\" is broken\nwhen core/secrets/default/shop was changed",
        ),
    ] {
        assert_reports(&explorer(bug).replay([step]).try_run().unwrap(), &[symptom]);
    }
}

#[test]
fn deletion_that_a_watch_misses_is_found_with_an_object_older_than_the_process() {
    let explorer = api_only().explore(async |c| {
        c.install::<Site>().await?;
        let spec = json!({ "image": "web", "port": 80, "tier": "Free", "hosts": [] });
        let site = Site::new("shop", serde_json::from_value(spec)?);
        c.api().create(&Default::default(), &site).await?;
        let cloud = Arc::<Mutex<Cloud>>::default();
        let mock = cloud.clone();
        c.process_with_env("op", Identity::admin(), move |env, client| {
            operator::run(env, client, mock.clone(), Bug::CleansUpOnEvent)
        });
        c.until("shop", Site::is_current).await?;
        c.settle_for(secs(2)).await?;
        c.api::<Site>().delete("shop", &Default::default()).await?;
        c.settle().await?;
        Ok(locked(&cloud).clone())
    });
    let missed = explorer
        .clone()
        .with_disturbances([Disturbance::MissedEvent]);
    let exploration = missed
        .with_threads(1)
        .with_max_findings(1)
        .try_run()
        .unwrap();
    assert_reports(&exploration, &["op: miss event #", r#"buckets: ["shop"]"#]);

    // The operator sees the first spec too, although it starts after the object is created.
    let step = r#"sites.example.com default/shop: start with /spec/hosts/- = "a""#;
    explorer.replay([step]).run();
}

/// Creates one ConfigMap, and gives up after `attempts`.
fn impatient(attempts: usize) -> Explorer {
    api_only().explore(async move |c| {
        c.process("op", Identity::admin(), move |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            for _ in 0..attempts {
                if (maps.create(&Default::default(), &config_map("a", 1)).await).is_ok() {
                    break;
                }
            }
            pending::<()>().await;
        });
        Ok(())
    })
}

#[test]
fn outage_is_shrunk_to_the_fewest_failures_that_do_harm() {
    let explorer = impatient(2).with_disturbances([Disturbance::FailedRequest]);
    let exploration = explorer.try_run().unwrap();
    assert_eq!(exploration.findings().len(), 1, "{exploration}");
    let steps = exploration.findings()[0].steps();
    assert_eq!(steps, ["op: fail create configmaps #1 for 2 attempts"]);
}

#[test]
fn bug_of_a_longer_outage_is_not_taken_for_that_of_a_single_failure() {
    let explorer = api_only().explore(async |c| {
        c.process("op", Identity::admin(), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            let mut failures = 0;
            while (maps
                .create(&Default::default(), &config_map("a", failures))
                .await)
                .is_err()
            {
                failures += 1;
                assert!(failures < 3, "the operator gives up");
            }
            pending::<()>().await;
        });
        Ok(())
    });
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let parts = [
        "findings: 2,",
        "ConfigMap default/a",
        "the operator gives up",
    ];
    assert_reports(&explorer.try_run().unwrap(), &parts);
}

#[test]
fn stall_ends_the_search() {
    static IS_RELEASED: AtomicBool = AtomicBool::new(false);

    // The first start in a process fills the static tables, which must not count as the stall.
    api_only().run(1, async |c| c.settle().await);

    let builder = api_only().with_stall_limit(secs(5));
    let explorer = builder.explore(async |c| {
        c.process("op", Identity::admin(), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            for name in ["a", "b"] {
                let created = maps.create(&Default::default(), &config_map(name, 1)).await;
                while created.is_err() && !IS_RELEASED.load(Relaxed) {
                    std::hint::spin_loop();
                }
            }
            pending::<()>().await;
        });
        Ok(())
    });
    let explorer = explorer.with_disturbances([Disturbance::FailedRequest]);
    let exploration = explorer.with_threads(1).try_run();
    IS_RELEASED.store(true, Relaxed);

    let parts = [
        "findings: 1, disturbed runs: 1,",
        "fail create configmaps #1",
    ];
    assert_reports(&exploration.unwrap(), &parts);
}

/// Applies ten ConfigMaps in each of three passes, and ignores the failure of a single write after
/// the first pass. Each pass also deletes a ConfigMap that does not exist.
async fn mostly_idempotent(client: kube::Client) -> kube::Result<()> {
    let maps = Api::<ConfigMap>::default_namespaced(client);
    let params = kube::api::PatchParams::apply("op");
    let is_new = maps.get_opt("m9").await?.is_none();
    for pass in 0..3 {
        for name in (0..10).map(|number| format!("m{number}")) {
            maps.patch(&name, &params, &Patch::Apply(config_map(&name, 1)))
                .await?;
        }
        if is_new && pass == 0 {
            drop(
                maps.create(&Default::default(), &config_map("once", 1))
                    .await,
            );
        }
        drop(maps.delete("legacy", &Default::default()).await);
    }
    pending().await
}

#[test]
fn write_that_is_sent_once_is_disturbed_before_those_that_every_pass_repeats() {
    let explorer = api_only().explore(async |c| {
        c.process("op", Identity::admin(), mostly_idempotent)
            .restart_on_exit();
        Ok(())
    });
    for (disturbance, step) in [
        (Disturbance::Crash, "op: crash before write 11"),
        (Disturbance::FailedRequest, "op: fail create configmaps #1"),
    ] {
        let first = explorer
            .clone()
            .with_disturbances([disturbance])
            .with_max_runs(1);
        let parts = [
            step,
            "ConfigMap default/once",
            "\"legacy\" not found (3 times)",
        ];
        assert_reports(&first.try_run().unwrap(), &parts);
    }
}

#[test]
fn unused_rights_leave_out_the_pairs_that_a_rule_with_several_groups_only_spells() {
    let explorer = api_only().explore(async |c| {
        c.apply_yaml(
            "{ apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: { name: op }, rules:
               [{ apiGroups: ['', apps], resources: [configmaps, deployments], verbs: [create] }] }",
        )
        .await?;
        c.apply_yaml(
            "{ apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: { name: op },
               roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op },
               subjects: [{ kind: ServiceAccount, name: op }] }",
        )
        .await?;
        c.process("op", c.service_account("default", "op"), |client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            drop(maps.create(&Default::default(), &config_map("a", 1)).await);
            pending::<()>().await;
        });
        Ok(())
    });
    let exploration = explorer.with_max_runs(1).run();
    assert_eq!(
        exploration.unused_rights(),
        ["Role default/op: create on deployments.apps"]
    );
}

#[test]
fn difference_is_marked_as_unchecked_if_the_undisturbed_run_fails_later() {
    let explorer = api_only().explore(async |c| {
        c.process_with_env("op", Identity::admin(), |env, client| async move {
            let maps = Api::<ConfigMap>::default_namespaced(client);
            drop(maps.create(&Default::default(), &config_map("a", 1)).await);
            env.sleep(secs(600)).await;
        });
        Ok(())
    });
    let exploration = explorer.replay(["op: fail create configmaps #1"]).try_run();
    let parts = ["exists -> absent", "not checked", r#""op" ended"#];
    assert_reports(&exploration.unwrap(), &parts);
}

#[test]
fn failure_that_the_seed_does_not_determine_is_reported_with_the_first_different_request() {
    // The program gives up in the run with the given number, from 0.
    let search = |unlucky: u32| {
        let runs = AtomicU32::new(0);
        let explorer = api_only().explore(async move |c| {
            let is_unlucky = runs.fetch_add(1, Relaxed) == unlucky;
            c.process("op", Identity::admin(), move |client| async move {
                let maps = Api::<ConfigMap>::default_namespaced(client);
                drop(maps.get_opt("first").await);
                if !is_unlucky {
                    drop(maps.get_opt("second").await);
                    pending::<()>().await;
                }
            });
            Ok(())
        });
        explorer.with_threads(1).with_max_runs(1).try_run()
    };
    let parts = ["another one passed", "diverged at request 2"];
    assert_failure(search(0), FailureKind::ProcessEnded, &parts);
    assert_failure(search(1), FailureKind::ProcessEnded, &parts);
    let parts = ["A second run did not show it", "diverged at request 2"];
    assert_reports(&search(2).unwrap(), &parts);
}

#[test]
fn search_or_replay_that_would_test_nothing_is_an_error() {
    let nothing = impatient(1).with_disturbances([Disturbance::SpecChange]);
    assert_failure(
        nothing.try_run(),
        FailureKind::Untested,
        &["nothing to disturb"],
    );
    let absent = impatient(1).replay(["op: fail get pods #1"]);
    assert_failure(
        absent.try_run(),
        FailureKind::Untested,
        &["never took place"],
    );
    let malformed = impatient(1).replay(["crash"]);
    assert_failure(malformed.try_run(), FailureKind::Error, &["cannot replay"]);
    let unknown = impatient(1).with_fixed_field("Site", "/spec/port");
    assert_failure(
        unknown.try_run(),
        FailureKind::Error,
        &["no such custom object"],
    );
}

#[test]
fn correct_operator_gives_no_finding_in_a_short_search() {
    assert_eq!(explorer(Bug::None).with_max_runs(6).run().runs(), 6);
}

const BUGS: [Bug; 20] = [
    Bug::AnnotatesOnlyAfterCreate,
    Bug::TrustsStatus,
    Bug::RemovesFinalizerFirst,
    Bug::KeepsStateInMemory,
    Bug::ReportsBeforeWork,
    Bug::LacksRightToRepeatEvent,
    Bug::SwallowsError,
    Bug::NeverRetries,
    Bug::RetriesOnlyOnce,
    Bug::TakesErrorForAbsence,
    Bug::PanicsOnError,
    Bug::RetriesCreateBlindly,
    Bug::FailsIfAlreadyDeleted,
    Bug::TrustsCache,
    Bug::CleansUpOnEvent,
    Bug::IgnoresRelist,
    Bug::KeepsRemovedField,
    Bug::NeverPrunes,
    Bug::SetsPortOnlyAtCreation,
    Bug::ChangesImmutableField,
];

#[test]
fn planted_bugs_are_found_without_a_hint() {
    let is_missed = |bug: &Bug| {
        // The undisturbed run passes, so no ordinary test would show the bug.
        let exploration = explorer(*bug).with_max_findings(1).try_run().unwrap();
        println!("{bug:?}: {exploration}");
        (exploration.findings().first()).is_none_or(|finding| finding.steps().is_empty())
    };
    let bugs = BUGS.into_iter().take(few_or_all(2, BUGS.len()));
    assert_eq!(Vec::from_iter(bugs.filter(is_missed)), []);
}

#[test]
fn correct_operator_gives_no_finding_and_two_rights_are_unused() {
    let exploration = crate::test_cluster::fixtures::search_each_kind(explorer(Bug::None));
    println!("{exploration}");

    // Only the whole search reaches the error paths that use the rights to other resources.
    let resource = few_or_all("deployments.apps", "");
    let mut unused = exploration.unused_rights().to_vec();
    unused.retain(|line| line.contains(resource));
    assert_eq!(
        unused,
        ["Role default/sites: delete, update on deployments.apps"]
    );
}
