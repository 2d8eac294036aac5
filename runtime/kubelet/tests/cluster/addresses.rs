//! Tests of a node whose addresses change.

use crate::Cluster;
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use luthier_kubelet::{AddressFault, NodeAddresses};
use serde_json::{Value, json};

async fn node_status(c: &Cluster) -> Value {
    let node = Api::<Node>::all(c.admin.clone()).get("n1").await.unwrap();
    json!(node.status)
}

fn condition(status: &Value, type_: &str) -> Value {
    let mut all = status["conditions"].as_array().unwrap().iter();
    let found = all.find(|condition| condition["type"] == type_);
    found.cloned().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn new_address_reaches_the_node_and_its_pods_without_a_restart() {
    let c = Cluster::new().await;
    let addresses = NodeAddresses::new([[192, 0, 2, 1].into()]);
    let builder = c.node("n1").changing_addresses(addresses.clone());
    let _kubelet = builder.start().await.unwrap();
    c.run_with("host", "n1", json!({"hostNetwork": true})).await;
    c.after(2).await;
    let before = json!(c.pods().get("host").await.unwrap().status);

    addresses.set(vec![[192, 0, 2, 2].into()], None);
    c.after(1).await;

    let first = &node_status(&c).await["addresses"][0];
    assert_eq!(
        *first,
        json!({"type": "InternalIP", "address": "192.0.2.2"})
    );
    let after = json!(c.pods().get("host").await.unwrap().status);
    for (one, all) in [("hostIP", "hostIPs"), ("podIP", "podIPs")] {
        assert_eq!(before[one], "192.0.2.1");
        assert_eq!(after[one], "192.0.2.2");
        assert_eq!(after[all], json!([{"ip": "192.0.2.2"}]));
    }
    assert_eq!(after["containerStatuses"], before["containerStatuses"]);
}

#[tokio::test(start_paused = true)]
async fn address_fault_is_a_condition_for_as_long_as_it_lasts() {
    let c = Cluster::new().await;
    let addresses = NodeAddresses::new([[192, 0, 2, 1].into()]);
    let builder = c.node("n1").changing_addresses(addresses.clone());
    let _kubelet = builder.start().await.unwrap();

    for (fault, ready, message) in [
        (Some(AddressFault::Degraded("a".into())), "True", json!("a")),
        (
            Some(AddressFault::Unreachable("b".into())),
            "False",
            json!("b"),
        ),
        (None, "True", Value::Null),
    ] {
        addresses.set(addresses.get(), fault);
        c.after(1).await;

        let status = node_status(&c).await;
        assert_eq!(condition(&status, "Ready")["status"], ready);
        assert_eq!(condition(&status, "AddressUnavailable")["message"], message);
    }
}
