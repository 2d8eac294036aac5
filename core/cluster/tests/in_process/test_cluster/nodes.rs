//! Pods on simulated nodes, and scripts for their images.

use crate::test_cluster::fixtures::{assert_fails, at, config_map, exec, has, pod, waits_for};
use k8s_openapi::api::{
    core::v1::{Endpoints, PersistentVolumeClaim, Pod, Service},
    discovery::v1::EndpointSlice,
};
use kube::api::ListParams;
use luthier::testing::{TestCluster, is_pod_ready, secs};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[test]
fn pods_have_addresses_endpoints_logs_exec_and_port_forward() {
    TestCluster::builder().run(1, async |c| {
        c.image("web").log("up").exec(["web", "-v"], "1.2\n", 0);
        c.apply_object(&pod("web", "web:1", json!({}))).await?;
        c.apply_yaml(
            "{ apiVersion: v1, kind: Service, metadata: { name: web },
               spec: { type: LoadBalancer, selector: { app: web }, ports: [{ port: 80 }] } }",
        )
        .await?;
        let ready = c.until::<Pod>("web", is_pod_ready).await?;
        let ip = at(&ready, "/status/podIP");
        assert!(ip.as_str().is_some_and(|ip| ip.starts_with("10.128.0.")));
        assert_eq!(at(&ready, "/status/hostIP"), "10.0.0.1");
        c.until::<Endpoints>("web", has("/subsets/0/addresses/0/ip", ip.clone()))
            .await?;
        let of_web = ListParams::default().labels("kubernetes.io/service-name=web");
        c.eventually("a slice", async || {
            let slices = c.api::<EndpointSlice>().list(&of_web).await?;
            Ok(at(&slices, "/items/0/endpoints/0/addresses/0") == ip)
        })
        .await?;
        let balanced = has("/status/loadBalancer/ingress/0/ip", "198.18.0.1");
        c.until::<Service>("web", balanced).await?;

        let pods = c.api::<Pod>();
        c.image("web").log("later");
        assert_eq!(pods.logs("web", &Default::default()).await?, "up\nlater\n");
        assert_eq!(exec(&c, "web", &["web", "-v"]).await?, "1.2\n");
        let mut ports = pods.portforward("web", &[80]).await?;
        let (mut stream, mut status) = (ports.take_stream(80).ok_or("no stream")?, [0; 12]);
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
        stream.read_exact(&mut status).await?;
        assert_eq!(&status, b"HTTP/1.1 200");
        let proxied = http::Request::get("/api/v1/namespaces/default/pods/web/proxy/");
        let proxied = c.client().request_text(proxied.body(vec![])?).await;
        assert_fails(proxied, &["simulated"]);
        Ok(())
    });
}

#[test]
fn pod_waits_for_its_secret_and_config_map_and_gets_its_claim() {
    TestCluster::builder().run(1, async |c| {
        c.apply_yaml(
            "{ apiVersion: v1, kind: PersistentVolumeClaim, metadata: { name: data },
               spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Gi } } } }",
        )
        .await?;
        let mounts = json!([
            { "name": "data", "mountPath": "/data" },
            { "name": "secret", "mountPath": "/secret" },
        ]);
        let spec = json!({
            "containers": [{ "name": "main", "image": "db", "volumeMounts": mounts }],
            "volumes": [
                { "name": "data", "persistentVolumeClaim": { "claimName": "data" } },
                { "name": "secret", "secret": { "secretName": "password" } },
            ],
        });
        c.apply_object(&pod("db", "", spec)).await?;
        let from = json!([{ "configMapRef": { "name": "settings" } }]);
        let spec = json!({ "containers": [{ "name": "main", "image": "a", "envFrom": from }] });
        c.apply_object(&pod("web", "", spec)).await?;
        c.until::<PersistentVolumeClaim>("data", has("/status/phase", "Bound"))
            .await?;
        c.settle().await?;
        let pods = c.api::<Pod>();
        assert!(waits_for("ContainerCreating")(&pods.get("db").await?));
        assert!(waits_for("CreateContainerConfigError")(
            &pods.get("web").await?
        ));

        c.apply_object(&config_map("settings", 1)).await?;
        c.apply_yaml(
            "{ apiVersion: v1, kind: Secret, metadata: { name: password }, stringData: { a: b } }",
        )
        .await?;
        c.until::<Pod>("web", is_pod_ready).await?;
        c.until::<Pod>("db", is_pod_ready).await?;
        assert_eq!(exec(&c, "db", &["cat", "/secret/a"]).await?, "b");
        Ok(())
    });
}

#[test]
fn pod_that_never_pulls_runs_once_its_image_is_preloaded() {
    TestCluster::builder().run(1, async |c| {
        let main = json!({ "name": "main", "image": "dev.local/a:1", "imagePullPolicy": "Never" });
        c.apply_object(&pod("a", "", json!({ "containers": [main] })))
            .await?;
        c.until("a", waits_for("ErrImageNeverPull")).await?;

        c.image("dev.local/*").fail_pull("no registry").preload();
        c.until("a", is_pod_ready).await?;
        Ok(())
    });
}

#[test]
fn scripts_decide_readiness_exits_and_pulls() {
    TestCluster::builder().run(1, async |c| {
        c.image("slow:*").ready_after(secs(20));
        c.image("stuck").never_ready();
        c.image("short").ready_after(secs(5)).then_exit(7);
        c.image("hanging").never_exit();
        c.image("private").fail_pull("access denied");
        let probed = |image| {
            let probe = json!({ "httpGet": { "port": 80 }, "periodSeconds": 1 });
            json!({ "containers": [{ "name": "main", "image": image, "readinessProbe": probe }] })
        };
        let once = || json!({ "restartPolicy": "Never" });
        let started = c.env().now();
        for pod in [
            pod("slow", "", probed("slow:1")),
            pod("unprobed", "slow:2", json!({})),
            pod("stuck", "stuck", json!({})),
            pod("short", "short", once()),
            pod("job", "unscripted", once()),
            pod("hanging", "hanging", once()),
            pod("private", "private", json!({})),
        ] {
            c.apply_object(&pod).await?;
        }
        let exit_code = "/status/containerStatuses/0/state/terminated/exitCode";
        c.until::<Pod>("job", has(exit_code, 0)).await?;
        c.until::<Pod>("short", has(exit_code, 7)).await?;
        assert!(c.env().now() - started >= secs(6));
        let pods = c.api::<Pod>();
        assert!(!is_pod_ready(&pods.get("slow").await?));
        assert!(!is_pod_ready(&pods.get("unprobed").await?));
        c.until::<Pod>("slow", is_pod_ready).await?;
        c.until::<Pod>("unprobed", is_pod_ready).await?;
        assert!((secs(20)..secs(35)).contains(&(c.env().now() - started)));
        assert!(!is_pod_ready(&pods.get("stuck").await?));
        assert_eq!(at(&pods.get("hanging").await?, "/status/phase"), "Running");
        c.until::<Pod>("private", waits_for("ImagePullBackOff"))
            .await?;

        c.image("*").reset();
        c.until::<Pod>("private", is_pod_ready).await?;
        c.until::<Pod>("stuck", is_pod_ready).await?;
        Ok(())
    });
}

#[test]
fn script_takes_effect_on_a_running_container() {
    TestCluster::builder().run(1, async |c| {
        c.apply_object(&pod("db", "db", json!({}))).await?;
        c.until::<Pod>("db", is_pod_ready).await?;
        c.image("db").never_ready();
        c.until::<Pod>("db", |pod| !is_pod_ready(pod)).await?;
        c.image("db").crash();
        c.until::<Pod>("db", waits_for("CrashLoopBackOff")).await?;
        c.image("db").reset();
        c.until::<Pod>("db", is_pod_ready).await?;
        Ok(())
    });
}
