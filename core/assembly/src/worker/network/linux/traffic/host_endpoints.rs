//! The ports of the machine on which pods serve Services.
//!
//! They are derived from the pods and the Services, not read from EndpointSlices. Whoever may write
//! a slice can give it the labels of the slice controller, and name any port of the machine in it.

use k8s_openapi::{
    api::core::v1::{Pod, Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use std::{collections::BTreeSet, net::IpAddr};

/// Returns whether a pod has one of the node's addresses and has not ended.
pub(in crate::worker::network) fn is_on_host(pod: &Pod, own: &BTreeSet<IpAddr>) -> bool {
    pod.status.as_ref().is_some_and(|status| {
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let address = status.pod_ip.as_deref().unwrap_or_default();
        !has_ended && address.parse::<IpAddr>().is_ok_and(|ip| own.contains(&ip))
    })
}

/// Returns the protocols and the ports at which `service` reaches `pod`.
pub(in crate::worker::network) fn target_ports<'a>(
    service: &'a Service,
    pod: &Pod,
) -> Vec<(Option<&'a str>, i32)> {
    let spec = service.spec.iter().filter(|_| selects(service, pod));
    spec.flat_map(|spec| spec.ports.iter().flatten())
        .filter_map(|port| Some((port.protocol.as_deref(), target_port(port, pod)?)))
        .collect()
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let spec = service.spec.as_ref();
    let proxied = spec.filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    let Some(selector) = proxied.and_then(|spec| spec.selector.as_ref()) else {
        return false;
    };
    service.metadata.namespace == pod.metadata.namespace
        && !selector.is_empty()
        && selector
            .iter()
            .all(|(key, value)| pod.labels().get(key) == Some(value))
}

fn target_port(port: &ServicePort, pod: &Pod) -> Option<i32> {
    let name = match port.target_port.as_ref()? {
        IntOrString::Int(number) => return Some(*number),
        IntOrString::String(name) => name,
    };
    let spec = pod.spec.as_ref()?;
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .find(|declared| declared.name.as_ref() == Some(name) && declared.protocol == port.protocol)
        .map(|declared| declared.container_port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn pod(address: &str, phase: &str) -> Pod {
        let ports = json!([{ "name": "web", "containerPort": 8080 }, { "containerPort": 22 }]);
        let pod = json!({
            "metadata": { "namespace": "a", "labels": { "app": "exporter" } },
            "spec": { "containers": [{ "name": "main", "ports": ports }] },
            "status": { "podIP": address, "phase": phase },
        });
        from_value(pod).unwrap()
    }

    fn service(namespace: &str, selector: Value) -> Service {
        let targets = [json!(9100), json!("web"), json!("absent")];
        let ports = targets.map(|target| json!({ "port": 80, "targetPort": target }));
        let spec = json!({ "selector": selector, "ports": ports });
        from_value(json!({ "metadata": { "namespace": namespace }, "spec": spec })).unwrap()
    }

    #[test]
    fn only_a_live_pod_with_the_nodes_address_is_on_the_host() {
        let own = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
        assert!(is_on_host(&pod("192.0.2.1", "Running"), &own));
        assert!(!is_on_host(&pod("192.0.2.1", "Failed"), &own));
        assert!(!is_on_host(&pod("10.42.0.2", "Running"), &own));
    }

    #[test]
    fn only_a_service_that_selects_a_pod_has_target_ports_on_it() {
        let pod = pod("192.0.2.1", "Running");
        let selecting = service("a", json!({ "app": "exporter" }));
        assert_eq!(target_ports(&selecting, &pod), [(None, 9100), (None, 8080)]);

        for other in [
            service("b", json!({ "app": "exporter" })),
            service("a", json!({ "app": "other" })),
            service("a", json!({})),
            service("a", Value::Null),
        ] {
            assert!(target_ports(&other, &pod).is_empty());
        }
    }
}
