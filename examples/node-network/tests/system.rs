//! The program that uses a node's network without a fleet.
#![allow(clippy::unwrap_used, reason = "tests")]

use luthier_lab::{Network, Topology, output, require};
use std::process::Command;
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_luthier-example-node-network");
const USER: &str = "4321";

fn assert_reaches_both_pods_as(user: &str) {
    require::root();
    require::programs(&["ip", "nft"]);
    let network = Network::enter_with(1, Topology::Link).unwrap();

    // The user may have no way to the program's own path.
    let directory = TempDir::with_prefix("service").unwrap();
    let program = directory.path().join("program");
    output(Command::new("cp").arg(PROGRAM).arg(&program)).unwrap();
    let owner = format!("{user}:{user}");
    output(
        Command::new("chown")
            .args(["-R", &owner])
            .arg(directory.path()),
    )
    .unwrap();

    let mut command = network.command(0);
    command.args(["setpriv", "--reuid", user, "--regid", user]);
    command.args(["--clear-groups", "--pdeathsig", "KILL", "env", "-C", "/"]);
    let printed = output(command.arg(program).arg(directory.path())).unwrap();

    assert!(printed.contains("led to left"), "{printed}");
    assert!(printed.contains("led to right"), "{printed}");
    let tables = output(network.command(0).args(["nft", "list", "tables"]));
    assert_eq!(tables.unwrap(), "");
}

#[test]
fn service_address_leads_to_each_of_its_pods_with_root() {
    assert_reaches_both_pods_as("0");
}

#[test]
fn service_address_leads_to_each_of_its_pods_without_root() {
    assert_reaches_both_pods_as(USER);
}
