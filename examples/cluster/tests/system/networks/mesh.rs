//! The WireGuard mesh: nodes behind NAT, traffic in the clear, and changes of a running cluster.

mod capture;
mod large;

use super::web::{self, Pod};
use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{Topology, manual::block};
use std::path::Path;

/// Returns a testbed for the mesh, which needs a TUN device if the kernel lacks WireGuard.
fn testbed(topology: Topology, programs: &[&str]) -> Testbed {
    assert!(
        Path::new("/dev/net/tun").exists(),
        "this test needs /dev/net/tun"
    );
    web::testbed(3, topology, programs)
}

/// Starts the server with the flags of the manual.
fn start_server(testbed: &mut Testbed) {
    let command = block("mesh-server").text;
    let flags = Vec::from_iter(command.split_whitespace().skip(2));
    testbed.cluster.start(0, &flags).unwrap();
}

/// Starts an encrypted cluster with a pod on each node.
fn start(testbed: &mut Testbed) -> [Pod; 3] {
    start_server(testbed);
    for host in [1, 2] {
        testbed.cluster.start(host, &[]).unwrap();
    }
    testbed.cluster.wait_until_ready().unwrap();
    Pod::start(testbed, [0, 1, 2])
}

/// Waits until each pod reaches each other one with its own address.
#[track_caller]
fn assert_connected(pods: &[Pod]) {
    for client in pods {
        for server in pods {
            let reply = client.reach(server.http());
            assert_eq!(reply.pod, server.name);
            assert_eq!(reply.source, client.addresses[0]);
        }
    }
}

/// Waits until the output of a script, which may fail, contains `expected`.
#[track_caller]
fn await_output(testbed: &Testbed, script: &str, expected: &str) -> String {
    eventually(&format!("`{script}` prints `{expected}`"), || {
        let output = testbed.sh(&format!("{script} 2>&1 || true"));
        check(output, |text| text.contains(expected))
    })
}
