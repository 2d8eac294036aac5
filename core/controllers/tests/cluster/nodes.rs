//! Nodes that join and fail.

use crate::{
    harness::{TestCluster, from},
    workloads::{deployment, rolled_out},
};
use k8s_openapi::api::{
    apps::v1::Deployment,
    certificates::v1::CertificateSigningRequest,
    core::v1::{Node, Pod},
};
use kube::{
    Api,
    api::{Patch, PatchParams, PostParams},
};
use luthier_controllers::{Options, names};
use luthier_env::Env;
use luthier_pki::{CertificateAuthority, CertificateTemplate, Credentials};
use serde_json::json;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

#[tokio::test(start_paused = true)]
async fn pods_of_a_failed_node_are_replaced_when_their_toleration_expires() {
    let w = TestCluster::start(1).await;
    let dies = w.add_node("dies").await;
    let mut d = deployment("web", 4);
    let tolerates = |key: &str| json!({ "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 });
    d["spec"]["template"]["spec"]["tolerations"] = json!([
        tolerates("node.kubernetes.io/not-ready"),
        tolerates("node.kubernetes.io/unreachable")
    ]);
    w.create::<Deployment>(d).await;
    w.until::<Deployment>("rolled out", |d| rolled_out(&d[0]))
        .await;
    let on = |pods: &[Pod], node: &str| {
        pods.iter()
            .filter(|p| p.spec.as_ref().unwrap().node_name.as_deref() == Some(node))
            .count()
    };
    assert_eq!(on(&w.list::<Pod>().await, "dies"), 2);
    dies.cancel();
    let since = w.env.now();
    w.until::<Deployment>("short of pods", |d| {
        d[0].status.as_ref().unwrap().available_replicas == Some(2)
    })
    .await;
    let noticed = (w.env.now() - since).as_secs();
    assert!((30..=55).contains(&noticed), "noticed after {noticed} s");
    w.until::<Pod>("moved", |p| on(p, "n0") == 4).await;
    let moved = (w.env.now() - since).as_secs();
    assert!((330..=360).contains(&moved), "moved after {moved} s");
}

#[tokio::test(start_paused = true)]
async fn node_that_fails_within_100_ms_of_a_zone_pass_is_tainted_when_the_interval_ends() {
    let w = TestCluster::start(3).await;
    let nodes = Api::<Node>::all(w.client.clone());
    let params = PatchParams::default();
    // In a zone of its own, n1 does not wait for the rate limit that the taint of n0 starts.
    let labels = json!({ "topology.kubernetes.io/zone": "b" });
    let zone = Patch::Merge(json!({ "metadata": { "labels": labels } }));
    nodes.patch("n1", &params, &zone).await.unwrap();
    w.env.sleep(Duration::from_secs(2)).await;
    let conditions = json!([{ "type": "Ready", "status": "False" }]);
    let unready = Patch::Merge(json!({ "status": { "conditions": conditions } }));
    let start = w.env.now();
    let is_tainted_at = async |name: &str, millis: u64| {
        w.env
            .sleep_until(start + Duration::from_millis(millis))
            .await;
        let spec = nodes.get(name).await.unwrap().spec.unwrap_or_default();
        let taints = spec.taints.unwrap_or_default();
        taints.iter().any(|taint| taint.effect == "NoExecute")
    };

    nodes.patch_status("n0", &params, &unready).await.unwrap();
    assert!(is_tainted_at("n0", 40).await);
    nodes.patch_status("n1", &params, &unready).await.unwrap();
    assert!(!is_tainted_at("n1", 95).await);
    assert!(is_tainted_at("n1", 135).await);
}

#[tokio::test(start_paused = true)]
async fn joining_node_gets_a_certificate_and_pod_cidrs() {
    let authority = Arc::new(CertificateAuthority::create(&Env::simulated(2), "test").unwrap());
    let options = Options::default().with_cluster_cidrs([
        "10.42.0.0/16".parse().unwrap(),
        "fd00:42::/48".parse().unwrap(),
    ]);
    let w = TestCluster::with(3, |context| {
        context.with_authority(authority).with_options(options)
    })
    .await;
    let node = CertificateTemplate::client("system:node:new").with_group("system:nodes");
    let (request, _) = Credentials::request(&node).unwrap();
    let request = k8s_openapi::ByteString(request.into_bytes());
    let request: CertificateSigningRequest = from(json!({
        "metadata": { "name": "new" },
        "spec": { "request": request, "signerName": "kubernetes.io/kube-apiserver-client-kubelet", "usages": ["digital signature", "client auth"] },
    }));
    let requests = Api::<CertificateSigningRequest>::all(w.client.clone());
    requests
        .create(&PostParams::default(), &request)
        .await
        .unwrap();
    let signed = async || requests.get("new").await.unwrap().status?.certificate;
    let signed = String::from_utf8(w.wait("signed", signed).await.0).unwrap();
    assert!(signed.starts_with("-----BEGIN CERTIFICATE-----"));

    let nodes = Api::<Node>::all(w.client.clone());
    let networks = async || {
        let all = nodes.list(&Default::default()).await.unwrap().items;
        let networks: BTreeSet<String> = all
            .iter()
            .filter_map(|n| n.spec.clone()?.pod_cidrs)
            .flatten()
            .collect();
        Some(networks).filter(|n| n.len() == 6)
    };
    let networks = w.wait("networks", networks).await;
    assert!(networks.contains("10.42.2.0/24") && networks.contains("fd00:42:0:2::/64"));
}

#[tokio::test(start_paused = true)]
async fn every_running_controller_is_listed_by_names() {
    let w = TestCluster::start(0).await;
    w.env.sleep(Duration::from_secs(1)).await;
    let existing: BTreeSet<&str> = names().collect();
    let ran = w.reconciles.lock().unwrap().clone();
    assert!(ran.keys().all(|name| existing.contains(name)), "{ran:?}");
    assert!(ran.contains_key("garbage-collector-controller"));
}
