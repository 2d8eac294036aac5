//! The lifecycle of volumes, claims, tokens and ServiceCIDRs, and their protection while in use.

use crate::faults::{FaultyCluster, PODS, SECRETS, named, pod};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use kube::api::PropagationPolicy::Foreground;
use luthier_controllers::Options;
use serde_json::{Value, json};

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";

fn volume(name: &str, policy: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": {
        "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"],
        "persistentVolumeReclaimPolicy": policy, "hostPath": { "path": "/srv" },
    } })
}

fn claim(name: &str) -> Value {
    let resources = json!({ "requests": { "storage": "1Gi" } });
    json!({ "metadata": { "name": name }, "spec": { "accessModes": ["ReadWriteOnce"], "resources": resources } })
}

fn token_secret(name: &str, account: &str) -> Value {
    let annotations = json!({ "kubernetes.io/service-account.name": account });
    json!({ "metadata": { "name": name, "annotations": annotations }, "type": "kubernetes.io/service-account-token" })
}

async fn phase(cluster: &FaultyCluster, collection: &str, name: &str) -> Value {
    cluster.get(collection, name).await["status"]["phase"].take()
}

#[tokio::test(start_paused = true)]
async fn released_volume_fails_if_nothing_can_carry_out_its_policy() {
    let cluster = FaultyCluster::start(0).await;
    for (name, policy, provisioner, expected) in [
        ("retain", "Retain", None, "Released"),
        ("static", "Delete", None, "Failed"),
        ("recycle", "Recycle", None, "Failed"),
        ("dynamic", "Delete", Some("example.com/disks"), "Released"),
    ] {
        let mut volume = volume(name, policy);
        if let Some(by) = provisioner {
            volume["metadata"]["annotations"] = json!({ "pv.kubernetes.io/provisioned-by": by });
        }
        cluster.create(VOLUMES, volume).await;
        cluster.create(CLAIMS, claim(name)).await;
        cluster.sleep(1).await;
        assert_eq!(phase(&cluster, VOLUMES, name).await, "Bound");
        cluster.delete(CLAIMS, name).await;
        cluster.sleep(1).await;
        assert_eq!(phase(&cluster, VOLUMES, name).await, expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn inherited_volume_reports_its_held_deletion_and_is_released_without_its_label() {
    const LABEL: &str = "luthier.dev/inherited";
    let cluster = FaultyCluster::start(0).await;
    let mut disk = volume("disk", "Delete");
    disk["metadata"]["labels"] = json!({ LABEL: "usable" });
    disk["metadata"]["annotations"] = json!({ "pv.kubernetes.io/provisioned-by": "example.com" });
    cluster.create(VOLUMES, disk).await;
    cluster.create(CLAIMS, claim("data")).await;
    cluster.sleep(1).await;

    cluster.delete(CLAIMS, "data").await;
    cluster.sleep(600).await;
    assert_eq!(phase(&cluster, VOLUMES, "disk").await, "Bound");
    let events = json!(cluster.items("/api/v1/events").await).to_string();
    let remedy = format!("kubectl label persistentvolumes disk {LABEL}-");
    assert!(events.contains(&remedy), "{events}");

    let unlabelled = json!({ "metadata": { "labels": null } });
    cluster.patch(VOLUMES, "disk", unlabelled).await;
    cluster.sleep(1).await;
    assert_eq!(phase(&cluster, VOLUMES, "disk").await, "Released");
}

#[tokio::test(start_paused = true)]
async fn second_volume_for_a_bound_claim_is_freed() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(VOLUMES, volume("first", "Retain")).await;
    let uid = cluster.create(CLAIMS, claim("data")).await["metadata"]["uid"].take();
    cluster.sleep(1).await;
    let mut second = volume("second", "Retain");
    second["spec"]["claimRef"] = json!({ "namespace": "default", "name": "data", "uid": uid });
    cluster.create(VOLUMES, second).await;
    cluster.sleep(1).await;
    assert_eq!(phase(&cluster, VOLUMES, "second").await, "Available");
    assert_eq!(phase(&cluster, VOLUMES, "first").await, "Bound");
}

#[tokio::test(start_paused = true)]
async fn claim_that_names_a_volume_of_another_class_stays_pending() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(VOLUMES, volume("plain", "Retain")).await;
    let mut claim = claim("data");
    claim["spec"]["volumeName"] = "plain".into();
    claim["spec"]["storageClassName"] = "fast".into();
    cluster.create(CLAIMS, claim).await;
    cluster.sleep(5).await;
    assert_eq!(phase(&cluster, CLAIMS, "data").await, "Pending");
}

#[tokio::test(start_paused = true)]
async fn claim_deleted_behind_a_stale_watch_takes_no_volume() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(CLAIMS, claim("data")).await;
    cluster.sleep(1).await;
    cluster.faults(|f| f.stale = Some("/persistentvolumeclaims"));
    cluster
        .patch(
            CLAIMS,
            "data",
            json!({ "metadata": { "finalizers": null } }),
        )
        .await;
    cluster.delete(CLAIMS, "data").await;
    cluster.create(VOLUMES, volume("free", "Delete")).await;
    cluster.sleep(20).await;
    assert_eq!(phase(&cluster, VOLUMES, "free").await, "Available");
}

#[tokio::test(start_paused = true)]
async fn deleted_claim_stays_for_a_pod_that_a_stale_watch_hides() {
    let cluster = FaultyCluster::start(1).await;
    cluster.create(CLAIMS, claim("data")).await;
    cluster.faults(|f| f.stale = Some("/pods"));
    let volumes = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data" } }]);
    cluster
        .create(PODS, pod("user", "n0", json!({ "volumes": volumes })))
        .await;
    cluster.delete(CLAIMS, "data").await;
    cluster.sleep(20).await;
    assert!(cluster.has(CLAIMS, "data").await);
    cluster.delete(PODS, "user").await;
    cluster.sleep(10).await;
    assert!(!cluster.has(CLAIMS, "data").await);
}

#[tokio::test(start_paused = true)]
async fn ephemeral_claim_is_created_for_its_pod_and_deleted_with_it() {
    let cluster = FaultyCluster::start(1).await;
    let ephemeral = json!({ "volumeClaimTemplate": { "spec": claim("")["spec"] } });
    let volumes = json!({ "volumes": [{ "name": "scratch", "ephemeral": ephemeral }] });
    cluster.create(CLAIMS, claim("web-scratch")).await;
    let pod = cluster.create(PODS, pod("web", "n0", volumes)).await;
    cluster.sleep(5).await;
    let owner = async || {
        cluster.get(CLAIMS, "web-scratch").await["metadata"]["ownerReferences"][0]["uid"].clone()
    };
    assert_eq!(owner().await, Value::Null, "a foreign claim is not adopted");
    cluster.delete(CLAIMS, "web-scratch").await;
    cluster.sleep(5).await;
    assert_eq!(owner().await, pod["metadata"]["uid"]);
    cluster.delete_with(PODS, "web", Foreground).await;
    cluster.sleep(10).await;
    assert!(!cluster.has(CLAIMS, "web-scratch").await && !cluster.has(PODS, "web").await);
}

#[tokio::test(start_paused = true)]
async fn token_secret_authenticates_its_account_and_is_deleted_with_it() {
    let cluster = FaultyCluster::idle(0).await;
    cluster.run(Options::default().with_root_ca("PEM"));
    cluster.create(ACCOUNTS, named("robot")).await;
    cluster
        .create(SECRETS, token_secret("robot", "robot"))
        .await;
    cluster
        .create(SECRETS, token_secret("stray", "nobody"))
        .await;
    cluster.sleep(1).await;
    assert!(!cluster.has(SECRETS, "stray").await);
    let secret = cluster.get(SECRETS, "robot").await;
    let field = |name: &str| {
        String::from_utf8(
            BASE64
                .decode(secret["data"][name].as_str().unwrap())
                .unwrap(),
        )
        .unwrap()
    };
    assert_eq!([field("ca.crt"), field("namespace")], ["PEM", "default"]);
    let review = json!({ "spec": { "token": field("token") } });
    let review = cluster
        .create("/apis/authentication.k8s.io/v1/tokenreviews", review)
        .await;
    assert_eq!(
        review["status"]["user"]["username"],
        "system:serviceaccount:default:robot"
    );
    cluster.delete(ACCOUNTS, "robot").await;
    cluster.sleep(1).await;
    assert!(!cluster.has(SECRETS, "robot").await);
}

#[tokio::test(start_paused = true)]
async fn generated_token_unused_for_a_year_is_invalidated_and_after_another_deleted() {
    const YEAR: i64 = 367 * 24 * 3600 * 1_000_000_000;
    let cluster = FaultyCluster::idle(0).await;
    let today = luthier_kube::time(cluster.inner.env.wall()).0.to_string()[..10].to_owned();
    let mut tracking = named("kube-apiserver-legacy-service-account-token-tracking");
    tracking["data"] = json!({ "since": today });
    cluster
        .create("/api/v1/namespaces/kube-system/configmaps", tracking)
        .await;
    let mut account = named("robot");
    account["secrets"] = json!([{ "name": "generated" }]);
    cluster.create(ACCOUNTS, account).await;
    for name in ["generated", "manual"] {
        cluster.create(SECRETS, token_secret(name, "robot")).await;
    }
    let mut left = vec![];
    for years in [1, 2] {
        let clock = luthier_env::SkewedClock::new(cluster.inner.env.clock().clone(), years * YEAR);
        let env = cluster
            .inner
            .env
            .node("later", Some(std::sync::Arc::new(clock)));
        let stop = cluster.run_in(
            env,
            Options::default().with_controllers(["legacy-service-account-token-cleaner"]),
        );
        cluster.sleep(1).await;
        stop.cancel();
        let secrets = cluster.items(SECRETS).await;
        left.push(Vec::from_iter(
            secrets.iter().map(|s| s["metadata"]["labels"].is_object()),
        ));
    }
    assert_eq!(left, [vec![true, false], vec![false]]);
}

#[tokio::test(start_paused = true)]
async fn cluster_info_is_signed_by_a_bootstrap_token_until_it_expires() {
    const PUBLIC_MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
    let cluster = FaultyCluster::start(0).await;
    let info =
        json!({ "metadata": { "name": "cluster-info" }, "data": { "kubeconfig": "config" } });
    cluster.create(PUBLIC_MAPS, info).await;
    let expiration =
        luthier_kube::time(cluster.inner.env.wall()).0 + std::time::Duration::from_secs(20);
    let token = json!({
        "metadata": { "name": "bootstrap-token-abcdef" }, "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": "abcdef", "token-secret": "0123456789abcdef",
            "usage-bootstrap-signing": "true", "expiration": expiration.to_string(),
        },
    });
    cluster
        .create("/api/v1/namespaces/kube-system/secrets", token)
        .await;
    for (wait, signed) in [(1, true), (20, false)] {
        cluster.sleep(wait).await;
        let info = cluster.get(PUBLIC_MAPS, "cluster-info").await;
        assert_eq!(info["data"]["jws-kubeconfig-abcdef"].is_string(), signed);
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_service_cidr_stays_while_an_address_depends_on_it() {
    const CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
    const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
    let cluster = FaultyCluster::start(0).await;
    cluster
        .create(
            CIDRS,
            json!({ "metadata": { "name": "more" }, "spec": { "cidrs": ["10.200.0.0/24"] } }),
        )
        .await;
    let labels = json!({ "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io" });
    let parent = json!({ "resource": "services", "namespace": "default", "name": "web" });
    let address = json!({ "metadata": { "name": "10.200.0.5", "labels": labels }, "spec": { "parentRef": parent } });
    cluster.create(ADDRESSES, address).await;
    cluster.sleep(1).await;
    let ready = &cluster.get(CIDRS, "more").await["status"]["conditions"][0];
    assert_eq!([&ready["type"], &ready["status"]], ["Ready", "True"]);
    cluster.delete(CIDRS, "more").await;
    cluster.sleep(30).await;
    assert_eq!(
        cluster.get(CIDRS, "more").await["status"]["conditions"][0]["reason"],
        "Terminating"
    );
    cluster.delete(ADDRESSES, "10.200.0.5").await;
    cluster.sleep(15).await;
    assert!(!cluster.has(CIDRS, "more").await);
}

#[tokio::test(start_paused = true)]
async fn quota_counts_devices_and_the_claims_in_its_scope() {
    const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
    const DEVICES: &str = "gpu.deviceclass.resource.k8s.io/devices";
    let cluster = FaultyCluster::start(0).await;
    let request = json!({ "name": "gpu", "exactly": { "deviceClassName": "gpu", "count": 3 } });
    let devices =
        json!({ "metadata": { "name": "gpu" }, "spec": { "devices": { "requests": [request] } } });
    cluster
        .create(
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims",
            devices,
        )
        .await;
    let mut gold = claim("gold");
    gold["spec"]["volumeAttributesClassName"] = "gold".into();
    cluster.create(CLAIMS, gold).await;
    cluster.create(CLAIMS, claim("plain")).await;
    let term =
        json!({ "scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"] });
    let scoped = json!({ "hard": { "requests.storage": "9Gi" }, "scopeSelector": { "matchExpressions": [term] } });
    for (name, spec, used) in [
        (
            "devices",
            json!({ "hard": { DEVICES: "9" } }),
            json!({ DEVICES: "3" }),
        ),
        ("gold", scoped, json!({ "requests.storage": "1Gi" })),
    ] {
        cluster
            .create(
                QUOTAS,
                json!({ "metadata": { "name": name }, "spec": spec }),
            )
            .await;
        cluster.sleep(5).await;
        assert_eq!(cluster.get(QUOTAS, name).await["status"]["used"], used);
    }
}

#[tokio::test(start_paused = true)]
async fn converged_cluster_gets_no_writes() {
    let cluster = FaultyCluster::start(2).await;
    cluster.inner.add_node("lost").await.cancel();
    cluster
        .create(SECRETS, token_secret("token", "default"))
        .await;
    cluster.create(VOLUMES, volume("fails", "Delete")).await;
    for name in ["first", "pending"] {
        cluster.create(CLAIMS, claim(name)).await;
        cluster.sleep(1).await;
    }
    cluster.delete(CLAIMS, "first").await;
    cluster.sleep(70).await;
    let node = cluster.get("/api/v1/nodes", "n0").await;
    assert_eq!(
        node["metadata"]["annotations"]["node.alpha.kubernetes.io/ttl"],
        "0"
    );
    cluster.faults(|f| f.writes.clear());
    cluster.sleep(130).await;
    assert_eq!(cluster.faults(|f| f.writes.clone()), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn deleted_pod_group_stays_until_its_pod_has_ended() {
    const GROUPS: &str = "/apis/scheduling.k8s.io/v1alpha2/namespaces/default/podgroups";
    let cluster = FaultyCluster::start(1).await;
    let spec = json!({ "schedulingPolicy": { "gang": { "minCount": 1 } } });
    cluster
        .create(
            GROUPS,
            json!({ "metadata": { "name": "gang" }, "spec": spec }),
        )
        .await;
    let member = json!({ "schedulingGroup": { "podGroupName": "gang" } });
    cluster.create(PODS, pod("member", "n0", member)).await;
    cluster.sleep(1).await;
    cluster.delete(GROUPS, "gang").await;
    cluster.sleep(10).await;
    assert!(cluster.has(GROUPS, "gang").await);
    cluster
        .patch(
            PODS,
            "member",
            json!({ "metadata": { "labels": { "ends": "Succeeded" } } }),
        )
        .await;
    cluster.sleep(1).await;
    assert!(!cluster.has(GROUPS, "gang").await);
}

#[tokio::test(start_paused = true)]
async fn claim_older_than_the_default_class_gets_it_unless_it_chose_none() {
    let cluster = FaultyCluster::start(0).await;
    cluster.create(CLAIMS, claim("unset")).await;
    let mut none = claim("none");
    none["spec"]["storageClassName"] = "".into();
    cluster.create(CLAIMS, none).await;
    cluster.sleep(1).await;
    let default = json!({ "storageclass.kubernetes.io/is-default-class": "true" });
    let class = json!({ "metadata": { "name": "fast", "annotations": default }, "provisioner": "example.com/fast" });
    cluster
        .create("/apis/storage.k8s.io/v1/storageclasses", class)
        .await;
    cluster.sleep(1).await;
    for (name, class) in [("unset", "fast"), ("none", "")] {
        let claim = cluster.get(CLAIMS, name).await;
        assert_eq!(claim["spec"]["storageClassName"], class);
    }
}

#[tokio::test(start_paused = true)]
async fn foreground_deletion_of_a_pod_that_owns_its_claim_completes() {
    let cluster = FaultyCluster::start(1).await;
    let volume = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data" } });
    let pod = pod("db", "n0", json!({ "volumes": [volume] }));
    let pod = cluster.create(PODS, pod).await;
    let mut owned = claim("data");
    owned["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": "Pod", "name": "db", "uid": pod["metadata"]["uid"],
        "controller": true, "blockOwnerDeletion": true,
    }]);
    cluster.create(CLAIMS, owned).await;
    cluster.sleep(5).await;
    cluster.delete_with(PODS, "db", Foreground).await;
    cluster.sleep(10).await;
    assert!(!cluster.has(CLAIMS, "data").await && !cluster.has(PODS, "db").await);
}
