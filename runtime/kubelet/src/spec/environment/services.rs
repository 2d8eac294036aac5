//! The environment variables for Services (service links).
//!
//! Source: `pkg/kubelet/envvars/envvars.go`.

use super::namespace;
use k8s_openapi::api::core::v1::{Pod, Service};
use std::{collections::BTreeMap, sync::Arc};

/// The number of variables of a Service with one unnamed port.
const VARIABLES_OF_ONE_PORT: usize = 7;

/// Returns `{NAME}_SERVICE_HOST`, `{NAME}_SERVICE_PORT` and the Docker link variables. The
/// `kubernetes` Service is always included, and those of the pod's namespace unless
/// `enableServiceLinks` is false. The names are sorted and distinct.
pub(super) fn variables(pod: &Pod, services: &[Arc<Service>]) -> Vec<(String, String)> {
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
    let mut all = Vec::with_capacity(by_name.len() * VARIABLES_OF_ONE_PORT);
    for service in by_name.into_values() {
        add(service, &mut all);
    }

    // The sort is stable, and the last definition of a name counts.
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            std::mem::swap(later, kept);
        }
        is_same
    });
    all
}

fn cluster_ip(service: &Service) -> Option<&str> {
    let ip = service.spec.as_ref()?.cluster_ip.as_deref();
    ip.filter(|ip| !matches!(*ip, "" | "None"))
}

/// Appends a Service's variables, nearly in sorted order. Each container has hundreds of them, so
/// each string is allocated once, at its final size.
fn add(service: &Service, all: &mut Vec<(String, String)>) {
    let (Some(name), Some(spec), Some(ip)) =
        (&service.metadata.name, &service.spec, cluster_ip(service))
    else {
        return;
    };
    let upper = |text: &str| text.to_ascii_uppercase().replace('-', "_");
    let name = upper(name);
    let (open, close) = if ip.contains(':') {
        ("[", "]")
    } else {
        ("", "")
    };
    let mut set = |stem: &str, suffix: &str, value: &str| {
        all.push(([stem, suffix].concat(), value.to_owned()));
    };

    for (i, port) in spec.ports.iter().flatten().enumerate() {
        let number = port.port.to_string();
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let scheme = protocol.to_ascii_lowercase();
        let url = [&*scheme, "://", open, ip, close, ":", &*number].concat();
        let link = [
            &*name,
            "_PORT_",
            &*number,
            "_",
            &*protocol.to_ascii_uppercase(),
        ]
        .concat();

        if i == 0 {
            set(&name, "_PORT", &url);
        }
        set(&link, "", &url);
        set(&link, "_ADDR", ip);
        set(&link, "_PORT", &number);
        set(&link, "_PROTO", &scheme);
        if i == 0 {
            set(&name, "_SERVICE_PORT", &number);
        }
        if let Some(port) = port.name.as_deref().filter(|n| !n.is_empty()) {
            set(&name, &format!("_SERVICE_PORT_{}", upper(port)), &number);
        }
    }
    set(&name, "_SERVICE_HOST", ip);
}
