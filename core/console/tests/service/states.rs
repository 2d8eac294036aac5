//! The states of objects whose cells in a Table do not reveal them.

use super::{Fixture, VIEWER, WORKLOADS, expect};
use serde_json::{Value, json};
use std::time::Duration;

const POD: &str = "/api/v1/namespaces/default/pods/bare";

async fn with_status(path: &str, status: Value) -> Fixture {
    let f = Fixture::new().await;
    f.apply(VIEWER).await;
    f.apply(WORKLOADS).await;
    let mut object = f.call("GET", path, json!({})).await;
    for (name, value) in status.as_object().unwrap() {
        object["status"][name] = value.clone();
    }
    f.call("PUT", &format!("{path}/status"), object).await;
    f
}

#[tokio::test(start_paused = true)]
async fn unschedulable_pod_is_failing_at_once() {
    let condition = json!({ "type": "PodScheduled", "status": "False", "reason": "Unschedulable" });
    let f = with_status(POD, json!({ "conditions": [condition] })).await;

    expect(f.get("").await, 200, "r/pods?state=failing\"><b>1</b>");
    expect(f.get("/r/pods?state=failing").await, 200, "bad\">Pending");
    expect(
        f.get("/r/pods/default/bare").await,
        200,
        "notice bad\"><b>Unschedulable",
    );
}

#[tokio::test(start_paused = true)]
async fn unready_pod_with_ready_containers_is_waiting_and_after_five_minutes_failing() {
    let status = json!({
        "phase": "Running",
        "conditions": [{ "type": "Ready", "status": "False" }],
        "containerStatuses": [{ "name": "c", "ready": true, "state": { "running": {} } }],
    });
    let f = with_status(POD, status).await;
    expect(f.get("/r/pods?state=waiting").await, 200, "warn\">Running");

    f.env.sleep(Duration::from_secs(302)).await;

    expect(f.get("/r/pods?state=failing").await, 200, "bad\">Running");
}

#[tokio::test(start_paused = true)]
async fn node_with_a_warning_is_listed_as_ready_and_as_unhealthy() {
    let conditions =
        ["Ready", "DiskPressure"].map(|kind| json!({ "type": kind, "status": "True" }));
    let f = with_status("/api/v1/nodes/one", json!({ "conditions": conditions })).await;

    for path in [
        "/r/nodes?state=ready",
        "/r/nodes?state=unhealthy",
        "/r/nodes/-/one",
    ] {
        expect(f.get(path).await, 200, "badge warn\">Ready<");
    }
}

#[tokio::test(start_paused = true)]
async fn deployment_with_a_stuck_rollout_is_unhealthy() {
    let reason = "ProgressDeadlineExceeded";
    let condition = json!({ "type": "Progressing", "status": "False", "reason": reason });
    let status = json!({ "replicas": 2, "readyReplicas": 1, "conditions": [condition] });
    let f = with_status("/apis/apps/v1/namespaces/default/deployments/web", status).await;

    let list = f.get("/r/deployments.apps?state=unhealthy").await;

    expect(list, 200, "badge warn\">1/1");
}

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: { name: edge }
spec: { controller: example.com/edge }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: web }
spec: { ingressClassName: edge, defaultBackend: { service: { name: web, port: { number: 80 } } } }
";

#[tokio::test(start_paused = true)]
async fn ingress_of_a_class_without_an_address_has_a_note_and_is_no_problem() {
    let f = Fixture::new().await;
    f.apply(INGRESS).await;
    f.env.sleep(Duration::from_secs(30)).await;

    let page = f.get("/r/ingresses.networking.k8s.io/default/web").await;

    expect(page, 200, "notice idle\"><b>NoAddress");
    expect(f.get("").await, 200, "badge idle\">NoAddress");
    assert!(!f.get("").await.1.contains("Problems"));
}
