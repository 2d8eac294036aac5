//! Pods that report their name and their client's address, and the Services in front of them.

use super::probe::Client;
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Image, Topology};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    net::{IpAddr, SocketAddr},
    ops::Deref,
};

/// The size of `/large`, which takes many full packets.
pub(super) const LARGE_BYTES: usize = 200_000;

/// Returns a testbed whose registry contains the image `web`.
pub(super) fn testbed(hosts: usize, topology: Topology, programs: &[&str]) -> Testbed {
    let testbed = Testbed::with(hosts, topology, programs);
    let peer = r#"#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s %s' "$(hostname)" "$REMOTE_ADDR""#;
    let image = (Image::busybox().unwrap())
        .with_file("/www/large", "x".repeat(LARGE_BYTES))
        .with_file("/www/cgi-bin/peer", peer);
    testbed.push("web:1", &image);
    testbed
}

/// Returns the manifest of a pod with the labels `app=web` and `name=NAME`, which serves the ports
/// 80, named `http`, and 81.
pub(super) fn manifest(testbed: &Testbed, name: &str, host: usize) -> Value {
    let serve = "httpd -p 81 -h /www; httpd -p 80 -h /www; trap exit TERM; sleep 1000 & wait";
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "labels": { "app": "web", "name": name } },
        "spec": {
            "nodeName": format!("node-{host}"),
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "web",
                "image": "web:1",
                "command": ["sh", "-c", serve, mark(testbed, name)],
                "ports": [{ "name": "http", "containerPort": 80 }],
            }],
        },
    })
}

/// Returns the argument by which a pod's process is found.
fn mark(testbed: &Testbed, name: &str) -> String {
    format!("{}/{name}/", testbed.path().display())
}

pub(super) fn apply(testbed: &Testbed, items: &[Value]) {
    // The server validates separate documents. For a List, kubectl loads all of OpenAPI v2.
    let documents = Vec::from_iter(items.iter().map(Value::to_string));
    testbed.apply(&documents.join("\n"));
}

fn object(testbed: &Testbed, kind: &str, name: &str) -> Value {
    serde_json::from_str(&testbed.sh(&format!("kubectl get {kind} {name} -o json"))).unwrap()
}

fn addresses(list: &Value) -> Vec<IpAddr> {
    let items = list.as_array().into_iter().flatten();
    let texts = items.map(|item| item.get("ip").unwrap_or(item).as_str().unwrap());
    texts.map(|text| text.parse().unwrap()).collect()
}

/// Returns the address that has the family of `other`.
pub(super) fn like(addresses: &[IpAddr], other: IpAddr) -> IpAddr {
    let found = addresses.iter().find(|a| a.is_ipv4() == other.is_ipv4());
    *found.unwrap_or_else(|| panic!("none of {addresses:?} has the family of {other}"))
}

/// Waits until an event of a pod contains all of `words`.
#[track_caller]
pub(super) fn await_event(testbed: &Testbed, pod: &str, words: &[&str]) {
    let events = format!(
        r#"kubectl get events --field-selector involvedObject.name={pod} \
            -o 'jsonpath={{range .items[*]}}{{.message}}{{"\n"}}{{end}}'"#
    );
    let names = |line: &str| words.iter().all(|word| line.contains(word));
    eventually(&format!("an event of {pod} contains {words:?}"), || {
        check(testbed.sh(&events), |text| text.lines().any(names))
    });
}

/// A running web server, which is a client too.
#[derive(Debug)]
pub(super) struct Pod {
    client: Client,
    pub(super) addresses: Vec<IpAddr>,
}

impl Pod {
    /// Starts `web-0`, `web-1` and so on, on the given hosts.
    pub(super) fn start<const N: usize>(testbed: &Testbed, hosts: [usize; N]) -> [Self; N] {
        let names: [_; N] = std::array::from_fn(|n| format!("web-{n}"));
        let manifests: [_; N] = std::array::from_fn(|n| manifest(testbed, &names[n], hosts[n]));
        apply(testbed, &manifests);
        names.map(|name| Self::running(testbed, &name))
    }

    /// Waits until a pod is Ready and listens on the addresses in its status.
    #[track_caller]
    pub(super) fn running(testbed: &Testbed, name: &str) -> Self {
        testbed.sh(&format!(
            "kubectl wait --for=condition=Ready pod/{name} --timeout 90s"
        ));
        let mark = mark(testbed, name);
        eventually(&format!("{name} listens"), || {
            let mut processes = fs::read_dir("/proc").unwrap().flatten().map(|e| e.path());
            let process = processes.find(|process| {
                let command = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
                command.starts_with("sh\0") && command.contains(&mark)
            });
            let namespace = File::open(process.ok_or("no process")?.join("ns/net"))?;
            let name = name.to_owned();
            let status = &object(testbed, "pod", &name)["status"];
            let addresses = addresses(&status["podIPs"]);
            let client = Client { name, namespace };
            // After a reboot the status may still have the old address, which is now another pod's.
            let own = client.connect((*addresses.first().ok_or("no address")?, 80));
            let own = own.map_err(|why| format!("{why}: {status}"))?;
            if own.local_addr()?.ip() != addresses[0] {
                return Err(format!("the address is not the pod's: {status}").into());
            }
            luthier_lab::Outcome::Ok(Self { client, addresses })
        })
    }

    /// Returns port 80 of the first address.
    pub(super) fn http(&self) -> SocketAddr {
        (self.addresses[0], 80).into()
    }
}

impl Deref for Pod {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// A Service with port 8000, and a ClusterIP in each family of the cluster.
#[derive(Debug)]
pub(super) struct Service(Value);

impl Service {
    pub(super) const PORT: u16 = 8000;

    /// Creates a Service for all web servers. `spec` replaces fields of its spec.
    pub(super) fn create(testbed: &Testbed, name: &str, spec: Value) -> Self {
        let mut service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": name },
            "spec": {
                "selector": { "app": "web" },
                "ipFamilyPolicy": "PreferDualStack",
                "ports": [{ "port": Self::PORT, "targetPort": "http" }],
            },
        });
        for (field, value) in spec.as_object().unwrap() {
            service["spec"][field] = value.clone();
        }
        apply(testbed, &[service]);
        Self(object(testbed, "service", name))
    }

    pub(super) fn cluster_ips(&self) -> Vec<SocketAddr> {
        self.at(addresses(&self.0["spec"]["clusterIPs"]))
    }

    pub(super) fn node_port(&self) -> u16 {
        port(&self.0["spec"]["ports"][0]["nodePort"])
    }

    pub(super) fn health_check_port(&self) -> u16 {
        port(&self.0["spec"]["healthCheckNodePort"])
    }

    /// Waits until the load balancer has `count` addresses.
    #[track_caller]
    pub(super) fn ingress(&self, testbed: &Testbed, count: usize) -> Vec<SocketAddr> {
        let name = self.0["metadata"]["name"].as_str().unwrap();
        eventually(&format!("{name} has {count} addresses"), || {
            let status = &object(testbed, "service", name)["status"];
            let found = self.at(addresses(&status["loadBalancer"]["ingress"]));
            (found.len() == count)
                .then_some(found)
                .ok_or(status.clone())
        })
    }

    fn at(&self, addresses: Vec<IpAddr>) -> Vec<SocketAddr> {
        let port = port(&self.0["spec"]["ports"][0]["port"]);
        addresses.into_iter().map(|a| (a, port).into()).collect()
    }
}

fn port(number: &Value) -> u16 {
    number.as_u64().unwrap().try_into().unwrap()
}

/// Asserts that requests to `service` arrive at each of `pods`. After the first, none may fail.
/// Pods other than the client must see `source`, if that is given.
#[track_caller]
pub(super) fn assert_spans(
    client: &Client,
    service: SocketAddr,
    pods: &[Pod],
    source: Option<IpAddr>,
) {
    client.reach(service);
    let mut missing: BTreeSet<_> = pods.iter().map(|pod| &pod.name).collect();
    let what = format!("{} reaches all pods through {service}", client.name);
    eventually(&what, || {
        for _ in 0..pods.len() {
            let reply = client.ask(service);
            if let Some(source) = source.filter(|_| reply.pod != client.name) {
                assert_eq!(reply.source, source, "{what}: {reply:?}");
            }
            missing.remove(&reply.pod);
        }
        missing.first().map_or(Ok(()), |&pod| Err(pod))
    });
}
