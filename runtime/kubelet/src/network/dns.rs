//! A pod's `resolv.conf`, from its `dnsPolicy` and `dnsConfig` and the node's own file.
//!
//! Source: `pkg/kubelet/network/dns/dns.go`.

use crate::{
    agent::{
        config::{ClusterDns, ResolvConf},
        events::Events,
        runtime_class::RuntimeHandlers,
    },
    network::mode,
    spec::{self, environment::namespace},
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::Env;
use luthier_runtime::Dns;
use std::{
    fs,
    io::{self, Read},
    net::IpAddr,
    path::Path,
};

const SYSTEM_FILE: &str = "/etc/resolv.conf";
/// The file in which systemd-resolved lists the servers behind its loopback stub.
const SYSTEMD_FILE: &str = "/run/systemd/resolve/resolv.conf";
const MAX_FILE_BYTES: u64 = 1 << 20;
// The limits of Kubernetes' validation of `dnsConfig`, which also hold for the merged result.
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_LINE_BYTES: usize = 2048;
const MAX_DOMAIN_BYTES: usize = 253;

/// The sources of each pod's DNS configuration.
#[derive(Copy, Clone)]
pub(crate) struct Resolver<'a> {
    pub(crate) env: &'a Env,
    pub(crate) handlers: &'a RuntimeHandlers,
    pub(crate) events: &'a Events,
    pub(crate) dns: &'a ClusterDns,
    pub(crate) resolv_conf: &'a ResolvConf,
}

/// Returns a pod's resolver configuration, or `None` if that is the machine's own file unchanged.
///
/// # Errors
/// The node's file cannot be read.
pub(crate) async fn for_pod(resolver: Resolver<'_>, pod: &Pod) -> Result<Option<Dns>, String> {
    let runtime = resolver.handlers.capabilities(pod);
    let is_outside = mode::is_outside_node(runtime, pod);
    // The machine's loopback, where its resolver may be, is not that of a node's own namespace.
    let own_network = mode::has_own_network(runtime, pod) || runtime.node_network && !is_outside;
    let policy = match Policy::of(pod) {
        Policy::Cluster if is_outside => Policy::Node,
        Policy::Cluster if resolver.dns.servers.is_empty() => {
            if own_network {
                let note =
                    "The node has no cluster DNS address. Falling back to dnsPolicy Default.";
                resolver
                    .events
                    .about_pod(pod, true, "MissingClusterDNS", note);
            }
            Policy::Node
        }
        policy => policy,
    };
    let has_config = pod.spec.as_ref().is_some_and(|s| s.dns_config.is_some());
    let chosen = matches!(resolver.resolv_conf, ResolvConf::File(_));
    if policy == Policy::Node && !has_config && !own_network && !chosen {
        return Ok(None);
    }
    let source = resolver.resolv_conf.clone();
    let read_node = move || match source {
        _ if policy == Policy::None => Ok(Dns::default()),
        ResolvConf::Empty => Ok(Dns::default()),
        ResolvConf::File(path) => read(&path),
        ResolvConf::System if own_network => {
            read_without_loopback(Path::new(SYSTEM_FILE), Path::new(SYSTEMD_FILE))
        }
        ResolvConf::System => read_if_present(Path::new(SYSTEM_FILE)),
    };
    let node = resolver.env.blocking(read_node).await;
    let mut node = node
        .map_err(|e| e.to_string())?
        .map_err(|e| e.to_string())?;
    if own_network && node.servers.is_empty() {
        // The cluster's server forwards from the node, where loopback servers can be reached.
        node.servers = resolver.dns.servers.iter().map(IpAddr::to_string).collect();
    }
    let mut dns = compose(policy, pod, node, resolver.dns);
    for warning in fit_limits(&mut dns) {
        resolver
            .events
            .about_pod(pod, true, "DNSConfigForming", warning);
    }
    Ok(Some(dns))
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Policy {
    Cluster,
    Node,
    None,
}

impl Policy {
    fn of(pod: &Pod) -> Self {
        match pod.spec.as_ref().and_then(|s| s.dns_policy.as_deref()) {
            Some("None") => Self::None,
            Some("Default") => Self::Node,
            Some("ClusterFirstWithHostNet") => Self::Cluster,
            _ if spec::uses_host_network(pod) => Self::Node,
            _ => Self::Cluster,
        }
    }
}

fn compose(policy: Policy, pod: &Pod, node: Dns, cluster: &ClusterDns) -> Dns {
    let mut dns = match policy {
        Policy::None => Dns::default(),
        Policy::Node => node,
        Policy::Cluster => {
            let domain = &cluster.domain;
            let mut searches = Vec::new();
            if !domain.is_empty() {
                let of_namespace = format!("{}.svc.{domain}", namespace(pod));
                searches = vec![of_namespace, format!("svc.{domain}"), domain.clone()];
            }
            append_new(&mut searches, &node.searches);
            Dns {
                servers: cluster.servers.iter().map(IpAddr::to_string).collect(),
                searches,
                options: vec!["ndots:5".to_owned()],
            }
        }
    };
    if let Some(config) = pod.spec.as_ref().and_then(|s| s.dns_config.as_ref()) {
        append_new(&mut dns.servers, config.nameservers.iter().flatten());
        append_new(&mut dns.searches, config.searches.iter().flatten());
        for option in config.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or_default();
            match option.value.as_deref().filter(|value| !value.is_empty()) {
                Some(value) => set_option(&mut dns.options, &format!("{name}:{value}")),
                None => set_option(&mut dns.options, name),
            }
        }
    }
    dns
}

/// Truncates the lists to the resolver's limits, and returns a warning for each truncated list.
fn fit_limits(dns: &mut Dns) -> Vec<String> {
    let mut warnings = Vec::new();
    if dns.servers.len() > MAX_SERVERS {
        dns.servers.truncate(MAX_SERVERS);
        let kept = dns.servers.join(" ");
        warnings.push(format!(
            "Nameserver limits were exceeded, the applied nameserver line is: {kept}"
        ));
    }
    let count = dns.searches.len();
    dns.searches.truncate(MAX_SEARCHES);
    dns.searches.retain(|name| name.len() <= MAX_DOMAIN_BYTES);
    while dns.searches.join(" ").len() > MAX_SEARCH_LINE_BYTES {
        dns.searches.pop();
    }
    if dns.searches.len() < count {
        let kept = dns.searches.join(" ");
        warnings.push(format!(
            "Search Line limits were exceeded, the applied search line is: {kept}"
        ));
    }
    warnings
}

fn append_new<'a>(list: &mut Vec<String>, more: impl IntoIterator<Item = &'a String>) {
    for item in more {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

/// Adds `name` or `name:value` in place of an earlier option of that name.
fn set_option(options: &mut Vec<String>, option: &str) {
    options.retain(|old| old.split(':').next() != option.split(':').next());
    options.push(option.to_owned());
}

/// Reads the configuration for a pod whose loopback is not the node's.
fn read_without_loopback(system: &Path, systemd: &Path) -> io::Result<Dns> {
    let usable = |path: &Path| {
        let mut dns = read_if_present(path)?;
        let is_local = |ip: IpAddr| ip.to_canonical().is_loopback() || ip.is_unspecified();
        dns.servers
            .retain(|server| !server.parse().is_ok_and(is_local));
        io::Result::Ok(dns)
    };
    let dns = usable(system)?;
    if !dns.servers.is_empty() {
        return Ok(dns);
    }
    let behind_stub = usable(systemd)?;
    Ok(if behind_stub.servers.is_empty() {
        dns
    } else {
        behind_stub
    })
}

fn read_if_present(path: &Path) -> io::Result<Dns> {
    match read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Dns::default()),
        other => other,
    }
}

fn read(path: &Path) -> io::Result<Dns> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes))
        .map_err(|e| io::Error::new(e.kind(), format!("cannot read {}: {e}", path.display())))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(parse(text.trim_start_matches('\u{feff}')))
}

/// Parses a `resolv.conf`. Servers and options accumulate; the last search line wins.
fn parse(text: &str) -> Dns {
    let mut dns = Dns::default();
    for line in text.lines() {
        let words = line.split_whitespace();
        let mut words = words.take_while(|word| !word.starts_with(['#', ';']));
        match words.next() {
            Some("nameserver") => dns.servers.extend(words.next().map(str::to_owned)),
            Some("search") => {
                let names = words.map(|name| name.trim_end_matches('.').to_owned());
                dns.searches = names.filter(|name| !name.is_empty()).collect();
            }
            Some("options") => words.for_each(|option| set_option(&mut dns.options, option)),
            _ => {}
        }
    }
    dns
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    const NODE: &str = "# generated\nsearch old\nnameserver 192.0.2.1 # first\n\
        search corp.test. . cluster.local\noptions ndots:1 rotate\noptions ndots:2\n";

    fn resolv_conf(spec: Value) -> String {
        let mut pod = json!({"metadata": {"namespace": "ns"}, "spec": spec});
        pod["spec"]["containers"] = json!([]);
        let pod = from_value(pod).unwrap();
        let cluster = ClusterDns {
            servers: vec![[10, 43, 0, 10].into()],
            domain: "cluster.local".into(),
        };
        compose(Policy::of(&pod), &pod, parse(NODE), &cluster).render()
    }

    #[test]
    fn policy_and_host_network_choose_the_base_configuration() {
        let node = "nameserver 192.0.2.1\nsearch corp.test cluster.local\noptions rotate ndots:2\n";
        let cluster = "nameserver 10.43.0.10\n\
            search ns.svc.cluster.local svc.cluster.local cluster.local corp.test\n\
            options ndots:5\n";
        for (policy, host_network, expected) in [
            ("ClusterFirst", false, cluster),
            ("ClusterFirst", true, node),
            ("ClusterFirstWithHostNet", true, cluster),
            ("Default", false, node),
            ("None", false, ""),
        ] {
            let spec = json!({"dnsPolicy": policy, "hostNetwork": host_network});
            assert_eq!(resolv_conf(spec), expected, "{policy} {host_network}");
        }
    }

    #[test]
    fn dns_config_is_merged_without_duplicates_under_every_policy() {
        let config = json!({
            "nameservers": ["192.0.2.1", "192.0.2.9"], "searches": ["corp.test", "x.test"],
            "options": [{"name": "ndots", "value": "3"}, {"name": "edns0", "value": ""}]
        });
        let with = |policy: &str| resolv_conf(json!({"dnsPolicy": policy, "dnsConfig": config}));
        let servers = "nameserver 192.0.2.1\nnameserver 192.0.2.9\n";
        let expected = format!("{servers}search corp.test x.test\noptions ndots:3 edns0\n");
        assert_eq!(with("None"), expected);
        let rest = "search corp.test cluster.local x.test\noptions rotate ndots:3 edns0\n";
        assert_eq!(with("Default"), format!("{servers}{rest}"));
        assert!(with("ClusterFirst").ends_with("corp.test x.test\noptions ndots:3 edns0\n"));
    }

    #[test]
    fn lists_beyond_the_limits_are_cut_with_a_warning() {
        let fit = |servers: usize, searches: Vec<String>| {
            let mut dns = Dns {
                servers: vec!["192.0.2.1".to_owned(); servers],
                searches,
                options: Vec::new(),
            };
            let warnings = fit_limits(&mut dns).len();
            (dns.servers.len(), dns.searches.len(), warnings)
        };
        assert_eq!(fit(3, vec!["a".into(); 32]), (3, 32, 0));
        assert_eq!(fit(4, vec!["a".into(); 33]), (3, 32, 2));
        assert_eq!(fit(1, vec!["a".repeat(254), "b".into()]), (1, 1, 1));
        assert_eq!(fit(1, vec!["a".repeat(250); 9]), (1, 8, 1));
    }

    #[test]
    fn loopback_stub_is_replaced_by_the_servers_behind_it() {
        let dir = tempfile::tempdir().unwrap();
        let (system, systemd) = (dir.path().join("system"), dir.path().join("systemd"));
        let usable = || read_without_loopback(&system, &systemd).unwrap().render();
        fs::write(&system, "nameserver 127.0.0.53\nnameserver ::1\nsearch a").unwrap();
        assert_eq!(usable(), "search a\n");
        fs::write(&systemd, "nameserver 192.0.2.7\nsearch b").unwrap();
        assert_eq!(usable(), "nameserver 192.0.2.7\nsearch b\n");
        fs::write(&system, "nameserver 127.0.0.1\nnameserver 192.0.2.8").unwrap();
        assert_eq!(usable(), "nameserver 192.0.2.8\n");
    }
}
