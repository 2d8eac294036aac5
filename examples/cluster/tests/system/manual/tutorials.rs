//! The tutorials of `docs/start` that consist of commands. `programs.rs` has the others.
//!
//! Each leaves its cluster to the caller, which runs further examples on it.

use super::machines::Machine;
use crate::applications::nginx;
use luthier_lab::{Daemon, manual::block};

pub(super) const CLUSTER_READY: &str = "The cluster is ready";
pub(super) const SERVER_READY: &str = "the administrator's kubeconfig";

/// Follows `first-cluster.md`, and returns the cluster of its second start.
pub(super) fn first_cluster(a: &Machine<'_>) -> Daemon {
    let mut cluster = a.start(&block("first-up"), CLUSTER_READY);
    assert!(a.run(&block("first-pod")).ends_with("Welcome"));

    let seen = a.run(&block("first-look"));
    for part in ["nameserver 10.43.0.10", "Nodes"] {
        assert!(seen.contains(part), "no {part} in {seen}");
    }

    cluster.signal("INT");
    assert!(cluster.wait());

    // The README's `cargo run` starts the binary without arguments.
    let cluster = a.spawn("luthier", CLUSTER_READY);
    a.sh("until curl --max-time 1 127.0.0.1:30001 | grep Welcome; do sleep 0.2; done");
    cluster
}

/// Follows `application.md`.
pub(super) fn application(a: &Machine<'_>) {
    a.run(&block("app-chart"));
    a.file("shop/templates/shop.yaml", block("app-template").text);

    let installed = a.run(&block("app-install"));
    assert!(installed.ends_with("\nHello\n"), "{installed}");
    let upgraded = a.run(&block("app-upgrade"));
    assert!(upgraded.ends_with("\nHello\nAgain\n"), "{upgraded}");

    a.run(&block("app-remove"));
    a.sh("while ls -d luthier-data/storage/*_default_shop; do sleep 0.2; done");
}

/// Follows `three-machines.md` until the server on `a` is lost, and returns the other two.
pub(super) fn three_machines([a, b, c]: [&Machine<'_>; 3]) -> [Daemon; 2] {
    let image = nginx("Welcome").archive("docker.io/library/nginx:latest");
    let image = image.unwrap();
    for machine in [a, b, c] {
        machine.file("luthier-data/images/nginx.tar", &image);
    }

    let mut first = a.start(&block("first-server"), SERVER_READY);
    let others = [b, c].map(|machine| {
        let printed = a.run(&block("add-server"));
        let join = printed.lines().find(|line| line.contains("--token"));
        machine.spawn(join.unwrap(), SERVER_READY)
    });
    c.run(&block("three-pods"));
    c.sh("until [ $(luthier member list | grep -c ' true ') = 3 ]; do sleep 0.2; done");

    first.signal("INT");
    assert!(first.wait());
    b.run(&block("after-failure"));
    c.sh("kubectl get configmap survived");
    others
}
