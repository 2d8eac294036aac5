//! Priority and fairness, with writes that take one second in admission.

use super::test_fixture::*;
use futures::future::join_all;
use luthier_apiserver::{
    ApiServer,
    extend::{Admission, Attributes, Context, Decision, Result, Review, Tree, async_trait},
};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

struct Slow;

#[async_trait]
impl Admission for Slow {
    fn name(&self) -> &str {
        "Slow"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        review.kind.plural == "configmaps"
    }

    async fn validate(&self, cx: &Context, _: &Review<'_>, _: Option<&Tree>) -> Result<()> {
        cx.env().sleep(Duration::from_secs(1)).await;
        Ok(())
    }
}

/// Returns a server on which all users share 3 seats for creating ConfigMaps.
async fn limited(response: Value, borrowing_percent: u32) -> ApiServer {
    let env = Env::simulated(1);
    let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
    let api = builder
        .add_admission(Slow)
        .add_authorizer(|_: &Attributes<'_>| Decision::Allow(String::new()))
        .build()
        .await
        .unwrap();
    let limited = json!({"nominalConcurrencyShares": 1, "borrowingLimitPercent": borrowing_percent, "limitResponse": response});
    let spec = json!({"type": "Limited", "limited": limited});
    write(
        &api,
        &format!("POST {LEVELS}"),
        json!({"metadata": {"name": "maps"}, "spec": spec}),
    )
    .await;
    let schema = "
        metadata: {name: maps}
        spec:
          priorityLevelConfiguration: {name: maps}
          distinguisherMethod: {type: ByUser}
          rules:
          - subjects: [{kind: User, user: {name: '*'}}]
            resourceRules: [{verbs: [create], apiGroups: [''], resources: [configmaps], namespaces: [default]}]
            nonResourceRules: [{verbs: [get], nonResourceURLs: [/apis/*]}]";
    let created = send(
        &api,
        &format!("POST {SCHEMAS}"),
        &[("content-type", "application/yaml")],
        schema,
    )
    .await;
    assert_eq!(created.status(), 201, "{created:?}");
    api
}

fn queues(length: u32) -> Value {
    json!({"type": "Queue", "queuing": {"queues": 64, "handSize": 2, "queueLengthLimit": length}})
}

/// Returns the code of a create, and the seconds that it took.
async fn create(api: &ApiServer, user: &str, path: &str) -> (u16, u64) {
    let (env, body) = (&api.server().env, r#"{"metadata":{"generateName":"a"}}"#);
    let start = env.now();
    let response = send(
        api,
        &format!("POST {path}"),
        &[("impersonate-user", user)],
        body,
    )
    .await;
    assert_eq!(
        response.headers().contains_key("retry-after"),
        response.status() == 429
    );
    (response.status().as_u16(), (env.now() - start).as_secs())
}

/// Sends 30 creates at once, and returns the number that succeed.
async fn flood(api: &ApiServer, query: &str) -> usize {
    let path = format!("{MAPS}{query}");
    let results = join_all((0..30).map(|_| create(api, "flood", &path))).await;
    assert!(
        results.iter().all(|(code, _)| [201, 429].contains(code)),
        "{results:?}"
    );
    results.iter().filter(|(code, _)| *code == 201).count()
}

#[tokio::test(start_paused = true)]
async fn request_without_a_seat_waits_or_gets_429_and_is_counted() {
    for (response, query, served, reason) in [
        (json!({"type": "Reject"}), "", 3, "concurrency-limit"),
        (queues(4), "", 3 + 2 * 4, "queue-full"),
        (queues(50), "?timeout=10s", 3 * 3, "time-out"),
    ] {
        let api = limited(response, 0).await;
        for _ in 0..2 {
            assert_eq!(flood(&api, query).await, served, "{reason}");
        }
        let metrics = send(&api, "GET /metrics", &[], "").await;
        let labels = r#"flow_schema="maps",priority_level="maps""#;
        for line in [
            format!(
                "rejected_requests_total{{{labels},reason={reason:?}}} {}\n",
                2 * (30 - served)
            ),
            format!("current_inqueue_requests{{{labels}}} 0\n"),
            format!("current_executing_seats{{{labels}}} 0\n"),
        ] {
            assert!(
                String::from_utf8_lossy(metrics.body()).contains(&line),
                "{line}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn flood_delays_another_user_by_one_request_and_another_level_not_at_all() {
    let api = limited(queues(50), 0).await;
    let others = async {
        api.server().env.sleep(Duration::from_millis(3500)).await;
        [
            create(&api, "ann", MAPS).await,
            create(&api, "flood", LEASES).await,
        ]
    };
    assert_eq!(
        futures::join!(flood(&api, ""), others),
        (30, [(201, 1), (201, 0)])
    );
}

#[tokio::test(start_paused = true)]
async fn busy_level_borrows_up_to_its_limit_and_returns_the_seats_when_idle() {
    let api = limited(queues(4), 100).await;
    for (pause, seats) in [(0, 3), (10, 6), (60, 3)] {
        api.server().env.sleep(Duration::from_secs(pause)).await;
        assert_eq!(flood(&api, "").await, seats + 2 * 4);
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_level_serves_its_queue_and_leaves_its_schema_dangling() {
    let api = limited(queues(4), 0).await;
    let deletion = async {
        settle(&api).await;
        write(&api, &format!("DELETE {LEVELS}/maps"), json!({})).await
    };
    assert_eq!(futures::join!(flood(&api, ""), deletion).0, 11);
    assert_eq!(flood(&api, "").await, 30);
    let schema = get(&api, &format!("{SCHEMAS}/maps")).await;
    assert_eq!(schema["status"]["conditions"][0]["status"], "True");
}

#[tokio::test(start_paused = true)]
async fn response_names_the_first_schema_that_matches() {
    let api = limited(queues(1), 0).await;
    let lease = format!("{LEASES}/a");
    for (user, group, path, schema) in [
        ("ann", "system:masters", MAPS, "exempt"),
        ("ann", "x", "/readyz/ping", "probes"),
        ("ann", "x", "/apis/apps", "maps"),
        ("ann", "x", "/apis", "global-default"),
        ("ann", "x", MAPS, "global-default"),
        (
            "system:kube-scheduler",
            "x",
            &lease,
            "system-leader-election",
        ),
        ("system:kube-scheduler", "x", LEASES, "kube-scheduler"),
        (
            "n",
            "system:nodes",
            "/api/v1/nodes/n/status",
            "system-node-high",
        ),
        ("n", "system:nodes", "/api/v1/nodes/n/other", "system-nodes"),
        (
            "system:serviceaccount:kube-system:a",
            "x",
            MAPS,
            "kube-system-service-accounts",
        ),
        (
            "system:serviceaccount:kube-system2:a",
            "system:serviceaccounts",
            MAPS,
            "service-accounts",
        ),
    ] {
        let response = send(
            &api,
            &format!("GET {path}"),
            &[("impersonate-user", user), ("impersonate-group", group)],
            "",
        )
        .await;
        let uid = response.headers()["x-kubernetes-pf-flowschema-uid"]
            .to_str()
            .unwrap();
        assert_eq!(
            get(&api, &format!("{SCHEMAS}/{schema}")).await["metadata"]["uid"],
            uid,
            "{user} {path}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn suggested_object_is_restored_unless_its_annotation_is_false_and_a_mandatory_one_is_fixed()
{
    let api = simulated().await;
    let path = format!("{SCHEMAS}/probes");
    let patch = |owned| {
        json!({
            "metadata": {"annotations": {"apf.kubernetes.io/autoupdate-spec": owned}},
            "spec": {"matchingPrecedence": 7},
        })
    };
    for (method, body, precedence) in [
        ("PATCH", patch("true"), 2),
        ("PATCH", patch("false"), 7),
        ("DELETE", json!({}), 2),
    ] {
        write(&api, &format!("{method} {path}"), body).await;
        settle(&api).await;
        assert_eq!(
            get(&api, &path).await["spec"]["matchingPrecedence"],
            precedence
        );
    }
    let revision = api.server().view().revision();
    let merge = [("content-type", "application/merge-patch+json")];
    let response = send(
        &api,
        &format!("PATCH {SCHEMAS}/exempt"),
        &merge,
        patch("false").to_string(),
    )
    .await;
    assert_eq!(response.status(), 422);
    api.server().env.sleep(Duration::from_secs(120)).await;
    assert_eq!(api.server().view().revision(), revision);
}
