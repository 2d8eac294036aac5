//! A control plane without workloads: alone, as stateless replicas, and as a tower service.

#![allow(clippy::unwrap_used, reason = "the helpers are parts of tests")]

mod aggregated;
mod replicas;
mod service;

use crate::builder::{named, object};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Namespace, Pod, Secret, ServiceAccount},
    rbac::v1::ClusterRole,
};
use kube::{Api, Client, CustomResource, Resource as _, ResourceExt};
use luthier::{
    cluster::{
        Builder, ClusterNetwork, ControlPlane, ControllerOptions, Env, ErrorKind, Profiles,
        api::extend::Resource, error_chain,
    },
    operator::{Controller, Next, ReconcileResult, Writer},
    runtime::Simulated,
    store::MemoryStore,
};
use luthier_lab::wait;
use luthier_sim::run;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

const HANG_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Site", namespaced)]
struct SiteSpec {
    text: String,
}

fn site(name: &str) -> Site {
    Site::new(name, SiteSpec::default())
}

/// Keeps a ConfigMap for each Site.
async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
    let map = json!({ "data": { "text": site.spec.text } });
    writer.apply_owned::<ConfigMap>(&*site, map).await?;
    Ok(Next::Done)
}

fn with_sites(env: &Env) -> Builder {
    let sites = Resource::of::<Site>().unwrap();
    ControlPlane::builder(env.clone()).with_api(|api| api.with_resource(sites))
}

fn own_kinds(env: &Env) -> Builder {
    with_sites(env)
        .without_workloads()
        .with_loop(|parts| Controller::new("sites", parts, &parts.informers.all(), publish))
}

async fn until(env: &Env, what: &str, holds: impl AsyncFnMut() -> bool) {
    let interval = Duration::from_millis(50);
    wait::until(what, HANG_TIMEOUT, interval, |time| env.sleep(time), holds).await;
}

async fn get(client: &Client, path: &str) -> kube::Result<String> {
    let request = http::Request::get(path).body(vec![]).unwrap();
    client.request_text(request).await
}

async fn get_json(client: &Client, path: &str) -> Value {
    serde_json::from_str(&get(client, path).await.unwrap()).unwrap()
}

fn code<T>(result: kube::Result<T>) -> u16 {
    match result {
        Ok(_) => 200,
        Err(kube::Error::Api(status)) => status.code,
        Err(error) => panic!("{error}"),
    }
}

/// Asserts that no check fails, not even an advisory one.
async fn assert_healthy(server: &ControlPlane) {
    for path in ["/healthz", "/livez", "/readyz"] {
        let report = get(&server.admin(), &format!("{path}?verbose")).await;
        let report = report.expect(path);
        let mut checks = report.lines().filter(|line| line.starts_with('['));
        assert!(checks.all(|line| line.ends_with(" ok")), "{report}");
    }
    for check in ["watch", "settings", "election"] {
        assert_eq!(server.env().health().failure(check), None);
    }
}

/// Asserts that the loop runs, and that the collector deletes its ConfigMap with the Site.
async fn assert_loop_and_collector_run(server: &ControlPlane, name: &str) {
    let sites = Api::<Site>::default_namespaced(server.admin());
    let maps = Api::<ConfigMap>::default_namespaced(server.admin());
    let has_map = async || maps.get_opt(name).await.unwrap().is_some();

    let created = sites.create(&Default::default(), &site(name)).await;
    created.unwrap();
    until(server.env(), "the loop has run", &has_map).await;

    sites.delete(name, &Default::default()).await.unwrap();
    let is_collected = async || !has_map().await;
    until(server.env(), "the map is collected", is_collected).await;
}

#[test]
fn server_without_workloads_is_healthy_and_runs_loops_and_the_collector() {
    run(1, async |sim| {
        let server = own_kinds(&sim.env).start().await.unwrap();

        assert_loop_and_collector_run(&server, "shop").await;

        sim.env.sleep(Duration::from_secs(300)).await;
        assert_healthy(&server).await;
        let accounts = Api::<ServiceAccount>::default_namespaced(server.admin());
        accounts.get("default").await.unwrap();
        let roles = Api::<ClusterRole>::all(server.admin());
        let aggregated = roles.get("edit").await.unwrap().rules;
        assert!(!aggregated.unwrap_or_default().is_empty());
    });
}

#[test]
fn workloads_are_absent_from_requests_discovery_and_openapi() {
    run(1, async |sim| {
        let server = own_kinds(&sim.env).start().await.unwrap();
        let client = server.admin();

        for path in [
            "/api/v1/pods",
            "/api/v1/nodes",
            "/api/v1/services",
            "/api/v1/namespaces/default/pods/web/log",
            "/apis/apps/v1/deployments",
            "/openapi/v3/apis/apps/v1",
        ] {
            assert_eq!(code(get(&client, path).await), 404, "{path}");
        }

        let core = client.list_core_api_resources("v1").await.unwrap();
        let names = core.resources.iter().map(|resource| &*resource.name);
        let names = Vec::from_iter(names.filter(|name| !name.contains('/')));
        let expected = "configmaps events namespaces secrets serviceaccounts";
        assert_eq!(names.join(" "), expected);

        let groups = client.list_api_groups().await.unwrap().groups;
        let groups = BTreeSet::from_iter(groups.iter().map(|it| it.name.replace(".k8s.io", "")));
        let expected = "admissionregistration apiextensions authentication authorization \
                        coordination events example.com flowcontrol.apiserver rbac.authorization";
        assert_eq!(Vec::from_iter(groups).join(" "), expected);

        for document in ["/openapi/v2", "/openapi/v3/api/v1"] {
            let paths = &get_json(&client, document).await["paths"];
            assert!(paths.get("/api/v1/secrets").is_some(), "{document}");
            assert!(paths.get("/api/v1/pods").is_none(), "{document}");
        }
    });
}

#[test]
fn deleted_namespace_goes_with_its_content() {
    run(1, async |sim| {
        let server = own_kinds(&sim.env).start().await.unwrap();
        let namespaces = Api::<Namespace>::all(server.admin());
        let sites = Api::<Site>::namespaced(server.admin(), "acme");
        let secrets = Api::<Secret>::namespaced(server.admin(), "acme");
        let params = Default::default();
        namespaces.create(&params, &named("acme")).await.unwrap();
        sites.create(&params, &site("shop")).await.unwrap();
        secrets.create(&params, &named("key")).await.unwrap();

        let deleted = namespaces.delete("acme", &Default::default()).await;
        deleted.unwrap();

        let is_gone = async || namespaces.get_opt("acme").await.unwrap().is_none();
        until(&sim.env, "the namespace is gone", is_gone).await;
        assert_eq!(code(sites.get("shop").await), 404);
        assert_eq!(code(secrets.get("key").await), 404);
    });
}

#[test]
fn object_whose_owner_is_of_an_unserved_kind_is_kept() {
    run(1, async |sim| {
        let server = own_kinds(&sim.env).start().await.unwrap();
        let maps = Api::<ConfigMap>::default_namespaced(server.admin());
        let owner = json!({ "apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "1" });
        let map = object(json!({ "metadata": { "name": "kept", "ownerReferences": [owner] } }));
        maps.create(&Default::default(), &map).await.unwrap();

        sim.env.sleep(Duration::from_secs(600)).await;

        maps.get("kept").await.unwrap();
    });
}

#[test]
fn store_of_a_cluster_is_rejected_until_its_workloads_are_deleted() {
    run(1, async |sim| {
        let store = Arc::new(MemoryStore::new(&sim.env));
        let cluster = with_sites(&sim.env).with_store(store.clone());
        let cluster = cluster.without_controllers().start().await.unwrap();
        let pods = Api::<Pod>::default_namespaced(cluster.admin());
        let spec = json!({ "containers": [{ "name": "web", "image": "web" }] });
        let pod = object(json!({ "metadata": { "name": "web" }, "spec": spec }));
        pods.create(&Default::default(), &pod).await.unwrap();
        let start = || own_kinds(&sim.env).with_store(store.clone()).start();

        let error = start().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains("Pod default/web"), "{error}");

        pods.delete("web", &Default::default()).await.unwrap();
        cluster.stop().await;
        assert_loop_and_collector_run(&start().await.unwrap(), "shop").await;
    });
}

#[tokio::test]
async fn calls_that_concern_workloads_are_rejected_in_either_order() {
    type Call = fn(Builder) -> Builder;
    let calls: [(&str, Call); 8] = [
        ("`with_scheduler`", |b| {
            b.with_scheduler(Profiles::default())
        }),
        ("`with_whole_pods`", Builder::with_whole_pods),
        ("`with_packing`", |b| b.with_packing(Default::default())),
        ("`with_service_cidr`", |b| {
            b.with_service_cidr("10.1.0.0/16")
        }),
        ("`with_cluster_cidr`", |b| {
            b.with_cluster_cidr("10.1.0.0/16")
        }),
        ("`with_cluster_domain`", |b| b.with_cluster_domain("own")),
        ("`with_cluster_network`", |b| {
            b.with_cluster_network(ClusterNetwork::default())
        }),
        ("job-controller needs jobs.batch", |b| {
            b.with_controllers(ControllerOptions::default().with_controllers(["*", "job"]))
        }),
    ];

    let new = || ControlPlane::builder(Env::real());
    for (expected, call) in calls {
        for builder in [
            call(new().without_workloads()),
            call(new()).without_workloads(),
        ] {
            let error = builder.start().await.unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), ErrorKind::Config, "{text}");
            assert!(text.contains(expected), "{text}");
            assert!(text.contains("`without_workloads`"), "{text}");
        }
    }
}

#[test]
fn kubelet_fails_to_start_without_workloads() {
    run(1, async |sim| {
        let server = own_kinds(&sim.env).start().await.unwrap();
        let kubelet = server.kubelet("node-1", Simulated::new(sim.env.clone()));

        let started = sim.env.timeout(HANG_TIMEOUT, kubelet.start()).await;

        let error = error_chain(&started.expect("it should not retry").unwrap_err());
        assert!(
            error.contains("conflicts with `without_workloads`"),
            "{error}"
        );
    });
}

#[tokio::test]
async fn durable_server_is_healthy_keeps_its_objects_over_a_restart_and_takes_no_worker() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || {
        let builder = own_kinds(&Env::real()).data_dir(dir.path());
        let builder = builder.listen("127.0.0.1:0").with_node_ip([127, 0, 0, 1]);
        builder.start().await.unwrap()
    };

    let server = start().await;
    let sites = Api::<Site>::default_namespaced(server.admin());
    let kept = sites.create(&Default::default(), &site("kept")).await;
    let error = server.local_worker("node-1").start().await.unwrap_err();
    let expected = "`local_worker` conflicts with `without_workloads`";
    assert!(error.to_string().contains(expected), "{error}");
    server.stop().await;

    let server = start().await;
    let sites = Api::<Site>::default_namespaced(server.admin());
    assert_eq!(sites.get("kept").await.unwrap().uid(), kept.unwrap().uid());
    assert_loop_and_collector_run(&server, "shop").await;
    assert_healthy(&server).await;
    server.stop().await;
}

#[tokio::test]
async fn second_server_without_workloads_joins_the_raft_store() {
    let dir = tempfile::tempdir().unwrap();
    let server = |name: &str| {
        let builder = own_kinds(&Env::real()).data_dir(dir.path().join(name));
        let builder = builder.listen("127.0.0.1:0").with_peer_port(0);
        builder.with_node_name(name).with_node_ip([127, 0, 0, 1])
    };
    let first = server("a").start().await.unwrap();
    let invitation = first.invite_server(None).await.unwrap();

    let second = server("b").join(invitation.server);
    let second = second.with_token(invitation.token).start().await.unwrap();

    assert_loop_and_collector_run(&second, "shop").await;
    assert_healthy(&second).await;
    tokio::join!(first.stop(), second.stop());
}

#[test]
fn default_loops_stay_healthy_whichever_kind_is_not_served() {
    let kinds = run(1, async |sim| {
        let cluster = ControlPlane::builder(sim.env.clone()).start().await;
        let kinds = cluster.unwrap().api().server().kinds();
        let stored = kinds.iter().filter(|kind| kind.verbs.contains("watch"));
        BTreeSet::from_iter(stored.map(|kind| (kind.group.to_string(), kind.plural.to_string())))
    });
    assert!(kinds.len() > 40);

    let mut failures = Vec::new();
    for (group, plural) in kinds {
        // The initial objects need these.
        if plural == Namespace::plural(&()) {
            continue;
        }
        let name = format!("{plural}.{group}");
        let failure = run(1, async move |sim| {
            let keep = move |g: &str, p: &str| g != group || p != plural;
            let builder = ControlPlane::builder(sim.env.clone());
            let builder = builder.with_api(|api| api.with_kinds(keep));
            let _cluster = builder.start().await.unwrap();
            sim.env.sleep(Duration::from_secs(45)).await;
            sim.env.health().failure("watch")
        });
        failures.extend(failure.map(|why| format!("without {name}: {why}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn loop_of_load_balancers_is_left_out_without_endpoint_slices() {
    let dir = tempfile::tempdir().unwrap();
    let builder = with_sites(&Env::real()).data_dir(dir.path());
    let builder = builder.with_api(|api| api.with_groups(|group| group != "discovery.k8s.io"));
    let server = builder.start().await.unwrap();

    let leases = Api::<Lease>::namespaced(server.admin(), "kube-system");
    for name in ["kube-controller-manager", "kube-scheduler"] {
        let is_held = async || leases.get(name).await.is_ok();
        until(server.env(), name, is_held).await;
    }

    assert_eq!(code(leases.get("luthier-load-balancers").await), 404);
    server.stop().await;
}
