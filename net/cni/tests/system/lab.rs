//! Test support: network namespaces and the reference plugins.

use crate::node::Node;
use luthier_lab::{namespace::Namespace, require};
use luthier_net::{AttachKey, AttachRequest, AttachTarget};
use serde_json::{Value, json};
use std::{fs, path::Path};

pub(super) use luthier_lab::namespace::sh;

pub(super) const DEBIAN: &str = "/usr/lib/cni";

/// Runs `test` in a new network namespace, with the reference plugins in `plugins`.
pub(super) fn isolated(plugins: &Path, test: impl AsyncFnOnce(Node) + Send) {
    require::root();
    require::programs(&["ip", "iptables", "tc"]);
    require::program(plugins.join("bridge").to_str().unwrap());

    Host::new().enter(|| {
        sh("ip link set lo up");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        runtime.block_on(test(Node::new(plugins)));
    });
}

impl Node {
    /// Returns the configuration of `program` with addresses from host-local.
    pub(super) fn main_plugin(&self, program: &str) -> Value {
        json!({
            "type": program, "isGateway": true, "master": "uplink",
            "capabilities": {"ipRanges": true, "ips": true},
            "ipam": {"type": "host-local", "dataDir": self.path("ipam")},
        })
    }

    /// Returns the addresses that host-local has reserved.
    pub(super) fn reserved(&self) -> Vec<String> {
        let files = fs::read_dir(self.path("ipam/pods")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let mut names = Vec::from_iter(names.filter(|name| !name.starts_with('l')));
        names.sort();
        names
    }
}

/// A network namespace.
#[derive(Debug)]
pub(super) struct Host(Namespace);

impl Host {
    pub(super) fn new() -> Self {
        Self(Namespace::create(""))
    }

    pub(super) fn place(&self) -> AttachTarget {
        AttachTarget::Netns(self.0.path().into())
    }

    pub(super) fn request(&self, name: &str) -> AttachRequest {
        AttachRequest::new(AttachKey::new("pods", name, "eth0"), self.place())
    }

    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.enter(work)
    }
}
