//! The horizontal pod autoscaler, with metrics APIs that the tests control.

use crate::harness::{TestCluster, from};
use k8s_openapi::{
    api::{
        apps::v1::Deployment,
        autoscaling::{v1, v2::HorizontalPodAutoscaler},
        core::v1::{Event, Pod},
    },
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind},
    client::Body,
};
use luthier_env::Env;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

const RESOURCE_URI: &str =
    "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods?labelSelector=app%3Dweb";
const CUSTOM: &str = "custom.metrics.k8s.io/v1beta2";
const EXTERNAL: &str = "external.metrics.k8s.io/v1beta1";

/// The total of each served metric in thousandths, by URI. Pods share a total equally.
type Totals = Arc<Mutex<BTreeMap<String, usize>>>;

/// Returns the response of the metrics APIs, or `None` for a request to the API server.
async fn respond(env: &Env, client: &Client, totals: &Totals, uri: &str) -> Option<Value> {
    let total = *totals.lock().unwrap().get(uri.trim_end_matches('?'))?;
    if uri == "/apis" {
        let version = json!({"groupVersion": CUSTOM, "version": "v1beta2"});
        return Some(json!({"groups": [{"name": "custom.metrics.k8s.io", "versions": [version]}]}));
    } else if !uri.contains("/pods") {
        return Some(json!({"items": [{"value": format!("{total}m")}]}));
    }
    let pods = Api::<Pod>::all(client.clone())
        .list(&Default::default())
        .await
        .unwrap()
        .items;
    let items = pods.iter().map(|pod| {
        let name = json!({"name": pod.name_any()});
        let value = format!("{}m", total / pods.len());
        json!({
            "metadata": name, "timestamp": luthier_kube::time(env.wall()), "window": "10s",
            "containers": [{"name": "app", "usage": {"cpu": value, "memory": "3Mi"}}],
            "describedObject": name, "value": value,
        })
    });
    Some(json!({"items": Vec::from_iter(items)}))
}

/// Starts a cluster with the Deployment `web`, whose two pods request 100 millicores each.
async fn start() -> (TestCluster, impl Fn(&str, usize)) {
    let totals = Totals::default();
    let served = totals.clone();
    let c = TestCluster::with(1, move |mut context| {
        let (env, client) = (context.env.clone(), context.client.clone());
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (env, client, totals) = (env.clone(), client.clone(), served.clone());
            let accept = format!("{:?}", request.headers().get("accept"));
            let uri = request.uri().to_string();
            async move {
                match respond(&env, &client, &totals, &uri).await {
                    Some(json) if !accept.contains("apidiscovery") => {
                        Ok(http::Response::new(json.to_string().into_bytes().into()))
                    }
                    _ => client.send(request).await,
                }
            }
        });
        context.client = Client::new(service, "default");
        context
    })
    .await;
    let labels = json!({"app": "web"});
    let container =
        json!({"name": "app", "image": "i", "resources": {"requests": {"cpu": "100m"}}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec = json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": template});
    c.create::<Deployment>(json!({"metadata": {"name": "web"}, "spec": spec}))
        .await;
    let serve = move |uri: &str, total| {
        totals.lock().unwrap().insert(uri.to_owned(), total);
    };
    serve(RESOURCE_URI, 100);
    (c, serve)
}

fn autoscaler(name: &str, mut spec: Value) -> Value {
    spec["scaleTargetRef"] = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    spec["maxReplicas"] = 10.into();
    json!({"metadata": {"name": name}, "spec": spec})
}

fn cpu() -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

/// Lets time pass, and returns the replicas of `web` and the reasons of the autoscaler `a`.
async fn after(c: &TestCluster, seconds: u64) -> String {
    c.env.sleep(Duration::from_secs(seconds)).await;
    let web = json!(c.api::<Deployment>().get("web").await.unwrap());
    let conditions = stored(c).await.status.unwrap().conditions.unwrap();
    let reasons = Vec::from_iter(conditions.into_iter().filter_map(|c| c.reason));
    format!("{} {}", web["spec"]["replicas"], reasons.join(" "))
}

async fn stored(c: &TestCluster) -> HorizontalPodAutoscaler {
    c.api().get("a").await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn v1_autoscaler_follows_cpu_up_in_steps_and_down_after_five_minutes() {
    let (c, serve) = start().await;
    let spec = json!({"targetCPUUtilizationPercentage": 50});
    c.create::<v1::HorizontalPodAutoscaler>(autoscaler("a", spec))
        .await;
    assert_eq!(
        after(&c, 16).await,
        "2 ReadyForNewScale ValidMetricFound DesiredWithinRange"
    );
    serve(RESOURCE_URI, 400);
    assert_eq!(
        after(&c, 15).await,
        "4 SucceededRescale ValidMetricFound ScaleUpLimit"
    );
    assert_eq!(
        after(&c, 30).await,
        "8 ReadyForNewScale ValidMetricFound DesiredWithinRange"
    );
    let old = c
        .api::<v1::HorizontalPodAutoscaler>()
        .get("a")
        .await
        .unwrap();
    assert_eq!(
        old.status.unwrap().current_cpu_utilization_percentage,
        Some(50)
    );
    serve(RESOURCE_URI, 0);
    assert_eq!(
        after(&c, 285).await,
        "8 ScaleDownStabilized ValidMetricFound DesiredWithinRange"
    );
    assert_eq!(
        after(&c, 30).await,
        "1 ReadyForNewScale ValidMetricFound TooFewReplicas"
    );
    let note = Some("New size: 1; reason: All metrics below target".to_owned());
    assert!(
        c.list::<Event>()
            .await
            .iter()
            .any(|event| event.message == note)
    );
}

#[tokio::test(start_paused = true)]
async fn each_metric_type_is_read_from_its_api() {
    let metric = json!({"name": "jobs?", "selector": {"matchLabels": {"q": "a"}}});
    let value = json!({"type": "Value", "value": "2"});
    let average = json!({"type": "AverageValue", "averageValue": "1"});
    let memory = json!({"type": "AverageValue", "averageValue": "2Mi"});
    let object = |version, kind, target: &Value| {
        let object = json!({"apiVersion": version, "kind": kind, "name": "x"});
        json!({"type": "Object", "object": {"describedObject": object, "metric": metric, "target": target}})
    };
    let external = |target: &Value| json!({"type": "External", "external": {"metric": metric, "target": target}});
    let pods = json!({"type": "Pods", "pods": {"metric": metric, "target": average}});
    let container = json!({"name": "memory", "container": "app", "target": memory});
    let container = json!({"type": "ContainerResource", "containerResource": container});
    for (spec, api, path) in [
        (container, "", ""),
        (
            pods,
            CUSTOM,
            "pods/*/jobs%3F?labelSelector=app%3Dweb&metricLabelSelector",
        ),
        (
            object("batch/v1", "Job", &value),
            CUSTOM,
            "jobs.batch/x/jobs%3F?metricLabelSelector",
        ),
        (
            object("v1", "Namespace", &average),
            CUSTOM,
            "metrics/jobs%3F?metricLabelSelector",
        ),
        (external(&value), EXTERNAL, "jobs%3F?labelSelector"),
        (external(&average), EXTERNAL, "jobs%3F?labelSelector"),
    ] {
        let (c, serve) = start().await;
        serve("/apis", 0);
        serve(
            &format!("/apis/{api}/namespaces/default/{path}=q%3Da"),
            3000,
        );
        c.create::<HorizontalPodAutoscaler>(autoscaler("a", json!({"metrics": [spec]})))
            .await;
        let expected = "3 SucceededRescale ValidMetricFound DesiredWithinRange";
        assert_eq!(after(&c, 16).await, expected, "{:#?}", stored(&c).await);
    }
}

#[tokio::test(start_paused = true)]
async fn absent_metrics_api_blocks_scaling_down_but_not_up() {
    let (c, serve) = start().await;
    let target = json!({"type": "AverageValue", "averageValue": "1"});
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": target}});
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    let spec = json!({"metrics": [pods, cpu()], "behavior": behavior});
    c.create::<HorizontalPodAutoscaler>(autoscaler("a", spec))
        .await;
    serve(RESOURCE_URI, 0);
    assert_eq!(
        after(&c, 16).await,
        "2 SucceededGetScale FailedGetPodsMetric"
    );
    let before = stored(&c).await;
    after(&c, 30).await;
    assert_eq!(stored(&c).await, before);
    serve(RESOURCE_URI, 1000);
    assert_eq!(
        after(&c, 15).await,
        "6 SucceededRescale ValidMetricFound ScaleUpLimit"
    );
    assert_eq!(
        after(&c, 15).await,
        "10 SucceededRescale ValidMetricFound TooManyReplicas"
    );
}

#[tokio::test(start_paused = true)]
async fn second_autoscaler_or_zero_replicas_stop_scaling() {
    let (c, serve) = start().await;
    for name in ["a", "b"] {
        c.create::<HorizontalPodAutoscaler>(autoscaler(name, json!({"metrics": [cpu()]})))
            .await;
    }
    after(&c, 16).await;
    serve(RESOURCE_URI, 200);
    assert!(
        after(&c, 15)
            .await
            .starts_with("2 SucceededGetScale AmbiguousSelector")
    );
    c.api::<HorizontalPodAutoscaler>()
        .delete("b", &Default::default())
        .await
        .unwrap();
    assert!(
        after(&c, 15)
            .await
            .starts_with("4 SucceededRescale ValidMetricFound")
    );
    c.patch::<Deployment>("web", json!({"spec": {"replicas": 0}}))
        .await;
    assert!(
        after(&c, 15)
            .await
            .starts_with("0 SucceededGetScale ScalingDisabled")
    );
}

#[tokio::test(start_paused = true)]
async fn custom_resource_is_scaled_once_it_is_defined() {
    let (c, serve) = start().await;
    let mut object = autoscaler("a", json!({"minReplicas": 2, "metrics": [cpu()]}));
    object["spec"]["scaleTargetRef"] =
        json!({"apiVersion": "example.com/v1", "kind": "Pool", "name": "p"});
    c.create::<HorizontalPodAutoscaler>(object).await;
    assert_eq!(after(&c, 16).await, "2 FailedGetScale");

    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".spec.pods"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"metadata": {"name": "pools.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"kind": "Pool", "plural": "pools"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"scale": scale}}],
    }});
    let definitions = Api::<CustomResourceDefinition>::all(c.client.clone());
    definitions
        .create(&Default::default(), &from(definition))
        .await
        .unwrap();
    after(&c, 15).await;
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", "Pool"));
    let pools = Api::<DynamicObject>::namespaced_with(c.client.clone(), "default", &kind);
    let pool = DynamicObject::new("p", &kind).data(json!({"spec": {"size": 1, "pods": "app=web"}}));
    pools.create(&Default::default(), &pool).await.unwrap();
    serve(RESOURCE_URI, 150);
    for expected in [2, 3] {
        after(&c, 15).await;
        assert_eq!(pools.get("p").await.unwrap().data["spec"]["size"], expected);
    }
}
