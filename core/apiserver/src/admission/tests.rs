use super::*;
use crate::{
    ApiServer, Identity,
    kinds::Kind,
    request::{Info, Query, Request},
};
use http::{HeaderMap, Method};
use luthier_env::Env;
use luthier_store::{MemoryStore, StoreExt};
use serde_json::{Value, json};
use std::sync::Arc;

/// Starts a server with the namespace `a`, its default account and these objects, keyed by their
/// path below `/registry/`.
async fn server(objects: &[(&str, Value)]) -> ApiServer {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let base = [
        ("core/namespaces/a", json!({"metadata": {"name": "a"}})),
        (
            "core/serviceaccounts/a/default",
            json!({"metadata": {"name": "default", "namespace": "a"}}),
        ),
    ];
    for (key, object) in base.iter().chain(objects) {
        store
            .put(format!("/registry/{key}"), object.to_string())
            .await
            .unwrap();
    }
    ApiServer::builder(env, store).build().await.unwrap()
}

struct Case {
    request: Request,
    kind: Arc<Kind>,
    subresource: &'static str,
    old: Option<Tree>,
    operation: Operation,
}

impl Case {
    fn new(api: &ApiServer, who: Identity, group: &str, plural: &str) -> Self {
        let kinds = api.server().kinds();
        let kind = kinds.versions(group, plural).next().unwrap().clone();
        let root = if group.is_empty() {
            "/api/v1".into()
        } else {
            format!("/apis/{group}/{}", kind.version)
        };
        let place = if kind.namespaced { "/namespaces/a" } else { "" };
        let uri = format!("{root}{place}/{plural}").parse().unwrap();
        let info = Info::new(&Method::POST, &uri, &Query::default());
        Self {
            request: Request::new(who, info, Query::default(), HeaderMap::new()),
            kind,
            subresource: "",
            old: None,
            operation: Operation::Create,
        }
    }

    async fn run(&self, api: &ApiServer, object: Value) -> Result<Value> {
        let mut tree = Tree::from_serialize(&object).unwrap();
        let namespace = if self.kind.namespaced { "a" } else { "" };
        let write = Write {
            request: &self.request,
            operation: self.operation,
            kind: &self.kind,
            subresource: self.subresource,
            namespace,
            name: "",
            old: self.old.as_ref(),
        };
        mutate(api.server(), &write, &mut tree).await?;
        admit(api.server(), &write, Some(&tree)).await?;
        Ok(serde_json::from_slice(&tree.bytes()).unwrap())
    }
}

fn pod(spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}});
    for (key, value) in spec.as_object().unwrap() {
        pod["spec"][key] = value.clone();
    }
    pod
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_its_account_token_priority_and_tolerations() {
    let api = server(&[]).await;
    let case = Case::new(&api, Identity::admin(), "", "pods");
    let made = case.run(&api, pod(json!({}))).await.unwrap();
    let spec = &made["spec"];
    assert_eq!(spec["serviceAccountName"], "default");
    let volume = spec["volumes"][0]["name"].as_str().unwrap();
    assert!(volume.starts_with("kube-api-access-") && volume.len() == 21);
    let mount = &spec["containers"][0]["volumeMounts"][0];
    assert_eq!(
        (mount["name"].as_str(), mount["mountPath"].as_str()),
        (
            Some(volume),
            Some("/var/run/secrets/kubernetes.io/serviceaccount")
        )
    );
    assert_eq!(
        (&spec["priority"], &spec["preemptionPolicy"]),
        (&json!(0), &json!("PreemptLowerPriority"))
    );
    assert_eq!(spec["tolerations"].as_array().unwrap().len(), 2);

    let plain = case
        .run(&api, pod(json!({"automountServiceAccountToken": false})))
        .await
        .unwrap();
    assert_eq!(plain["spec"].get("volumes"), None);
    let none = case
        .run(&api, pod(json!({"serviceAccountName": "none"})))
        .await
        .unwrap_err();
    assert_eq!(
        none.message,
        r#"pods "p" is forbidden: error looking up service account a/none: serviceaccount "none" not found"#
    );
    let priority = case
        .run(&api, pod(json!({"priorityClassName": "none"})))
        .await
        .unwrap_err();
    assert_eq!(
        priority.message,
        r#"pods "p" is forbidden: no PriorityClass with name none was found"#
    );
}

#[tokio::test(start_paused = true)]
async fn default_toleration_seconds_are_configurable() {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    let builder = ApiServer::builder(env, store).with_default_toleration_seconds(20, 30);
    let api = builder.build().await.unwrap();
    let mut new = Tree::from_serialize(&pod(json!({}))).unwrap();
    let spec = new.object_at(new.root(), "spec");
    pod::tolerations(api.server().tolerations, &mut new, spec);
    let made: Value = serde_json::from_slice(&new.bytes()).unwrap();
    let tolerations = made["spec"]["tolerations"].as_array().unwrap();
    let seconds = tolerations
        .iter()
        .map(|t| (&t["key"], &t["tolerationSeconds"]));
    assert_eq!(
        seconds.collect::<Vec<_>>(),
        [
            (&json!("node.kubernetes.io/not-ready"), &json!(20)),
            (&json!("node.kubernetes.io/unreachable"), &json!(30))
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn create_in_missing_or_terminating_namespace_is_rejected() {
    let ending = json!({"metadata": {"name": "a"}, "status": {"phase": "Terminating"}});
    let api = server(&[("core/namespaces/a", ending)]).await;
    let case = Case::new(&api, Identity::admin(), "", "configmaps");
    let refused = case
        .run(&api, json!({"metadata": {"name": "x"}}))
        .await
        .unwrap_err();
    assert_eq!(refused.code, 403);
    assert_eq!(
        refused.details.unwrap().causes[0].reason,
        "NamespaceTerminating"
    );
    let server = api.server();
    server
        .store
        .delete("/registry/core/namespaces/a")
        .await
        .unwrap();
    server.fresh().await.unwrap();
    let missing = case
        .run(&api, json!({"metadata": {"name": "x"}}))
        .await
        .unwrap_err();
    assert_eq!(
        (missing.code, missing.message.as_str()),
        (404, r#"namespaces "a" not found"#)
    );
}

#[tokio::test(start_paused = true)]
async fn limit_range_sets_defaults_and_enforces_bounds() {
    let range = json!({"metadata": {"name": "lr", "namespace": "a"}, "spec": {"limits": [
        {"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}, "min": {"cpu": "50m"}},
        {"type": "Pod", "max": {"cpu": "1500m"}}
    ]}});
    let api = server(&[("core/limitranges/a/lr", range)]).await;
    let case = Case::new(&api, Identity::admin(), "", "pods");
    let filled = case.run(&api, pod(json!({}))).await.unwrap();
    assert_eq!(
        filled["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu request for container c; cpu limit for container c"
    );
    assert_eq!(
        filled["spec"]["containers"][0]["resources"],
        json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "500m"}})
    );
    let big = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "2"}}}]});
    assert_eq!(
        case.run(&api, pod(big)).await.unwrap_err().message,
        r#"pods "p" is forbidden: [maximum cpu usage per Container is 1, but limit is 2, maximum cpu usage per Pod is 1500m, but limit is 2]"#
    );
}

#[tokio::test(start_paused = true)]
async fn kubelet_changes_only_its_own_node_and_not_its_taints() {
    let api = server(&[]).await;
    let agent = || Identity::new("system:node:n").group("system:nodes");
    let mut case = Case::new(&api, agent(), "", "nodes");
    let node = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    let made = case
        .run(
            &api,
            node("n", json!({"kubernetes.io/hostname": "h", "free": "x"})),
        )
        .await
        .unwrap();
    assert_eq!(
        made["spec"]["taints"][0]["key"],
        "node.kubernetes.io/not-ready"
    );
    let other = case.run(&api, node("m", json!({}))).await.unwrap_err();
    assert_eq!(
        other.message,
        r#"nodes "m" is forbidden: node "n" is not allowed to modify node "m""#
    );
    let taken = case
        .run(
            &api,
            node("n", json!({"node-restriction.kubernetes.io/x": "y"})),
        )
        .await;
    assert_eq!(taken.unwrap_err().code, 403);

    case.operation = Operation::Update;
    case.old = Some(Tree::from_serialize(&made).unwrap());
    let mut free = made.clone();
    free["spec"]["taints"] = json!([]);
    assert_eq!(
        case.run(&api, free).await.unwrap_err().message,
        r#"nodes "n" is forbidden: node "n" is not allowed to modify taints"#
    );
    case.run(&api, made).await.unwrap();

    let pods = Case::new(&api, agent(), "", "pods");
    let mut bound = pod(json!({"nodeName": "n", "automountServiceAccountToken": false}));
    assert!(
        pods.run(&api, bound.clone())
            .await
            .unwrap_err()
            .message
            .contains("can only create mirror pods")
    );
    bound["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    assert!(
        pods.run(&api, bound)
            .await
            .unwrap_err()
            .message
            .contains("owner reference set to itself")
    );
}

#[tokio::test(start_paused = true)]
async fn claims_get_the_newest_default_class_and_are_protected() {
    let class = |name: &str, time: &str| {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
        json!({"metadata": {"name": name, "creationTimestamp": time, "annotations": annotations}})
    };
    let api = server(&[
        (
            "storage.k8s.io/storageclasses/old",
            class("old", "2026-01-01T00:00:00Z"),
        ),
        (
            "storage.k8s.io/storageclasses/new",
            class("new", "2026-01-02T00:00:00Z"),
        ),
    ])
    .await;
    let case = Case::new(&api, Identity::admin(), "", "persistentvolumeclaims");
    let claim = case
        .run(&api, json!({"metadata": {"name": "c"}, "spec": {}}))
        .await
        .unwrap();
    assert_eq!(claim["spec"]["storageClassName"], "new");
    assert_eq!(
        claim["metadata"]["finalizers"],
        json!(["kubernetes.io/pvc-protection"])
    );
}

#[tokio::test(start_paused = true)]
async fn a_quota_is_charged_until_it_is_used_up() {
    let quota = json!({
        "metadata": {"name": "q", "namespace": "a"},
        "spec": {"hard": {"pods": "2", "requests.cpu": "1"}},
        "status": {"hard": {"pods": "2", "requests.cpu": "1"}, "used": {"pods": "0", "requests.cpu": "0"}}
    });
    let api = server(&[("core/resourcequotas/a/q", quota)]).await;
    let case = Case::new(&api, Identity::admin(), "", "pods");
    let asks = |cpu: &str| {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        pod(json!({"containers": [container]}))
    };
    let silent = case.run(&api, pod(json!({}))).await.unwrap_err();
    let why = "pods \"p\" is forbidden: failed quota: q: must specify requests.cpu for: c";
    assert_eq!(silent.message, why);
    case.run(&api, asks("600m")).await.unwrap();
    let greedy = case.run(&api, asks("500m")).await.unwrap_err();
    let why = "pods \"p\" is forbidden: exceeded quota: q, requested: requests.cpu=500m, used: requests.cpu=600m, limited: requests.cpu=1";
    assert_eq!(greedy.message, why);
    case.run(&api, asks("400m")).await.unwrap();
    let last = case.run(&api, asks("0")).await.unwrap_err();
    assert!(
        last.message
            .ends_with("requested: pods=1, used: pods=2, limited: pods=2")
    );
}

#[tokio::test(start_paused = true)]
async fn pods_must_meet_the_security_standard_of_their_namespace() {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let strict = json!({"metadata": {"name": "a", "labels": labels}});
    let api = server(&[("core/namespaces/a", strict)]).await;
    let case = Case::new(&api, Identity::admin(), "", "pods");
    case.run(&api, pod(json!({}))).await.unwrap();
    let refused = case.run(&api, pod(json!({"hostPID": true}))).await;
    let why = "pods \"p\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    assert_eq!(refused.unwrap_err().message, why);
}
