//! The server's end of the tunnels of nodes.

use super::test_fixture::*;
use futures::FutureExt;
use http::{Request, Response};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::client::Body;
use luthier_apiserver::{
    ApiServer, Identity,
    extend::{Attributes, Decision},
};
use luthier_env::{Cancel, Env, Task};
use luthier_store::MemoryStore;
use luthier_tunnel::{Destination, Duplex, handshake, serve};
use serde_json::json;
use std::{convert::Infallible, io, sync::Arc, time::Duration};

const PODS: &str = "/api/v1/namespaces/default/pods";
const ADVERTISED: &str = "203.0.113.1:6443";
/// The address of every node, and of its pod on the host's network.
const SHARED_IP: &str = "192.168.1.2";

/// A server with a single seat, and the nodes `a` and `b` with the pods `on-a` and `on-b`.
struct Fixture {
    env: Env,
    api: ApiServer,
    /// Makes an authorizer deny everything to nodes.
    revoke: Cancel,
}

fn node(name: &str) -> Identity {
    Identity::new(format!("system:node:{name}")).group("system:nodes")
}

impl Fixture {
    async fn new() -> Self {
        let env = Env::simulated(1);
        let revoke = Cancel::new();
        let revoked = revoke.clone();
        let authorizer = move |attributes: &Attributes<'_>| {
            if revoked.is_cancelled() && attributes.user.is_in("system:nodes") {
                return Decision::Deny("revoked".into());
            }
            Decision::ABSTAIN
        };
        let builder = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
            .with_advertise_address(ADVERTISED.parse().unwrap())
            .with_max_requests_inflight(1)
            .with_optional_service_accounts(true)
            .add_authorizer(authorizer);
        let api = builder.build().await.unwrap();

        for name in ["a", "b"] {
            let status = json!({"addresses": [{"type": "InternalIP", "address": SHARED_IP}]});
            let node = json!({"metadata": {"name": name}, "status": status});
            write(&api, "POST /api/v1/nodes", node).await;
            let containers = json!([{"name": "c", "image": "i"}]);
            let spec = json!({"nodeName": name, "hostNetwork": true, "containers": containers});
            let pod = json!({"metadata": {"name": format!("on-{name}")}, "spec": spec});
            write(&api, &format!("POST {PODS}"), pod).await;
            let status = json!({"status": {"podIP": SHARED_IP, "podIPs": [{"ip": SHARED_IP}]}});
            write(&api, &format!("PATCH {PODS}/on-{name}/status"), status).await;
        }
        Self { env, api, revoke }
    }

    async fn request(&self, user: Identity, server: Option<&str>) -> Response<Body> {
        let server = server.map(|address| format!("https://{address}").parse().unwrap());
        let request = handshake::request(server.as_ref(), Body::empty());
        self.api.client(user).send(request).await.unwrap()
    }

    /// Opens a node's tunnel, whose applications respond with `label` and their destination.
    async fn open(&self, name: &str, label: &'static str) -> Task<io::Error> {
        let response = self.request(node(name), Some(ADVERTISED)).await;
        assert_eq!(response.status(), 101);
        let connection = TokioIo::new(hyper::upgrade::on(response).await.unwrap());

        let env = self.env.clone();
        let serving = serve(env.clone(), Box::new(connection), move |destination| {
            let text = match destination {
                Destination::Pod { name, address, .. } => format!("{label} {name} {address}"),
                other => format!("{label} {other:?}"),
            };
            let respond = service_fn(move |_: Request<Incoming>| {
                let body = luthier_apiserver::http::Body::full(text.clone());
                std::future::ready(Ok::<_, Infallible>(Response::new(body)))
            });
            let (near, far) = tokio::io::duplex(4096);
            let server = hyper::server::conn::http1::Builder::new();
            let application = server.serve_connection(TokioIo::new(far), respond);
            env.spawn("application", application).detach();
            std::future::ready(Ok(Box::new(near) as Box<dyn Duplex>)).boxed()
        });
        let serving = self.env.spawn("node", serving);
        settle(&self.api).await;
        serving
    }

    async fn text(&self, path: &str) -> String {
        let response = send(&self.api, &format!("GET {path}"), &[], "").await;
        String::from_utf8_lossy(response.body()).into_owned()
    }

    async fn ends_within(&self, tunnel: &mut Task<io::Error>, seconds: u64) -> bool {
        let limit = Duration::from_secs(seconds);
        self.env.timeout(limit, tunnel).await.is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn proxies_use_the_tunnel_of_the_owners_node_which_has_no_seat_or_deadline() {
    let fixture = Fixture::new().await;
    let mut a = fixture.open("a", "A").await;
    let _b = fixture.open("b", "B").await;
    assert!(!fixture.ends_within(&mut a, 600).await);

    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    let services = "/api/v1/namespaces/default/services";
    write(&fixture.api, &format!("POST {services}"), service).await;
    // The endpoint's own claim of a node does not count.
    let pod = json!({"kind": "Pod", "namespace": "default", "name": "on-b"});
    let slice = json!({
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "ports": [{"name": "", "port": 81}],
        "endpoints": [{"addresses": [SHARED_IP], "nodeName": "a", "targetRef": pod}],
    });
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    write(&fixture.api, &format!("POST {slices}"), slice).await;

    for (object, expected) in [
        (format!("{PODS}/on-a:80"), "A on-a 192.168.1.2:80"),
        (format!("{PODS}/on-b:80"), "B on-b 192.168.1.2:80"),
        (format!("{services}/web"), "B on-b 192.168.1.2:81"),
        (
            "/api/v1/nodes/b:9100".into(),
            "B HostPort(192.168.1.2:9100)",
        ),
    ] {
        assert_eq!(fixture.text(&format!("{object}/proxy/")).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn endpoint_of_an_earlier_pod_does_not_lead_to_the_tunnel_of_its_successor() {
    let fixture = Fixture::new().await;
    let _b = fixture.open("b", "B").await;
    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    let services = "/api/v1/namespaces/default/services";
    write(&fixture.api, &format!("POST {services}"), service).await;

    let slice = |uid: &str| {
        let pod = json!({"kind": "Pod", "namespace": "default", "name": "on-b", "uid": uid});
        json!({
            "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": 81}],
            "endpoints": [{"addresses": [SHARED_IP], "targetRef": pod}],
        })
    };
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let proxy = format!("{services}/web/proxy/");
    write(&fixture.api, &format!("POST {slices}"), slice("earlier")).await;
    let refusal = fixture.text(&proxy).await;
    assert!(refusal.contains("no endpoints available"), "{refusal}");

    let pod = fixture.text(&format!("{PODS}/on-b")).await;
    let pod: serde_json::Value = serde_json::from_str(&pod).unwrap();
    let current = slice(pod["metadata"]["uid"].as_str().unwrap());
    write(&fixture.api, &format!("PATCH {slices}/web"), current).await;
    assert_eq!(fixture.text(&proxy).await, "B on-b 192.168.1.2:81");
}

#[tokio::test(start_paused = true)]
async fn tunnel_ends_with_a_newer_one_with_its_node_and_with_its_rights() {
    let fixture = Fixture::new().await;
    let mut old = fixture.open("a", "old").await;
    let mut new = fixture.open("a", "new").await;
    let mut other = fixture.open("b", "other").await;
    assert!(fixture.ends_within(&mut old, 1).await);
    let text = fixture.text(&format!("{PODS}/on-a/proxy/")).await;
    assert!(text.starts_with("new "), "{text}");

    write(&fixture.api, "DELETE /api/v1/nodes/a", json!({})).await;
    assert!(fixture.ends_within(&mut new, 1).await);
    assert!(!fixture.ends_within(&mut other, 60).await);

    fixture.revoke.cancel();
    assert!(fixture.ends_within(&mut other, 11).await);
    assert_eq!(fixture.request(node("b"), None).await.status(), 403);
}

#[tokio::test(start_paused = true)]
async fn only_a_registered_node_opens_a_tunnel_and_only_to_the_server_that_it_means() {
    let fixture = Fixture::new().await;
    for (user, server, code) in [
        (Identity::admin(), None, 403),
        (Identity::new("system:node:a"), None, 403),
        (node("unknown"), None, 404),
        (node("a"), Some("203.0.113.2:6443"), 409),
    ] {
        let response = fixture.request(user, server).await;
        assert_eq!(response.status(), code);
        let body = response.into_body().collect_bytes().await.unwrap();
        let status: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(status["reason"], handshake::REFUSED_REASON);
    }

    let line = format!("GET {}", handshake::PATH);
    let impersonating = [
        ("connection", "Upgrade"),
        ("upgrade", handshake::PROTOCOL),
        ("impersonate-user", "system:node:a"),
        ("impersonate-group", "system:nodes"),
    ];
    let response = send(&fixture.api, &line, &impersonating, "").await;
    assert_eq!(response.status(), 403);
    let plain = Request::get(handshake::PATH).body(Body::empty()).unwrap();
    let response = fixture.api.client(node("a")).send(plain).await.unwrap();
    assert_eq!(response.status(), 400);
}
