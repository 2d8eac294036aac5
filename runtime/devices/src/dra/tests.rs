//! The manager against a DRA driver in this process, and an API that has only claims.

use super::{DraDrivers, api, slices::WIPE_DELAY};
use crate::test_host::{TestHost, devices_of, pod, serve, skip, until};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use luthier_core::MetricRecorder;
use luthier_env::{Cancel, Env, lock};
use luthier_kubelet::{DeviceManager, pod_containers};
use luthier_plugins::{Plugin, PluginHandler, Server};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
};
use tempfile::TempDir;

const DRIVER: &str = "gpu.example.com";

type Log = Arc<Mutex<Vec<String>>>;

struct Node {
    root: TempDir,
    drivers: DraDrivers,
    /// The API's claims, by name.
    claims: Arc<Mutex<BTreeMap<String, Value>>>,
    /// The calls to drivers, and the deletions in the API.
    log: Log,
}

impl Node {
    fn new() -> Self {
        let claims = Arc::new(Mutex::new(BTreeMap::<String, Value>::new()));
        let log = Log::default();
        let of_api = (claims.clone(), log.clone());
        let api = tower::service_fn(move |request: http::Request<Body>| {
            let (claims, log) = &of_api;
            let body = if request.method() == http::Method::DELETE {
                lock(log).push(format!("delete {}", request.uri()));
                json!({"kind": "Status", "status": "Success"})
            } else {
                lock(claims)[request.uri().path().rsplit('/').next().unwrap()].clone()
            };
            let body = Body::from(body.to_string().into_bytes());
            ready(Ok::<_, Infallible>(http::Response::new(body)))
        });

        let root = tempfile::tempdir().unwrap();
        Self {
            drivers: open(kube::Client::new(api, "ns"), &root),
            root,
            claims,
            log,
        }
    }

    fn restart(&mut self) {
        self.drivers.0.stop.cancel();
        self.drivers = open(self.drivers.0.client.clone(), &self.root);
    }

    fn put_claim(&self, name: &str, uid: &str, device: &str, pods: &[&str]) {
        let result = json!({"driver": DRIVER, "pool": "p", "device": device, "request": "big"});
        let consumer = |uid| json!({"resource": "pods", "name": uid, "uid": uid});
        let claim = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": uid},
            "spec": {},
            "status": {
                "allocation": {"devices": {"results": [result]}},
                "reservedFor": Vec::from_iter(pods.iter().map(consumer)),
            },
        });
        lock(&self.claims).insert(name.to_owned(), claim);
    }

    /// Registers an instance of the driver. It prepares one device for each of the requests `big`
    /// and `small`, and reports the first as unhealthy.
    async fn add_driver(&self, instance: &'static str, version: usize) -> (Plugin, Cancel) {
        let service = &api::SERVICES[version];
        let of_prepare = self.log.clone();
        let of_unprepare = self.log.clone();
        let server = Server::new(Env::real())
            .with_unary(service.prepare, move |request: api::ClaimsRequest| {
                let uid = request.claims[0].uid.clone();
                lock(&of_prepare).push(format!("{instance} prepares {uid}"));
                let prepared = api::Prepared {
                    devices: vec![device("0", "big/fallback"), device("1", "small")],
                    error: String::new(),
                };
                let claims = [(uid, prepared)].into();
                ready(Ok(api::PrepareResponse { claims }))
            })
            .with_unary(service.unprepare, move |request: api::ClaimsRequest| {
                let uid = request.claims[0].uid.clone();
                lock(&of_unprepare).push(format!("{instance} unprepares {uid}"));
                let claims = [(uid, api::Unprepared::default())].into();
                ready(Ok(api::UnprepareResponse { claims }))
            })
            .with_stream(api::WATCH_HEALTH, |(): ()| {
                stream::iter([Ok(overheated("0"))]).chain(stream::pending())
            });

        let plugin = Plugin::new(
            DRIVER,
            self.root.path().join(instance),
            &["v0", service.name],
        );
        let stop = serve(server, &plugin.endpoint);
        self.drivers.register(&plugin).await.unwrap();
        until("the driver is connected", || {
            let newest = self.drivers.0.driver(DRIVER).unwrap();
            newest.is_connected() && newest.client.socket() == plugin.endpoint
        })
        .await;
        (plugin, stop)
    }

    async fn failure(&self, pod: &Pod) -> String {
        let error = self.drivers.prepare(pod).await.unwrap_err();
        assert_eq!(error.reason, "FailedPrepareDynamicResources");
        error.message
    }

    fn take_log(&self) -> Vec<String> {
        std::mem::take(&mut *lock(&self.log))
    }
}

fn open(client: kube::Client, root: &TempDir) -> DraDrivers {
    let metrics = MetricRecorder::enabled();
    let drivers = DraDrivers::open(Env::real(), client, "n1", root.path(), metrics).unwrap();
    drivers.attach(Arc::new(TestHost::default()));
    drivers
}

fn device(name: &str, request: &str) -> api::Device {
    api::Device {
        requests: vec![request.into()],
        pool: "p".into(),
        name: name.into(),
        cdi_devices: vec![format!("example.com/gpu={name}")],
        share_id: None,
    }
}

fn overheated(name: &str) -> api::HealthReport {
    let devices = vec![api::DeviceHealth {
        device: Some(api::DeviceId {
            pool: "p".into(),
            name: name.into(),
        }),
        health: api::UNHEALTHY,
        timeout_seconds: 0,
        message: "too hot".into(),
    }];
    api::HealthReport { devices }
}

fn uses(name: &str, claim: &str) -> Pod {
    let spec = json!({
        "resourceClaims": [{"name": "gpu", "resourceClaimName": claim}],
        "containers": [
            {"name": "big", "resources": {"claims": [{"name": "gpu", "request": "big"}]}},
            {"name": "all", "resources": {"claims": [{"name": "gpu"}]}},
            {"name": "none"},
        ],
    });
    pod(name, spec)
}

#[tokio::test]
async fn shared_claim_is_prepared_once_and_unprepared_after_its_last_pod() {
    let node = Node::new();
    node.add_driver("d", 0).await;
    node.put_claim("c", "u", "0", &["1", "2"]);
    let first = uses("1", "c");
    node.drivers.prepare(&first).await.unwrap();
    node.drivers.prepare(&uses("2", "c")).await.unwrap();
    assert_eq!(node.take_log(), ["d prepares u"]);
    let metrics = node.drivers.0.metrics.to_string();
    assert!(
        metrics.contains("dra_resource_claims_in_use{driver_name=\"<any>\"} 1"),
        "{metrics}"
    );

    for (container, count) in [("big", 1), ("all", 2), ("none", 0)] {
        let devices = devices_of(&node.drivers, &first, container).await.unwrap();
        assert_eq!(
            devices.cdi_devices,
            ["example.com/gpu=0", "example.com/gpu=1"][..count]
        );
    }
    let health =
        json!({"resourceID": "example.com/gpu=0", "health": "Unhealthy", "message": "too hot"});
    let expected = json!([{"name": "claim:gpu/big", "resources": [health]}]);
    let members = pod_containers(&first);
    until("the health is known", || {
        json!(node.drivers.health(&first, &members[0].container)) == expected
    })
    .await;

    node.drivers.release("1").await.unwrap();
    assert!(node.take_log().is_empty() && !node.drivers.holds("1"));
    node.drivers.release("2").await.unwrap();
    assert_eq!(node.take_log(), ["d unprepares u"]);
}

#[tokio::test]
async fn claim_is_not_prepared_without_a_reservation_a_driver_or_free_devices() {
    let node = Node::new();
    node.put_claim("c", "old", "0", &["1"]);
    assert!(
        node.failure(&uses("1", "c"))
            .await
            .contains("is not registered")
    );
    node.add_driver("d", 1).await;
    assert!(
        node.failure(&uses("2", "c"))
            .await
            .contains("is not allowed to use")
    );
    assert!(node.drivers.held_pods().is_empty());
    node.drivers.prepare(&uses("1", "c")).await.unwrap();

    // The first pod was force-deleted.
    for (name, uid, device, cause) in [
        (
            "c",
            "new",
            "1",
            "same name c and different UID old still exists",
        ),
        ("c", "old", "1", "still prepared with other devices"),
        (
            "other",
            "new",
            "0",
            "still prepared for another ResourceClaim",
        ),
    ] {
        node.put_claim(name, uid, device, &["2"]);
        let failure = node.failure(&uses("2", name)).await;
        assert!(failure.contains(cause), "{failure}");
    }
    node.drivers.release("1").await.unwrap();
    node.drivers.prepare(&uses("2", "other")).await.unwrap();
    assert_eq!(
        node.take_log(),
        ["d prepares old", "d unprepares old", "d prepares new"]
    );
}

#[tokio::test]
async fn next_agent_restarts_containers_without_the_driver_and_prepares_again_for_a_sandbox() {
    let mut node = Node::new();
    node.add_driver("before", 0).await;
    node.put_claim("c", "u", "0", &["1"]);
    let first = uses("1", "c");
    node.drivers.prepare(&first).await.unwrap();

    node.restart();
    let devices = devices_of(&node.drivers, &first, "big").await.unwrap();
    assert_eq!(devices.cdi_devices, ["example.com/gpu=0"]);
    assert!(node.drivers.release("1").await.is_err() && node.drivers.holds("1"));

    node.add_driver("after", 0).await;
    node.drivers.prepare(&first).await.unwrap();
    assert_eq!(node.take_log(), ["before prepares u", "after prepares u"]);
}

#[tokio::test]
async fn slices_survive_a_rolling_update_and_are_deleted_after_the_driver_is_killed() {
    let node = Node::new();
    let (old, _) = node.add_driver("old", 0).await;
    let (_, stop_new) = node.add_driver("new", 0).await;
    node.put_claim("c", "u", "0", &["1"]);
    node.drivers.prepare(&uses("1", "c")).await.unwrap();
    node.drivers.deregister(&old).await;
    assert!(lock(&node.drivers.0.drivers).wipes.is_empty());
    assert_eq!(node.take_log(), ["new prepares u"]);

    stop_new.cancel();
    until("a deletion is due", || {
        !lock(&node.drivers.0.drivers).wipes.is_empty()
    })
    .await;
    skip(WIPE_DELAY).await;
    until("the slices are deleted", || !lock(&node.log).is_empty()).await;
    let request = node.take_log().remove(0);
    assert!(request.contains("/resourceslices?"), "{request}");
    assert!(
        request.contains("spec.nodeName%3Dn1%2Cspec.driver%3Dgpu.example.com"),
        "{request}"
    );
}
