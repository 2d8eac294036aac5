//! Requests that must not leave a quota charged for more than they store.

use super::{admission_tests::quota, *};
use futures::future::{join, join_all};

const OWN: &str = "/api/v1/namespaces/default";

async fn used(api: &ApiServer, quota: &str, resource: &str) -> Value {
    let mut quota = get(api, &format!("{OWN}/resourcequotas/{quota}")).await;
    quota["status"]["used"][resource].take()
}

#[tokio::test(start_paused = true)]
async fn concurrent_creates_that_one_quota_rejects_are_not_charged_to_another() {
    let api = server().await;
    quota(&api, "a", json!({"hard": {"pods": "99"}})).await;
    quota(&api, "b", json!({"hard": {"pods": "3"}})).await;

    let line = format!("POST {PODS}");
    let pods = Vec::from_iter((0..30).map(|index| pod(&format!("p{index}"), json!({}))));
    let results = join_all(pods.iter().map(|pod| ask(&api, ADMIN, &line, pod))).await;

    let count = |code| results.iter().filter(|result| result.0 == code).count();
    assert_eq!((count(201), count(403)), (3, 27));
    assert_eq!(used(&api, "a", "pods").await, "3");
}

#[tokio::test(start_paused = true)]
async fn create_of_a_taken_name_is_checked_against_the_quota_and_not_charged() {
    let api = server().await;
    quota(&api, "q", json!({"hard": {"pods": "2"}})).await;

    let line = format!("POST {PODS}");
    for (name, code) in [("a", 201), ("a", 409), ("a", 409), ("b", 201), ("a", 403)] {
        expect(&api, ADMIN, &line, pod(name, json!({})), code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn create_with_a_version_is_rejected_for_that_although_its_name_is_taken() {
    let api = server().await;
    quota(&api, "q", json!({"hard": {"pods": "9"}})).await;
    let line = format!("POST {PODS}");
    let mut pod = pod("a", json!({}));
    expect(&api, ADMIN, &line, pod.clone(), 201).await;

    pod["metadata"]["resourceVersion"] = "7".into();

    expect(&api, ADMIN, &line, pod, 500).await;
}

#[tokio::test(start_paused = true)]
async fn patch_that_loses_to_other_writes_is_charged_once() {
    let api = server().await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    write(&api, &format!("POST {OWN}/services"), service).await;
    quota(&api, "q", json!({"hard": {"services.nodeports": "1"}})).await;

    let line = format!("PATCH {OWN}/services/s");
    let exposure = json!({"spec": {"type": "NodePort"}});
    let relabel = async {
        for index in 0..10 {
            let labels = json!({"metadata": {"labels": {"a": index.to_string()}}});
            expect(&api, ADMIN, &line, labels, 200).await;
        }
    };
    join(expect(&api, ADMIN, &line, exposure, 200), relabel).await;

    assert_eq!(used(&api, "q", "services.nodeports").await, "1");
}
