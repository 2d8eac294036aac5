//! Clusters with real containers, each test as an unprivileged user.
#![allow(clippy::unwrap_used, reason = "the helpers of tests")]

mod ends;
mod guide;
mod images;
mod user;

use crate::fixtures::{assert_fails, exec, pod};
use k8s_openapi::api::core::v1::Pod;
use luthier::testing::{ProgramImage, Result, TestCluster, is_pod_ready};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use user::unprivileged;

const WEB_SERVICE: &str = "
    apiVersion: v1
    kind: Service
    metadata: { name: web }
    spec: { type: NodePort, selector: { app: web }, ports: [{ port: 80, nodePort: 30080 }] }";

/// Returns an image that serves `page` on port 80.
fn web_image(name: &str, page: &str) -> ProgramImage {
    ProgramImage::new(name, "busybox")
        .with_file("/www/index.html", page)
        .with_args(["httpd", "-f", "-vv", "-h", "/www"])
}

async fn start() -> Result<TestCluster> {
    TestCluster::builder().with_containers().start().await
}

/// Starts a cluster in which the pod and the Service `web` serve `page`.
async fn start_with_web(page: &str) -> Result<TestCluster> {
    let c = start().await?;
    c.load_image(&web_image("web", page)).await?;
    c.apply_yaml(WEB_SERVICE).await?;
    c.apply_object(&pod("web", "web", json!({}))).await?;
    assert_eq!(c.fetch("http://web/").await?, page);
    Ok(c)
}

#[test]
fn eight_parallel_clusters_each_have_their_own_image_and_node_port() {
    unprivileged(async || {
        let test = async |number: usize| {
            let page = format!("cluster {number}");
            let c = start_with_web(&page).await?;
            assert_eq!(c.fetch("http://127.0.0.1:30080/").await?, page);
            Result::<_>::Ok(c)
        };
        // All eight run until the last has answered.
        futures::future::try_join_all((0..8).map(test)).await?;
        Ok(())
    });
}

#[test]
fn pod_is_reached_by_the_test_the_api_server_and_cluster_dns() {
    unprivileged(async || {
        let c = start_with_web("hello").await?;
        let mut forwarded = TcpStream::connect(c.forward("web.default.svc:80").await?).await?;
        forwarded.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        forwarded.read_to_string(&mut response).await?;
        assert!(response.ends_with("\r\n\r\nhello"), "{response}");

        let proxy = http::Request::get("/api/v1/namespaces/default/services/web:80/proxy/");
        assert_eq!(c.client().request_text(proxy.body(vec![])?).await?, "hello");
        let by_name = ["busybox", "wget", "-qO-", "http://web.default"];
        assert_eq!(exec(&c, "web", &by_name).await?, "hello");
        let log = c.api::<Pod>().logs("web", &Default::default()).await?;
        assert!(log.contains("response:200"), "{log}");

        for (target, why) in [
            ("web", "expected HOST:PORT"),
            ("db:80", "no Service or pod"),
            ("192.0.2.1:80", "outside the cluster"),
            ("127.0.0.1:81", "refused"),
        ] {
            assert_fails(c.connect(target).await.map(drop), &[why]);
        }
        Ok(())
    });
}

#[test]
fn real_node_keeps_its_images_and_claims_through_a_kill_and_can_be_partitioned() {
    unprivileged(async || {
        let c = start().await?;
        c.load_image(&web_image("web", "")).await?;
        c.apply_yaml(
            "{ apiVersion: v1, kind: PersistentVolumeClaim, metadata: { name: data },
               spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } } }",
        )
        .await?;
        let script = "echo -n start, >> /data/index.html; exec busybox httpd -f -h /data";
        let spec = json!({
            "containers": [{
                "name": "main",
                "image": "web",
                "args": ["sh", "-c", script],
                "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
            }],
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }],
        });
        c.apply_object(&pod("counter", "", spec)).await?;
        assert_eq!(c.fetch("http://counter/").await?, "start,");

        let node = c.node("node-1");
        node.kill();
        assert_fails(c.connect("counter:80").await.map(drop), &["not running"]);
        node.restart().await?;
        assert_eq!(c.fetch("http://counter/").await?, "start,start,");
        c.until::<Pod>("counter", is_pod_ready).await?;

        node.partition();
        let log = c.api::<Pod>().logs("counter", &Default::default()).await;
        assert_fails(log, &["cut off"]);
        assert_eq!(c.fetch("http://counter/").await?, "start,start,");
        Ok(())
    });
}
