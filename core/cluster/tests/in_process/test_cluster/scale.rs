//! The work of simulated nodes and their pods, and clusters whose nodes share caches.

use crate::test_cluster::fixtures::{assert_fails, at, config_map, exec, has, pod};
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{Endpoints, Node, Pod, Service},
};
use luthier::{
    ControlPlane,
    core::Packing,
    env::Env,
    testing::{Result, TestCluster, is_node_ready, is_pod_ready, secs},
};
use serde_json::json;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

/// Returns the sum of an API server's metric over the series with this verb and resource.
async fn metric(c: &TestCluster, name: &str, verb: &str, resource: &str) -> Result<f64> {
    let request = http::Request::get("/metrics").body(vec![])?;
    let text = c.client().request_text(request).await?;
    let labels = [format!("verb={verb:?}"), format!("resource={resource:?}")];

    let mut sum = 0.0;
    for line in text.lines().filter(|line| line.starts_with(name)) {
        if labels.iter().all(|label| line.contains(label)) {
            sum += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
        }
    }
    Ok(sum)
}

/// Starts the pod `on-<node>`, which mounts the ConfigMap `settings` at `/settings`.
async fn start_pod(c: &TestCluster, node: &str) -> Result<Pod> {
    let name = format!("on-{node}");
    let mount = json!({ "name": "settings", "mountPath": "/settings" });
    let spec = json!({
        "nodeName": node,
        "containers": [{ "name": "main", "image": "web", "volumeMounts": [mount] }],
        "volumes": [{ "name": "settings", "configMap": { "name": "settings" } }],
    });
    c.apply_object(&pod(&name, "web", spec)).await?;
    c.until::<Pod>(&name, is_pod_ready).await
}

#[test]
fn node_and_pod_at_rest_read_and_write_nothing_but_the_lease() {
    TestCluster::builder().run(1, async |c| {
        c.apply_object(&config_map("settings", "old")).await?;
        start_pod(&c, "node-1").await?;
        c.sleep(secs(10)).await;
        let requests = async || -> Result<Vec<f64>> {
            let mut counts = Vec::new();
            for verb in ["GET", "PATCH"] {
                for resource in ["configmaps", "nodes", "pods"] {
                    counts.push(metric(&c, "apiserver_request_total", verb, resource).await?);
                }
            }
            Ok(counts)
        };

        // The Node's status is due after five minutes.
        let before = requests().await?;
        assert!(before[0] > 0.0, "the kubelet has read the ConfigMap");
        c.sleep(secs(200)).await;
        assert_eq!(requests().await?, before);
        Ok(())
    });
}

#[test]
fn built_in_loops_share_one_watch_of_pods() {
    TestCluster::builder().with_nodes(0).run(1, async |c| {
        c.sleep(secs(60)).await;
        let watches = metric(&c, "apiserver_longrunning_requests", "WATCH", "pods").await?;
        assert_eq!(watches, 1.0);
        Ok(())
    });
}

#[test]
fn nodes_with_shared_caches_add_no_watch_and_see_each_change() {
    let builder = TestCluster::builder().with_nodes(8).with_shared_caches();
    builder.run(1, async |c| {
        c.apply_object(&config_map("settings", "old")).await?;
        c.apply_yaml(
            "{ apiVersion: v1, kind: Service, metadata: { name: db },
               spec: { ports: [{ port: 5432 }] } }",
        )
        .await?;
        let service = c.api::<Service>().get("db").await?;
        for node in c.nodes() {
            start_pod(&c, node.name()).await?;
        }
        c.apply_object(&config_map("settings", "new")).await?;
        c.sleep(secs(5)).await;

        for resource in ["configmaps", "nodes", "pods", "services"] {
            let watches = metric(&c, "apiserver_longrunning_requests", "WATCH", resource).await?;
            assert!((1.0..8.0).contains(&watches), "{watches} of {resource}");
        }
        for node in c.nodes() {
            let name = format!("on-{}", node.name());
            assert_eq!(exec(&c, &name, &["cat", "/settings/key"]).await?, "new");
            let host = exec(&c, &name, &["printenv", "DB_SERVICE_HOST"]).await?;
            assert_eq!(at(&service, "/spec/clusterIP"), host.trim());
        }
        Ok(())
    });
}

#[test]
fn node_with_shared_caches_provisions_a_local_volume() {
    let builder = TestCluster::builder().with_shared_caches();
    builder.run(1, async |c| {
        c.apply_yaml(
            "{ apiVersion: v1, kind: PersistentVolumeClaim, metadata: { name: data },
               spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } } }",
        )
        .await?;
        let spec = json!({
            "containers": [{ "name": "main", "image": "db" }],
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }],
        });
        c.apply_object(&pod("db", "db", spec)).await?;
        c.until::<Pod>("db", is_pod_ready).await?;
        Ok(())
    });
}

#[test]
fn node_with_shared_caches_can_be_killed_and_other_faults_are_refused() {
    let builder = TestCluster::builder().with_nodes(2).with_shared_caches();
    builder.run(1, async |c| {
        c.apply_object(&config_map("settings", "old")).await?;
        start_pod(&c, "node-1").await?;
        start_pod(&c, "node-2").await?;
        c.node("node-1").kill();
        c.until::<Node>("node-1", |n| !is_node_ready(n)).await?;

        // The killed node had started the watch of the ConfigMap.
        c.apply_object(&config_map("settings", "new")).await?;
        c.sleep(secs(1)).await;
        let mounted = exec(&c, "on-node-2", &["cat", "/settings/key"]).await?;
        assert_eq!(mounted, "new");

        c.node("node-1").restart().await?;
        let is_restarted = has("/status/containerStatuses/0/restartCount", 1);
        c.until::<Pod>("on-node-1", |pod| is_restarted(pod) && is_pod_ready(pod))
            .await?;

        let refusal = |call: &dyn Fn()| {
            let panic = catch_unwind(AssertUnwindSafe(call));
            panic.map_err(|panic| luthier::core::panic_message(&*panic).to_string())
        };
        let cause = ["with_shared_caches"];
        assert_fails(refusal(&|| c.node("node-1").partition()), &cause);
        assert_fails(refusal(&|| c.master().partition()), &cause);
        assert_fails(refusal(&|| c.master().kill()), &cause);
        assert_fails(c.master().restart().await, &cause);
        Ok(())
    });
}

fn eager_packing() -> Packing {
    let packing = Packing::default().with_min_objects(1);
    packing.with_idle_time(secs(1))
}

/// Applies the Deployment `web`, and waits until only its three new pods are left and serve.
async fn roll_out(c: &TestCluster, image: &str) -> Result {
    c.apply_yaml(&format!(
        "{{ apiVersion: apps/v1, kind: Deployment, metadata: {{ name: web }},
            spec: {{ replicas: 3, selector: {{ matchLabels: {{ app: web }} }},
              template: {{ metadata: {{ labels: {{ app: web }} }},
                spec: {{ containers: [{{ name: main, image: {image} }}] }} }} }} }}"
    ))
    .await?;
    let is_new = has::<Pod>("/spec/containers/0/image", image);
    c.eventually("three new pods", async || {
        let pods = c.api::<Pod>().list(&Default::default()).await?.items;
        Ok(pods.len() == 3 && pods.iter().all(|pod| is_new(pod) && is_pod_ready(pod)))
    })
    .await?;
    c.until::<Endpoints>("web", |endpoints| {
        let addresses = at(endpoints, "/subsets/0/addresses");
        addresses.as_array().is_some_and(|all| all.len() == 3)
    })
    .await?;
    Ok(())
}

#[test]
fn deployment_rests_rolls_and_is_deleted_while_the_caches_pack() {
    let own = TestCluster::builder();
    let shared = TestCluster::builder().with_shared_caches();
    for builder in [own, shared] {
        let builder = builder.with_control_plane(|b| b.with_packing(eager_packing()));
        builder.with_nodes(2).run(1, async |c| {
            c.apply_yaml(
                "{ apiVersion: v1, kind: Service, metadata: { name: web },
                   spec: { selector: { app: web }, ports: [{ port: 80 }] } }",
            )
            .await?;
            for image in ["old", "new"] {
                roll_out(&c, image).await?;
                c.sleep(secs(30)).await;
            }

            let deployments = c.api::<Deployment>();
            deployments.delete("web", &Default::default()).await?;
            c.eventually("no pods and ReplicaSets", async || {
                let pods = c.api::<Pod>().list(&Default::default()).await?;
                let sets = c.api::<ReplicaSet>().list(&Default::default()).await?;
                Ok(pods.items.is_empty() && sets.items.is_empty())
            })
            .await?;
            let is_empty = |endpoints: &Endpoints| at(endpoints, "/subsets/0").is_null();
            c.until::<Endpoints>("web", is_empty).await?;
            Ok(())
        });
    }
}

#[tokio::test(start_paused = true)]
async fn control_plane_packs_a_pod_at_rest() -> Result {
    let env = Env::simulated(1);
    let builder = ControlPlane::builder(env.clone()).with_packing(eager_packing());
    let builder = builder.without_controllers().without_scheduler();
    let control_plane = builder.start().await?;
    let cached = control_plane.informers().all::<Pod>();
    let pods = kube::Api::<Pod>::namespaced(control_plane.admin(), "default");
    let web = pod("web", "web", json!({}));
    let mut created = pods.create(&Default::default(), &web).await?;
    created.metadata.managed_fields = None;

    cached.observed(luthier::kube::version_of(&created)).await;
    let decoded = Arc::downgrade(&cached.list()[0]);
    env.sleep(secs(3)).await;
    assert!(decoded.upgrade().is_none());
    assert_eq!(*cached.list()[0], created);
    Ok(())
}
