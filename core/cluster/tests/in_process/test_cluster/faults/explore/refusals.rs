//! Requests that RBAC refuses, which are findings unless the operator tolerates them.

use super::{api_only, assert_reports, names};
use crate::test_cluster::fixtures::config_map;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::{Api, Client};
use luthier::{
    env::Env,
    testing::{Exploration, Result, TestCluster, secs},
};
use std::future::pending;

const ROLE: &str = "
{ apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: { name: op },
  rules: [{ apiGroups: [''], resources: [configmaps], verbs: [create] }] }
---
{ apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: { name: op },
  roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: op },
  subjects: [{ kind: ServiceAccount, name: op }] }";

/// The operator's reaction to a refused list of Secrets. It tolerates one of Pods, and one of
/// ConfigMaps unless a write has failed.
#[derive(Clone, Copy, PartialEq)]
enum Reaction {
    GoesOn,
    Retries,
    SkipsWork,
}

async fn operate(env: Env, client: Client, reaction: Reaction) {
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let maps = Api::<ConfigMap>::default_namespaced(client);
    drop(pods.list(&Default::default()).await);
    drop(maps.list(&Default::default()).await);
    let is_refused = secrets.list(&Default::default()).await.is_err();
    if is_refused && reaction == Reaction::SkipsWork {
        pending::<()>().await;
    }

    if maps
        .create(&Default::default(), &config_map("a", 1))
        .await
        .is_err()
    {
        while maps.list(&Default::default()).await.is_err() {
            env.sleep(secs(300)).await;
        }
    }
    while reaction == Reaction::Retries && secrets.list(&Default::default()).await.is_err() {
        env.sleep(secs(300)).await;
    }
    pending::<()>().await;
}

async fn start(c: &TestCluster, reaction: Reaction) -> Result {
    c.apply_yaml(ROLE).await?;
    let account = c.service_account("default", "op");
    c.process_with_env("op", account, move |env, client| {
        operate(env, client, reaction)
    });
    Ok(())
}

fn replay(reaction: Reaction, steps: &[&str]) -> Exploration {
    let explorer = api_only().explore(async move |c| start(&c, reaction).await);
    explorer
        .with_tolerated_refusals()
        .replay(steps.to_vec())
        .try_run()
        .expect("the steps should take place")
}

#[test]
fn tolerated_refusals_are_listed_and_are_no_findings() {
    let report = replay(Reaction::GoesOn, &[]);
    assert_reports(
        &report,
        &[
            "findings: 0",
            r#""pods""#,
            r#""secrets""#,
            "It tolerates that",
        ],
    );
    assert_eq!(report.untested().len(), 3, "{report}");
}

#[test]
fn refusal_that_is_retried_or_costs_work_is_a_finding_beside_a_tolerated_one() {
    for reaction in [Reaction::Retries, Reaction::SkipsWork] {
        assert_eq!(names(&replay(reaction, &[])), ["rbac-op-list-secrets"]);
    }
}

#[test]
fn refusal_after_a_fault_does_not_hide_damage_that_the_right_would_not_prevent() {
    let report = replay(Reaction::GoesOn, &["op: fail create configmaps #1"]);
    assert_eq!(
        names(&report),
        ["rbac-op-list-configmaps", "retry-configmap-a-missing"]
    );
}

#[test]
fn tolerated_refusal_does_not_lead_the_error_of_an_undisturbed_run() {
    let explorer = api_only().explore(async |c| {
        start(&c, Reaction::GoesOn).await?;
        c.until::<ConfigMap>("other", |_| true).await.map(drop)
    });
    let failure = explorer.try_run().unwrap_err();
    assert!(failure.message().starts_with("timed out"), "{failure}");
}

#[test]
fn every_refusal_is_a_finding_by_default() {
    let explorer = api_only().explore(async |c| start(&c, Reaction::GoesOn).await);
    let report = explorer.replay([""; 0]).try_run().unwrap();
    assert_eq!(report.findings().len(), 3, "{report}");
}
