//! Tests of what an embedding program configures: admission hooks, accounts, the server's lifetime.

#![allow(deprecated, reason = "programs of past releases add hooks directly")]

use super::test_fixture::{FOOS, MAPS, anything, bound_pod, define, get, json_of, send, write};
use k8s_openapi::api::{
    apps::v1::Deployment,
    autoscaling::v2::HorizontalPodAutoscaler,
    core::v1::{ConfigMap, Container, Namespace, Pod},
};
use kube::{Api, ResourceExt, api::ObjectMeta};
use luthier_apiserver::{
    AdmissionHook, AdmissionRequest, ApiServer, Builder, Denial, Identity, Operation,
};
use luthier_env::Env;
use luthier_store::MemoryStore;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};

const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

fn builder() -> Builder {
    let env = Env::simulated(1);
    ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
}

/// Returns the status code and the message of a request.
async fn attempt(api: &ApiServer, line: &str, media: &str, body: Value) -> (u16, String) {
    let response = send(api, line, &[("content-type", media)], body.to_string()).await;
    let message = json_of(&response)["message"].as_str().map(str::to_owned);
    (response.status().as_u16(), message.unwrap_or_default())
}

fn map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

#[derive(Deserialize, Serialize)]
struct Foo {
    metadata: ObjectMeta,
    size: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    routes: Vec<Route>,
}

#[derive(Deserialize, Serialize)]
struct Route {
    path: String,
}

impl k8s_openapi::Resource for Foo {
    const API_VERSION: &'static str = "example.com/v1";
    const GROUP: &'static str = "example.com";
    const KIND: &'static str = "Foo";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "foos";
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for Foo {
    type Ty = ObjectMeta;
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }
    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[tokio::test(start_paused = true)]
async fn validating_hook_denies_every_kind_of_write() {
    let api = builder().admit::<ConfigMap>(|request| {
        request.warn("checked");
        if request.object.data.iter().any(|d| d.contains_key("bad")) {
            Err("no bad keys".into())
        } else {
            Ok(())
        }
    });
    let api = api.build().await.unwrap();
    let good = map("a", json!({})).to_string();
    let created = send(&api, &format!("POST {MAPS}"), &[], good).await;
    assert!(
        created.headers()["warning"]
            .to_str()
            .unwrap()
            .contains("checked")
    );
    let bad = |name| map(name, json!({"bad": ""}));
    for (line, media, body) in [
        (format!("POST {MAPS}"), JSON, bad("b")),
        (format!("POST {MAPS}?dryRun=All"), JSON, bad("b")),
        (format!("PUT {MAPS}/a"), JSON, bad("a")),
        (format!("PATCH {MAPS}/a"), MERGE, bad("a")),
        (format!("PATCH {MAPS}/a?fieldManager=m"), APPLY, bad("a")),
        (format!("PATCH {MAPS}/b?fieldManager=m"), APPLY, bad("b")),
    ] {
        let (code, message) = attempt(&api, &line, media, body).await;
        assert_eq!(code, 403, "{line}: {message}");
        assert!(
            message.ends_with("denied the request: no bad keys"),
            "{message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn added_container_is_defaulted_gets_the_token_and_is_validated() {
    let sidecar = |pod: &mut Pod| {
        let name = pod.labels()["sidecar"].clone();
        pod.spec.as_mut().unwrap().containers.push(Container {
            name,
            image: Some("proxy".into()),
            ..Default::default()
        });
    };
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = seen.clone();
    let api = builder().mutate::<Pod>(sidecar).admit::<Pod>(move |r| {
        let containers = r.object.spec.as_ref().unwrap().containers.len();
        record.lock().unwrap().push((r.name.clone(), containers));
        Ok(())
    });
    let api = api.build().await.unwrap();
    let account = json!({"metadata": {"name": "default"}});
    write(
        &api,
        "POST /api/v1/namespaces/default/serviceaccounts",
        account,
    )
    .await;
    let with = |sidecar: &str| {
        let mut pod = pod("");
        pod["metadata"] = json!({"generateName": "a-", "labels": {"sidecar": sidecar}});
        pod
    };
    let made = write(&api, &format!("POST {PODS}"), with("proxy")).await;
    let added = &made["spec"]["containers"][1];
    assert_eq!(added["imagePullPolicy"], "Always");
    assert_eq!(
        added["volumeMounts"][0]["name"],
        made["spec"]["volumes"][0]["name"]
    );
    assert_eq!(made["spec"]["volumes"].as_array().unwrap().len(), 1);
    assert_eq!(made["spec"]["tolerations"].as_array().unwrap().len(), 2);
    let duplicate = attempt(&api, &format!("POST {PODS}"), JSON, with("c")).await;
    assert_eq!(duplicate.0, 422);
    let name = made["metadata"]["name"].as_str().unwrap().to_owned();
    assert_eq!(*seen.lock().unwrap(), [(name, 2)]);
}

#[tokio::test(start_paused = true)]
async fn typed_mutation_of_a_custom_kind_keeps_unknown_fields_and_fails_closed() {
    let api = builder().mutate::<Foo>(|foo| match foo.size {
        0 => panic!("planted"),
        1 => foo.metadata.namespace = Some("other".into()),
        _ => foo.size = foo.size.min(10),
    });
    let api = api.build().await.unwrap();
    define(&api, anything()).await;
    let foo = |size: Value| {
        json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": "a"},
            "size": size, "extra": {"kept": true}})
    };
    let apply = format!("PATCH {FOOS}/a?fieldManager=m");
    for (size, cause) in [
        (json!(0), "it panicked"),
        (json!(1), "it changed metadata.namespace"),
        (json!("large"), "cannot decode the object as"),
    ] {
        let (code, message) = attempt(&api, &apply, APPLY, foo(size)).await;
        assert!(code == 500 && message.contains(cause), "{code} {message}");
    }
    assert_eq!(attempt(&api, &apply, APPLY, foo(json!(99))).await.0, 201);
    let stored = get(&api, &format!("{FOOS}/a")).await;
    assert_eq!(
        (&stored["size"], &stored["extra"]["kept"]),
        (&json!(10), &json!(true))
    );
    assert!(stored["metadata"]["uid"].is_string());
}

#[tokio::test(start_paused = true)]
async fn typed_mutation_is_denied_if_an_unknown_field_could_pass_to_another_item() {
    let api = builder().mutate::<Foo>(|foo| foo.routes[0].path = "/admin".into());
    let api = api.build().await.unwrap();
    define(&api, anything()).await;
    let foo = |route: Value| {
        json!({"apiVersion": "example.com/v1", "kind": "Foo", "metadata": {"name": "a"},
            "size": 1, "routes": [route]})
    };
    let apply = format!("PATCH {FOOS}/a?fieldManager=m");

    let public = foo(json!({"path": "/shop", "public": true}));
    let (code, message) = attempt(&api, &apply, APPLY, public).await;
    assert_eq!(code, 403, "{message}");
    for part in ["$.routes[*]", "public", "flatten", "mutating_json"] {
        assert!(message.contains(part), "{message}");
    }

    let plain = foo(json!({"path": "/shop"}));
    assert_eq!(attempt(&api, &apply, APPLY, plain).await.0, 201);
    let stored = get(&api, &format!("{FOOS}/a")).await;
    assert_eq!(stored["routes"], json!([{"path": "/admin"}]));
}

#[tokio::test(start_paused = true)]
async fn hook_sees_scale_by_default_and_status_only_if_selected() {
    let small = |r: &AdmissionRequest<Deployment>| match r.object.spec.as_ref().unwrap().replicas {
        Some(4..) => Err(Denial::new("too many").with_code(422)),
        _ if r.subresource == "status" => Err("not selected".into()),
        _ => Ok(()),
    };
    let stamp = AdmissionHook::mutating::<Deployment>(|r| {
        r.object.status.as_mut().unwrap().collision_count = Some(7);
        r.object.spec.as_mut().unwrap().paused = Some(true);
        Ok(())
    });
    let api = builder()
        .admit(small)
        .with_admission(stamp.with_subresources(["status"]));
    let api = api.build().await.unwrap();
    let all = "/apis/apps/v1/namespaces/default/deployments";
    let labels = json!({"a": "b"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod("")["spec"]});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let new = json!({"metadata": {"name": "d"}, "spec": spec});
    write(&api, &format!("POST {all}"), new).await;
    let nine = json!({"spec": {"replicas": 9}});
    let scaled = attempt(&api, &format!("PATCH {all}/d/scale"), MERGE, nine).await;
    assert!(
        scaled.0 == 422 && scaled.1.ends_with("too many"),
        "{scaled:?}"
    );
    let status = json!({"status": {"replicas": 1}});
    let written = write(&api, &format!("PATCH {all}/d/status"), status).await;
    assert_eq!(written["status"]["collisionCount"], 7);
    assert!(written["spec"]["paused"].is_null());
}

#[tokio::test(start_paused = true)]
async fn typed_hook_gets_its_own_version_of_the_object() {
    let api = builder().mutate::<HorizontalPodAutoscaler>(|scaler| {
        let spec = json!(scaler.spec);
        let metric = spec["metrics"][0]["resource"]["name"].as_str().unwrap();
        scaler.labels_mut().insert("metric".into(), metric.into());
    });
    let api = api.build().await.unwrap();
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3,
        "targetCPUUtilizationPercentage": 70});
    let line = "POST /apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let made = write(&api, line, json!({"metadata": {"name": "h"}, "spec": spec})).await;
    assert_eq!(made["metadata"]["labels"]["metric"], "cpu");
    assert_eq!(made["spec"]["targetCPUUtilizationPercentage"], 70);
}

#[tokio::test(start_paused = true)]
async fn hooks_can_select_deletions_evictions_and_exec() {
    let keep =
        AdmissionHook::validating::<Pod>(|r| Err(format!("keep {}", r.object.name_any()).into()));
    let parts = AdmissionHook::validating_json("pods", |r| {
        Err(format!("{} {}", r.object["kind"], r.object["command"]).into())
    });
    let api = builder()
        .with_admission(keep.with_operations([Operation::Delete]))
        .with_admission(parts.with_subresources(["eviction", "exec"]));
    let api = api.build().await.unwrap();
    bound_pod(&api, "p").await;
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    for (line, body, end) in [
        (format!("DELETE {PODS}/p"), json!({}), "keep p"),
        (format!("DELETE {PODS}"), json!({}), "keep p"),
        (
            format!("POST {PODS}/p/eviction"),
            eviction,
            r#""Eviction" null"#,
        ),
        (
            format!("POST {PODS}/p/exec?command=a&command=b"),
            json!({}),
            r#"["a","b"]"#,
        ),
    ] {
        let (code, message) = attempt(&api, &line, JSON, body).await;
        assert!(
            code == 403 && message.ends_with(end),
            "{line}: {code} {message}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn async_hook_reads_the_api_is_limited_in_time_and_precedes_quota() {
    let hook = AdmissionHook::validating_async(|r: AdmissionRequest<ConfigMap>| async move {
        if r.name == "slow" {
            std::future::pending::<()>().await;
        }
        Api::<Namespace>::all(r.client(Identity::admin()))
            .get(&r.name)
            .await?;
        Ok(())
    });
    let api = builder().with_admission(hook).build().await.unwrap();
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let one = json!({"configmaps": "1"});
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": one}});
    write(&api, &format!("POST {quotas}"), quota).await;
    let status = json!({"status": {"hard": one, "used": {"configmaps": "0"}}});
    write(&api, &format!("PATCH {quotas}/q/status"), status).await;
    for (name, code, cause) in [
        ("slow", 500, "it took more than 10s"),
        ("absent", 500, "not found"),
        ("default", 201, ""),
        ("kube-system", 403, "exceeded quota"),
    ] {
        let got = attempt(&api, &format!("POST {MAPS}"), JSON, map(name, json!({}))).await;
        assert!(got.0 == code && got.1.contains(cause), "{name}: {got:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn hook_that_denies_everything_does_not_stop_the_start() {
    let hook = AdmissionHook::validating_json("*", |_| Err("frozen".into()));
    let api = builder().with_admission(hook).build().await.unwrap();
    let refused = attempt(&api, &format!("POST {MAPS}"), JSON, map("a", json!({}))).await;
    assert_eq!(refused.0, 403);
}

#[tokio::test(start_paused = true)]
async fn hook_that_could_never_run_is_refused_at_the_start() {
    let json = |resource| AdmissionHook::validating_json(resource, |_| Ok(()));
    let typed = || AdmissionHook::mutating::<Pod>(|_| Ok(()));
    for (hook, cause) in [
        (json("deployments"), "no such resource"),
        (
            json("tokenreviews.authentication.k8s.io"),
            "no such resource",
        ),
        (
            json("foos.example.com").with_subresources(["stats"]),
            "is not one of",
        ),
        (typed().with_subresources(["eviction"]), "has another kind"),
        (
            typed().with_operations([Operation::Delete]),
            "no object to mutate",
        ),
    ] {
        let error = builder().with_admission(hook).build().await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn pod_without_its_optional_account_is_accepted_and_gets_no_token() {
    let api = builder().with_optional_service_accounts(true);
    let made = write(
        &api.build().await.unwrap(),
        &format!("POST {PODS}"),
        pod("a"),
    )
    .await;
    assert_eq!(made["spec"]["serviceAccountName"], "default");
    assert!(made["spec"]["volumes"].is_null());
}

/// The runtime has no I/O driver, so a socket would panic.
#[test]
fn server_without_a_pod_proxy_opens_no_socket() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let api = builder().without_pod_proxy().build().await.unwrap();
        bound_pod(&api, "p").await;
        let status = json!({"status": {"podIP": "192.0.2.1"}});
        write(&api, &format!("PATCH {PODS}/p/status"), status).await;
        let got = attempt(&api, &format!("GET {PODS}/p/proxy/x"), JSON, json!({})).await;
        assert!(got.0 == 503 && got.1.contains("simulated"), "{got:?}");
    });
}

#[tokio::test(start_paused = true)]
async fn client_keeps_a_dropped_server_running_and_not_a_stopped_one() {
    let api = builder().build().await.unwrap();
    let server = Arc::downgrade(api.server());
    let env = api.server().env.clone();
    let maps = Api::<ConfigMap>::default_namespaced(api.client(Identity::admin()));
    drop(api);
    let new = serde_json::from_value(map("a", json!({}))).unwrap();
    maps.create(&Default::default(), &new).await.unwrap();
    assert_eq!(maps.list(&Default::default()).await.unwrap().items.len(), 1);
    drop(maps);
    env.sleep(std::time::Duration::from_secs(1)).await;
    assert!(server.upgrade().is_none());

    let api = builder().build().await.unwrap();
    let maps = Api::<ConfigMap>::default_namespaced(api.client(Identity::admin()));
    api.stop();
    let error = maps.get("a").await.unwrap_err();
    assert!(matches!(error, kube::Error::Api(status) if status.code == 503));
}

#[tokio::test(start_paused = true)]
async fn apply_without_a_name_updates_an_object_and_creates_none() {
    let api = builder().build().await.unwrap();
    let nameless = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"b": "2"}});
    let line = format!("PATCH {MAPS}/a?fieldManager=m");
    assert_eq!(attempt(&api, &line, APPLY, nameless.clone()).await.0, 400);
    write(&api, &format!("POST {MAPS}"), map("a", json!({}))).await;
    assert_eq!(attempt(&api, &line, APPLY, nameless).await.0, 200);
    assert_eq!(get(&api, &format!("{MAPS}/a")).await["data"]["b"], "2");
}

#[tokio::test(start_paused = true)]
async fn component_is_healthy_while_its_lease_is_held() {
    let api = crate::auth_tests::with_object_clock_ahead(-7).await;
    let env = &api.server().env;
    let now: jiff::Timestamp = api.server().time().parse().unwrap();
    let spec = json!({"holderIdentity": "a", "leaseDurationSeconds": 15,
        "renewTime": format!("{now:.6}")});
    let lease = json!({"metadata": {"name": "kube-scheduler"}, "spec": spec});
    write(
        &api,
        "POST /apis/coordination.k8s.io/v1/namespaces/kube-system/leases",
        lease,
    )
    .await;
    let list = get(&api, "/api/v1/componentstatuses").await;
    let of = |c: &Value| json!([c["metadata"]["name"], c["conditions"][0]["status"]]);
    let all: Value = list["items"].as_array().unwrap().iter().map(of).collect();
    let expected = json!([
        ["controller-manager", "Unknown"],
        ["etcd-0", "True"],
        ["scheduler", "True"]
    ]);
    assert_eq!(all, expected);
    env.sleep(std::time::Duration::from_secs(16)).await;
    let scheduler = get(&api, "/api/v1/componentstatuses/scheduler").await;
    assert_eq!(of(&scheduler), json!(["scheduler", "False"]));
}

/// The clock is paused, because a slow poll would move the small write to a thread too.
#[tokio::test(start_paused = true)]
async fn hook_sees_a_small_write_on_the_runtime_and_a_large_one_on_another_thread() {
    let runtime = std::thread::current().id();
    let env = Env::real();
    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env, store).admit::<ConfigMap>(move |request| {
        assert_eq!(
            std::thread::current().id() == runtime,
            request.name == "small"
        );
        Ok(())
    });
    let api = api.build().await.unwrap();

    for (name, bytes) in [("small", 10), ("large", 100_000)] {
        let map = json!({"metadata": {"name": name}, "data": {"a": "a".repeat(bytes)}});
        write(&api, &format!("POST {MAPS}"), map).await;
    }
}
