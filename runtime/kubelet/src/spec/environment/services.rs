//! The environment variables for Services (service links).

use super::namespace;
use k8s_openapi::api::core::v1::{Pod, Service};
use std::{collections::BTreeMap, sync::Arc};

/// Returns `{NAME}_SERVICE_HOST`, `{NAME}_SERVICE_PORT` and the Docker link variables. The
/// `kubernetes` Service is always included, and those of the pod's namespace unless
/// `enableServiceLinks` is false.
pub(super) fn variables(pod: &Pod, services: &[Arc<Service>]) -> BTreeMap<String, String> {
    let links = pod
        .spec
        .as_ref()
        .and_then(|s| s.enable_service_links)
        .unwrap_or(true);
    let mut by_name = BTreeMap::new();
    for service in services.iter().filter(|s| cluster_ip(s).is_some()) {
        let meta = &service.metadata;
        let name = meta.name.as_deref().unwrap_or_default();
        // A Service of the same name in the pod's namespace replaces `default/kubernetes` entirely.
        if links && meta.namespace.as_deref() == Some(namespace(pod)) {
            by_name.insert(name, service);
        } else if name == "kubernetes" && meta.namespace.as_deref() == Some("default") {
            by_name.entry(name).or_insert(service);
        }
    }
    let mut all = BTreeMap::new();
    for service in by_name.into_values() {
        add(service, &mut all);
    }
    all
}

fn cluster_ip(service: &Service) -> Option<&str> {
    let ip = service.spec.as_ref()?.cluster_ip.as_deref();
    ip.filter(|ip| !matches!(*ip, "" | "None"))
}

fn add(service: &Service, all: &mut BTreeMap<String, String>) {
    let (Some(name), Some(spec), Some(ip)) =
        (&service.metadata.name, &service.spec, cluster_ip(service))
    else {
        return;
    };
    let upper = |text: &str| text.to_ascii_uppercase().replace('-', "_");
    let name = upper(name);
    let host = if ip.contains(':') {
        format!("[{ip}]")
    } else {
        ip.to_owned()
    };
    let mut set = |suffix: String, value: String| all.insert(format!("{name}_{suffix}"), value);
    set("SERVICE_HOST".into(), ip.to_owned());
    for (i, port) in spec.ports.iter().flatten().enumerate() {
        let number = port.port.to_string();
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{host}:{number}", protocol.to_ascii_lowercase());
        if i == 0 {
            set("SERVICE_PORT".into(), number.clone());
            set("PORT".into(), url.clone());
        }
        if let Some(port) = port.name.as_deref().filter(|n| !n.is_empty()) {
            set(format!("SERVICE_PORT_{}", upper(port)), number.clone());
        }
        let link = format!("PORT_{number}_{}", protocol.to_ascii_uppercase());
        set(link.clone(), url);
        set(format!("{link}_PROTO"), protocol.to_ascii_lowercase());
        set(format!("{link}_PORT"), number);
        set(format!("{link}_ADDR"), ip.to_owned());
    }
}
