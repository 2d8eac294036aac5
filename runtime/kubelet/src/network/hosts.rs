//! A pod's host name and its `/etc/hosts`.
//!
//! Source: `managedHostsFileContent` in `pkg/kubelet/kubelet_pods.go`.

use crate::spec::{environment::namespace, uses_host_network};
use k8s_openapi::api::core::v1::Pod;
use std::{fmt::Write, fs, io, net::IpAddr};

const MAX_LABEL_BYTES: usize = 63;

const MANAGED_HEADER: &str = "# Kubernetes-managed hosts file.\n";
const HOST_NETWORK_HEADER: &str = "# Kubernetes-managed hosts file (host network).\n";
const STANDARD_ENTRIES: &str = "127.0.0.1\tlocalhost\n\
    ::1\tlocalhost ip6-localhost ip6-loopback\n\
    fe00::0\tip6-localnet\n\
    fe00::0\tip6-mcastprefix\n\
    fe00::1\tip6-allnodes\n\
    fe00::2\tip6-allrouters\n";

/// Returns the name that `hostname` prints in the pod.
pub(crate) fn kernel_hostname(pod: &Pod, cluster_domain: &str) -> String {
    let as_fqdn = pod.spec.as_ref().and_then(|s| s.set_hostname_as_fqdn) == Some(true);
    match names(pod, cluster_domain) {
        (_, Some(fqdn)) if as_fqdn => fqdn,
        (short, _) => short,
    }
}

/// Returns the content of the pod's `/etc/hosts`.
///
/// # Errors
/// The node's file, which a pod with `hostNetwork` inherits, cannot be read.
pub(crate) fn file(pod: &Pod, cluster_domain: &str, addresses: &[IpAddr]) -> io::Result<String> {
    let mut text = String::new();
    if uses_host_network(pod) {
        text.push_str(HOST_NETWORK_HEADER);
        match fs::read("/etc/hosts") {
            Ok(bytes) => text.push_str(&String::from_utf8_lossy(&bytes)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    } else {
        text.push_str(MANAGED_HEADER);
        text.push_str(STANDARD_ENTRIES);
        let names = match names(pod, cluster_domain) {
            (short, Some(fqdn)) => format!("{fqdn}\t{short}"),
            (short, None) => short,
        };
        for ip in addresses {
            let _ = writeln!(text, "{ip}\t{names}");
        }
    }
    let aliases = pod
        .spec
        .iter()
        .flat_map(|s| s.host_aliases.iter().flatten());
    for (i, alias) in aliases.enumerate() {
        if i == 0 {
            text.push_str("\n# Entries added by HostAliases.\n");
        }
        let names = alias.hostnames.as_deref().unwrap_or_default().join("\t");
        let _ = writeln!(text, "{}\t{names}", alias.ip);
    }
    Ok(text)
}

/// Returns the short name, and the fully qualified one if the pod has a subdomain.
fn names(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    fn given(name: &Option<String>) -> Option<&str> {
        name.as_deref().filter(|name| !name.is_empty())
    }
    let spec = pod.spec.as_ref();
    let overridden = spec.and_then(|s| given(&s.hostname_override));
    let name = overridden
        .or_else(|| given(&spec?.hostname))
        .or(given(&pod.metadata.name));
    let short: String = name
        .unwrap_or_default()
        .chars()
        .take(MAX_LABEL_BYTES)
        .collect();
    let short = short.trim_end_matches(['-', '.']).to_owned();
    let subdomain = spec.and_then(|s| given(&s.subdomain));
    let fqdn = subdomain.filter(|_| overridden.is_none()).map(|subdomain| {
        let fqdn = format!(
            "{short}.{subdomain}.{}.svc.{cluster_domain}",
            namespace(pod)
        );
        fqdn.trim_end_matches('.').to_owned()
    });
    (short, fqdn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn pod(name: &str, mut spec: Value) -> Pod {
        spec["containers"] = json!([]);
        from_value(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).unwrap()
    }

    #[test]
    fn hostname_follows_the_spec_and_fits_a_label() {
        let long = format!("{}-tail", "a".repeat(62));
        for (name, spec, expected) in [
            ("p", json!({"subdomain": "s"}), "p"),
            (
                "p",
                json!({"hostname": "h", "setHostnameAsFQDN": true}),
                "h",
            ),
            (
                "p",
                json!({"hostname": "h", "hostnameOverride": "o.x"}),
                "o.x",
            ),
            (
                "p",
                json!({"subdomain": "s", "setHostnameAsFQDN": true}),
                "p.s.ns.svc.test",
            ),
            (&long, json!({}), &long[..62]),
        ] {
            assert_eq!(kernel_hostname(&pod(name, spec), "test"), expected);
        }
    }

    #[test]
    fn hosts_file_has_the_header_each_address_and_the_aliases() {
        let aliases = json!([{"ip": "192.0.2.9", "hostnames": ["a", "b"]}]);
        let tail = "\n# Entries added by HostAliases.\n192.0.2.9\ta\tb\n";
        let addresses = ["10.0.0.2".parse().unwrap(), "fd00::2".parse().unwrap()];
        let own = pod("p", json!({"subdomain": "s", "hostAliases": aliases}));
        let lines = "10.0.0.2\tp.s.ns.svc.test\tp\nfd00::2\tp.s.ns.svc.test\tp\n";
        assert_eq!(
            file(&own, "test", &addresses).unwrap(),
            format!("# Kubernetes-managed hosts file.\n{STANDARD_ENTRIES}{lines}{tail}")
        );
        let on_host = pod("p", json!({"hostNetwork": true, "hostAliases": aliases}));
        let of_node = fs::read_to_string("/etc/hosts").unwrap_or_default();
        assert_eq!(
            file(&on_host, "test", &addresses).unwrap(),
            format!("# Kubernetes-managed hosts file (host network).\n{of_node}{tail}")
        );
    }
}
