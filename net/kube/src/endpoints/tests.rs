use super::*;
use luthier_net::Protocol;
use serde_json::{Value, json};

const CLUSTER_IP: &str = "10.43.0.5";
const INGRESS: &str = "192.0.2.80";

/// Translates a LoadBalancer Service on the node `here`, with `changes` to its spec.
fn translate(changes: Value, endpoints: &[Value]) -> BTreeMap<Frontend, Target> {
    let mut spec = json!({
        "type": "LoadBalancer", "clusterIPs": [CLUSTER_IP],
        "ports": [{ "port": 80, "nodePort": 30080 }],
    });
    for (field, value) in changes.as_object().unwrap() {
        spec[field] = value.clone();
    }
    let ingress = json!([{ "ip": INGRESS }, { "ip": "192.0.2.81", "ipMode": "Proxy" }]);
    let service = json!({
        "metadata": { "name": "web", "namespace": "a" },
        "spec": spec,
        "status": { "loadBalancer": { "ingress": ingress } },
    });
    let slices = endpoints.iter().map(|endpoint| {
        let v6 = endpoint["addresses"][0].as_str().unwrap().contains(':');
        let slice = json!({
            "metadata": {}, "addressType": if v6 { "IPv6" } else { "IPv4" },
            "ports": [{ "port": 8080 }], "endpoints": [endpoint],
        });
        Arc::new(serde_json::from_value(slice).unwrap())
    });
    let slices: Vec<_> = slices.collect();
    let local_node = LocalNode {
        node: Some("here".into()),
        zone: Some("east".into()),
        ..LocalNode::default()
    };
    let service = serde_json::from_value(service).unwrap();
    frontends(&service, slices.iter(), &local_node)
}

fn ready(address: &str, node: &str) -> Value {
    json!({ "addresses": [address], "nodeName": node })
}

fn terminating(address: &str, node: &str, serving: bool) -> Value {
    let conditions = json!({ "ready": false, "serving": serving, "terminating": true });
    json!({ "addresses": [address], "nodeName": node, "conditions": conditions })
}

fn at(address: &str) -> Frontend {
    Frontend::address(address.parse().unwrap(), Protocol::Tcp, 80)
}

fn addresses(endpoints: &[Endpoint]) -> Vec<String> {
    let each = endpoints.iter();
    each.map(|e| e.address.ip().to_string()).collect()
}

#[test]
fn terminating_endpoint_drains_while_another_is_ready() {
    let endpoints = [
        ready("10.42.0.2", "here"),
        terminating("10.42.0.3", "here", true),
        terminating("10.42.0.4", "here", false),
    ];
    let target = &translate(json!({}), &endpoints)[&at(CLUSTER_IP)];
    assert_eq!(addresses(&target.endpoints), ["10.42.0.2"]);
    assert_eq!(addresses(&target.draining_endpoints), ["10.42.0.3"]);
}

#[test]
fn external_policy_local_falls_back_per_list_and_spares_the_cluster_ip() {
    let endpoints = [
        terminating("10.42.0.2", "here", true),
        ready("10.42.1.2", "there"),
    ];
    let all = translate(json!({ "externalTrafficPolicy": "Local" }), &endpoints);
    for frontend in [at(INGRESS), Frontend::node_port(Protocol::Tcp, 30080)] {
        let target = &all[&frontend];
        assert_eq!(addresses(&target.endpoints), ["10.42.0.2"]);
        let internal = target.internal_endpoints.as_ref().unwrap();
        assert_eq!(addresses(internal), ["10.42.1.2"]);
        assert!(target.keep_client_address);
    }
    assert_eq!(addresses(&all[&at(CLUSTER_IP)].endpoints), ["10.42.1.2"]);
}

#[test]
fn internal_policy_local_drops_only_if_another_node_has_endpoints() {
    let local = json!({ "internalTrafficPolicy": "Local" });
    let all = translate(local.clone(), &[ready("10.42.1.2", "there")]);
    let target = &all[&at(CLUSTER_IP)];
    assert!(target.endpoints.is_empty() && target.drop_when_empty && !target.keep_client_address);
    assert_eq!(addresses(&all[&at(INGRESS)].endpoints), ["10.42.1.2"]);
    assert!(!translate(local, &[])[&at(CLUSTER_IP)].drop_when_empty);
}

#[test]
fn source_ranges_restrict_the_load_balancer_address_alone() {
    let spec = json!({ "loadBalancerSourceRanges": [" 10.1.0.0/16 "], "externalIPs": [INGRESS] });
    let all = translate(spec, &[]);
    let restricted = all.iter().filter_map(|(frontend, target)| {
        let ranges = target.source_ranges.clone()?;
        Some((*frontend, ranges))
    });
    let expected = (at(INGRESS), vec!["10.1.0.0/16".parse().unwrap()]);
    assert_eq!(restricted.collect::<Vec<_>>(), [expected]);
}

#[test]
fn load_balancer_in_proxy_mode_gets_no_frontend() {
    assert!(!translate(json!({}), &[]).contains_key(&at("192.0.2.81")));
}

#[test]
fn dual_stack_service_has_a_node_port_for_each_family() {
    let endpoints = [ready("10.42.0.2", "here"), ready("fd42::2", "here")];
    let spec = json!({ "clusterIPs": [CLUSTER_IP, "fd43::5"] });
    let all = translate(spec, &endpoints);
    let first = &all[&Frontend::node_port(Protocol::Tcp, 30080)];
    let second = &all[&Frontend::node_port_of(IpFamily::V6, Protocol::Tcp, 30080)];
    assert_eq!(addresses(&first.endpoints), ["10.42.0.2"]);
    assert_eq!(addresses(&second.endpoints), ["fd42::2"]);
}

fn hinted(address: &str, zone: &str, node: Option<&str>) -> Value {
    let nodes = node.map(|name| json!([{ "name": name }]));
    let hints = json!({ "forZones": [{ "name": zone }], "forNodes": nodes });
    json!({ "addresses": [address], "nodeName": "there", "hints": hints })
}

#[test]
fn hints_select_the_node_then_the_zone_unless_they_are_incomplete() {
    let chosen = |endpoints: &[Value]| {
        addresses(&translate(json!({}), endpoints)[&at(CLUSTER_IP)].endpoints)
    };
    let here = hinted("10.42.0.2", "east", Some("here"));
    let east = hinted("10.42.1.2", "east", Some("there"));
    let west = hinted("10.42.2.2", "west", Some("far"));
    let all = [here.clone(), east.clone(), west.clone()];
    assert_eq!(chosen(&all), ["10.42.0.2"]);
    assert_eq!(chosen(&all[1..]), ["10.42.1.2"]);
    assert_eq!(chosen(&all[2..]), ["10.42.2.2"]);
    let without_node = [here, hinted("10.42.1.2", "east", None), west.clone()];
    assert_eq!(chosen(&without_node), ["10.42.0.2", "10.42.1.2"]);
    assert_eq!(chosen(&[east, west, ready("10.42.3.2", "x")]).len(), 3);
}

#[test]
fn local_policy_ignores_hints() {
    let mut local = hinted("10.42.0.2", "west", None);
    local["nodeName"] = json!("here");
    let endpoints = [local, hinted("10.42.1.2", "east", None)];
    let all = translate(json!({ "internalTrafficPolicy": "Local" }), &endpoints);
    assert_eq!(addresses(&all[&at(CLUSTER_IP)].endpoints), ["10.42.0.2"]);
}

#[test]
fn source_range_annotation_applies_without_the_field() {
    let annotations = json!({ SOURCE_RANGES_ANNOTATION: "10.1.0.0/16, 10.2.0.0/16" });
    let count = |spec: Value| {
        let service = json!({ "metadata": { "annotations": annotations }, "spec": spec });
        source_ranges(&serde_json::from_value(service).unwrap()).map(|all| all.len())
    };
    assert_eq!(count(json!({})), Some(2));
    let field = json!({ "loadBalancerSourceRanges": ["10.3.0.0/16"] });
    assert_eq!(count(field), Some(1));
}
