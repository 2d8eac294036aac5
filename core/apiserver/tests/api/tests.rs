use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Namespace, Pod, Service, ServiceAccount},
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::json;
use std::sync::Arc;

async fn api() -> (ApiServer, Client) {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store).build().await.unwrap();
    let client = api.client(Identity::admin());
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let ns = serde_json::from_value(json!({"metadata": {"name": "ns"}})).unwrap();
    namespaces
        .create(&PostParams::default(), &ns)
        .await
        .unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "ns");
    let account = serde_json::from_value(json!({"metadata": {"name": "default"}})).unwrap();
    accounts
        .create(&PostParams::default(), &account)
        .await
        .unwrap();
    (api, client)
}

fn config(name: &str) -> ConfigMap {
    let labels = json!({"app": name});
    let text = json!({"metadata": {"name": name, "labels": labels}, "data": {"a": "1"}});
    serde_json::from_value(text).unwrap()
}

#[tokio::test(start_paused = true)]
async fn no_write_of_a_large_concurrent_batch_is_missed() {
    let (api, _client) = api().await;
    let server = api.server();
    let text = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"b"}}"#;
    for n in 0..1000 {
        let key = format!("/registry/core/configmaps/ns/{n}");
        server.store.put(key, text).await.unwrap();
    }
    let view = server.fresh().await.unwrap();
    assert_eq!(view.resource("", "configmaps").len(), 1000);
}

#[tokio::test(start_paused = true)]
async fn direct_store_writes_reach_the_cache_and_watchers() {
    let (api, _client) = api().await;
    let server = api.server();
    #[allow(deprecated)]
    let scope = luthier_apiserver::cache::Scope::Namespace("ns".into());
    let (_, mut watcher) = server.cache.watch_from_now("/configmaps", scope);
    let text =
        r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"b","labels":{"x":"y"}}}"#;
    let revision = server
        .store
        .put("/registry/core/configmaps/ns/b", text)
        .await
        .unwrap();
    server
        .store
        .put("/registry/core/configmaps/else/b", text)
        .await
        .unwrap();
    let view = server.fresh().await.unwrap();
    assert_eq!(view.resource("", "configmaps").len(), 2);
    watcher.wait().await;
    let (changes, _) = watcher.take(100).unwrap();
    assert_eq!(changes.len(), 1);
    let new = changes[0].new.as_ref().unwrap();
    assert_eq!(
        (new.revision(), new.label("x"), new.name()),
        (revision.0, Some("y"), "b")
    );
    assert!(
        new.tree()
            .to_string()
            .contains(&format!(r#""resourceVersion":"{revision}""#))
    );
}

#[tokio::test(start_paused = true)]
async fn objects_are_created_read_changed_and_deleted() {
    let (_api, client) = api().await;
    let maps: Api<ConfigMap> = Api::namespaced(client, "ns");
    let made = maps
        .create(&PostParams::default(), &config("a"))
        .await
        .unwrap();
    assert!(made.uid().is_some() && made.resource_version().is_some());
    let twice = maps
        .create(&PostParams::default(), &config("a"))
        .await
        .unwrap_err();
    assert!(matches!(twice, kube::Error::Api(e) if e.reason == "AlreadyExists"));
    assert_eq!(maps.get("a").await.unwrap(), made);

    let mut changed = made.clone();
    changed
        .data
        .as_mut()
        .unwrap()
        .insert("b".into(), "2".into());
    let changed = maps
        .replace("a", &PostParams::default(), &changed)
        .await
        .unwrap();
    assert!(changed.resource_version() > made.resource_version());
    let stale = maps
        .replace("a", &PostParams::default(), &made)
        .await
        .unwrap_err();
    assert!(matches!(stale, kube::Error::Api(e) if e.reason == "Conflict"));
    let same = maps
        .replace("a", &PostParams::default(), &changed)
        .await
        .unwrap();
    assert_eq!(same.resource_version(), changed.resource_version());

    maps.delete("a", &DeleteParams::default()).await.unwrap();
    assert!(maps.get_opt("a").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn lists_support_label_selectors_and_pagination() {
    let (_api, client) = api().await;
    let maps: Api<ConfigMap> = Api::namespaced(client, "ns");
    for name in ["a", "b", "c"] {
        maps.create(&PostParams::default(), &config(name))
            .await
            .unwrap();
    }
    let some = maps
        .list(&ListParams::default().labels("app in (a, c)"))
        .await
        .unwrap();
    assert_eq!(
        some.items
            .iter()
            .map(ResourceExt::name_any)
            .collect::<Vec<_>>(),
        ["a", "c"]
    );
    let first = maps.list(&ListParams::default().limit(2)).await.unwrap();
    assert_eq!(
        (first.items.len(), first.metadata.remaining_item_count),
        (2, Some(1))
    );
    // The second page is from the same revision, despite writes in between.
    maps.create(&PostParams::default(), &config("d"))
        .await
        .unwrap();
    let token = first.metadata.continue_.unwrap();
    let rest = maps
        .list(&ListParams::default().limit(2).continue_token(&token))
        .await
        .unwrap();
    assert_eq!(
        rest.items
            .iter()
            .map(ResourceExt::name_any)
            .collect::<Vec<_>>(),
        ["c"]
    );
    assert_eq!(
        rest.metadata.resource_version,
        first.metadata.resource_version
    );
}

#[tokio::test(start_paused = true)]
async fn watch_reports_objects_entering_and_leaving_its_selector() {
    let (_api, client) = api().await;
    let maps: Api<ConfigMap> = Api::namespaced(client, "ns");
    maps.create(&PostParams::default(), &config("a"))
        .await
        .unwrap();
    let params = WatchParams::default().labels("app=a").disable_bookmarks();
    let mut events = maps.watch(&params, "0").await.unwrap().boxed();
    let next = events.try_next().await.unwrap().unwrap();
    assert!(matches!(next, WatchEvent::Added(m) if m.name_any() == "a"));
    let mut moved = maps.get("a").await.unwrap();
    moved.labels_mut().insert("app".into(), "b".into());
    let moved = maps
        .replace("a", &PostParams::default(), &moved)
        .await
        .unwrap();
    let next = events.try_next().await.unwrap().unwrap();
    let WatchEvent::Deleted(gone) = next else {
        panic!("{next:?}")
    };
    assert_eq!(gone.labels()["app"], "a");
    assert_eq!(gone.resource_version(), moved.resource_version());
}

#[tokio::test(start_paused = true)]
async fn services_get_unique_cluster_ips_and_node_ports() {
    let (_api, client) = api().await;
    let services: Api<Service> = Api::namespaced(client, "ns");
    let service = |name: &str| -> Service {
        let spec = json!({"type": "NodePort", "ports": [{"port": 80}]});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
    };
    let of = |s: Service| {
        let spec = s.spec.unwrap();
        (
            spec.cluster_ip.unwrap(),
            spec.ports.unwrap()[0].node_port.unwrap(),
        )
    };
    let a = of(services
        .create(&PostParams::default(), &service("a"))
        .await
        .unwrap());
    let b = of(services
        .create(&PostParams::default(), &service("b"))
        .await
        .unwrap());
    assert!(a.0 != b.0 && a.1 != b.1);
    let mut again = service("c");
    again.spec.as_mut().unwrap().cluster_ip = Some(a.0.clone());
    let taken = services
        .create(&PostParams::default(), &again)
        .await
        .unwrap_err();
    assert!(taken.to_string().contains("already allocated"), "{taken}");
    services
        .delete("a", &DeleteParams::default())
        .await
        .unwrap();
    assert_eq!(
        of(services
            .create(&PostParams::default(), &again)
            .await
            .unwrap())
        .0,
        a.0
    );
}

#[tokio::test(start_paused = true)]
async fn bound_pod_is_terminating_until_its_node_deletes_it() {
    let (_api, client) = api().await;
    let pods: Api<Pod> = Api::namespaced(client, "ns");
    let spec = json!({"nodeName": "n", "terminationGracePeriodSeconds": 30, "containers": [{"name": "c", "image": "i"}]});
    let pod: Pod =
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
    pods.create(&PostParams::default(), &pod).await.unwrap();
    pods.delete("p", &DeleteParams::default()).await.unwrap();
    let marked = pods.get("p").await.unwrap();
    assert_eq!(marked.metadata.deletion_grace_period_seconds, Some(30));
    pods.delete("p", &DeleteParams::default().grace_period(0))
        .await
        .unwrap();
    assert!(pods.get_opt("p").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn pod_can_be_bound_only_once() {
    let (_api, client) = api().await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "ns");
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
    pods.create(&PostParams::default(), &pod).await.unwrap();
    let bind = async |node: &str| {
        let target = json!({"kind": "Node", "name": node});
        let body = json!({"metadata": {"name": "p"}, "target": target}).to_string();
        let request = http::Request::post("/api/v1/namespaces/ns/pods/p/binding");
        client
            .request::<serde_json::Value>(request.body(body.into_bytes()).unwrap())
            .await
    };
    assert_eq!(bind("a").await.unwrap()["status"], "Success");
    assert!(
        bind("b")
            .await
            .unwrap_err()
            .to_string()
            .contains("already assigned")
    );
    let bound = pods.get("p").await.unwrap();
    assert_eq!(bound.spec.unwrap().node_name.as_deref(), Some("a"));
}

#[tokio::test(start_paused = true)]
async fn write_from_stale_leader_is_rejected_with_409() {
    let (_api, client) = api().await;
    let leases: Api<Lease> = Api::namespaced(client.clone(), "ns");
    let lease = |holder: &str, transitions: i32| -> Lease {
        let spec = json!({"holderIdentity": holder, "leaseTransitions": transitions});
        serde_json::from_value(json!({"metadata": {"name": "l"}, "spec": spec})).unwrap()
    };
    leases
        .create(&PostParams::default(), &lease("a", 1))
        .await
        .unwrap();
    let write = async |name: &str, term: &str| {
        let body = serde_json::to_vec(&config(name)).unwrap();
        let request = http::Request::post("/api/v1/namespaces/ns/configmaps");
        let request = request.header("luthier-leader", format!("ns/l;{term}"));
        client
            .request::<ConfigMap>(request.body(body).unwrap())
            .await
    };
    write("one", "a;1").await.unwrap();
    for term in ["b;1", "a;0"] {
        let stale = write("two", term).await.unwrap_err();
        assert!(matches!(stale, kube::Error::Api(e) if e.reason == "StaleLeader" && e.code == 409));
    }
    let mut next = leases.get("l").await.unwrap();
    next.spec = lease("b", 2).spec;
    leases
        .replace("l", &PostParams::default(), &next)
        .await
        .unwrap();
    assert!(write("two", "a;1").await.is_err());
    write("two", "b;2").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn eviction_needs_an_allowed_disruption() {
    let (_api, client) = api().await;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "ns");
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
    let labels = json!({"app": "x"});
    let pod = json!({"metadata": {"name": "p", "labels": labels}, "spec": spec});
    pods.create(
        &PostParams::default(),
        &serde_json::from_value(pod).unwrap(),
    )
    .await
    .unwrap();
    let running = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    pods.patch_status("p", &PatchParams::default(), &Patch::Merge(running))
        .await
        .unwrap();
    let budgets: Api<PodDisruptionBudget> = Api::namespaced(client, "ns");
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": labels}}});
    budgets
        .create(
            &PostParams::default(),
            &serde_json::from_value(budget).unwrap(),
        )
        .await
        .unwrap();
    let allow = async |n: i32| {
        let status = json!({"status": {"disruptionsAllowed": n, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1, "observedGeneration": 1}});
        budgets
            .patch_status("b", &PatchParams::default(), &Patch::Merge(status))
            .await
            .unwrap();
    };
    allow(0).await;
    let full = pods.evict("p", &Default::default()).await.unwrap_err();
    assert!(matches!(full, kube::Error::Api(e) if e.code == 429));
    allow(1).await;
    pods.evict("p", &Default::default()).await.unwrap();
    assert!(
        pods.get("p")
            .await
            .unwrap()
            .metadata
            .deletion_timestamp
            .is_some()
    );
    let left = budgets.get("b").await.unwrap().status.unwrap();
    assert_eq!(left.disruptions_allowed, Some(0));
}

#[tokio::test(start_paused = true)]
async fn api_service_status_reports_backend_availability() {
    use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
    let (_api, client) = api().await;
    let all: Api<APIService> = Api::all(client);
    let new = serde_json::from_value(json!({
        "metadata": {"name": "v1.a.example.com"},
        "spec": {
            "group": "a.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
            "insecureSkipTLSVerify": true, "service": {"name": "none", "namespace": "ns"},
        },
    }));
    let made = all.create(&PostParams::default(), &new.unwrap()).await;
    let from = made.unwrap().resource_version().unwrap();
    let changes = all.watch(&WatchParams::default(), &from).await.unwrap();
    let mut changes = std::pin::pin!(changes);
    let Some(WatchEvent::Modified(told)) = changes.try_next().await.unwrap() else {
        panic!("its status is written");
    };
    let status = told.status.and_then(|status| status.conditions);
    let condition = &status.unwrap()[0];
    assert_eq!(
        (&*condition.type_, condition.reason.as_deref()),
        ("Available", Some("ServiceNotFound"))
    );
}

#[tokio::test(start_paused = true)]
async fn service_shares_a_node_port_between_protocols_and_keeps_it() {
    let (_api, client) = api().await;
    let services: Api<Service> = Api::namespaced(client, "ns");
    let port = |name: &str, protocol: &str| json!({"name": name, "port": 53, "protocol": protocol});
    let new = json!({
        "metadata": {"name": "dns"},
        "spec": {"type": "NodePort", "ports": [port("a", "UDP"), port("b", "TCP")]},
    });
    let new: Service = serde_json::from_value(new).unwrap();
    let made = services.create(&PostParams::default(), &new).await.unwrap();
    let of = |service: &Service| {
        let spec = service.spec.clone().unwrap();
        let ports = spec.ports.unwrap().into_iter();
        (
            spec.cluster_ip,
            ports.map(|p| p.node_port).collect::<Vec<_>>(),
        )
    };
    let (address, ports) = of(&made);
    assert!(address.is_some() && ports[0].is_some_and(|p| p >= 30000));
    assert_eq!(ports[0], ports[1]);
    // An update that omits the allocated values keeps them.
    let again = services.replace("dns", &PostParams::default(), &new).await;
    assert_eq!(of(&again.unwrap()), (address, ports));
    // Fields that only the old type needed are removed with it.
    let other = json!({"spec": {"type": "ExternalName", "externalName": "a.example.com"}});
    let patch = Patch::Merge(&other);
    let changed = services.patch("dns", &PatchParams::default(), &patch).await;
    assert_eq!(of(&changed.unwrap()), (None, vec![None, None]));
}

#[tokio::test(start_paused = true)]
async fn invalid_stored_definition_is_deleted_and_does_not_block_others() {
    use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
    let (api, client) = api().await;
    let all: Api<CustomResourceDefinition> = Api::all(client);
    let definition = |group: &str| {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
        let names = json!({"kind": "Foo", "plural": "foos"});
        let spec =
            json!({"group": group, "scope": "Namespaced", "names": names, "versions": [version]});
        let new = json!({"metadata": {"name": format!("foos.{group}")}, "spec": spec});
        serde_json::from_value::<CustomResourceDefinition>(new).unwrap()
    };
    let odd = "foos.a.example.com";
    let params = PostParams::default();
    let first = all.create(&params, &definition("a.example.com")).await;
    let from = first.unwrap().resource_version().unwrap();
    let versions = json!({"status": {"storedVersions": ["v9"]}});
    let patch = Patch::Merge(&versions);
    all.patch_status(odd, &PatchParams::default(), &patch)
        .await
        .unwrap();
    all.delete(odd, &DeleteParams::default()).await.unwrap();
    all.create(&params, &definition("b.example.com"))
        .await
        .unwrap();
    let is_established = |definition: &CustomResourceDefinition| {
        let status = definition.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_ref());
        conditions.is_some_and(|all| all.iter().any(|c| c.type_ == "Established"))
    };
    let wanted = async {
        let changes = all.watch(&WatchParams::default(), &from).await.unwrap();
        let mut changes = std::pin::pin!(changes);
        let (mut gone, mut established) = (false, false);
        while !(gone && established) {
            match changes
                .try_next()
                .await
                .unwrap()
                .expect("the response continues")
            {
                WatchEvent::Deleted(one) => gone |= one.name_any() == odd,
                WatchEvent::Added(one) | WatchEvent::Modified(one) if one.name_any() != odd => {
                    established |= is_established(&one);
                }
                _ => {}
            }
        }
    };
    let limit = std::time::Duration::from_secs(60);
    assert!(api.server().env.timeout(limit, wanted).await.is_ok());
}
