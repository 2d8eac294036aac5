//! The commands for servers and agents.

use crate::{PROGRAM, until};
use luthier_lab::{Daemon, output};
use std::{net::SocketAddr, process::Command};
use tempfile::TempDir;

#[tokio::test]
async fn machines_are_listed_and_only_an_agent_can_be_forgotten_while_it_lives() {
    let directory = TempDir::new().unwrap();
    let command = |line: &str| {
        let mut command = Command::new(PROGRAM);
        command.current_dir(directory.path()).args(line.split(' '));
        command
    };
    let start = |line: &str, log: &str| {
        Daemon::start(command(line), &directory.path().join(log), "").unwrap()
    };

    let server = start("server --data-dir s --address 127.0.0.1:0", "s.log");
    let printed_address = || server.log().lines().find_map(|line| line.parse().ok());
    until("the server is ready", || printed_address().is_some()).await;
    let address: SocketAddr = printed_address().unwrap();
    let access = |role: &str| format!("--servers {address} --token-file s/{role}.token");
    let _agent = start(
        &format!("agent --name one --data-dir a {}", access("agent")),
        "a.log",
    );

    // It returns the words below a table's heading, or the error.
    let call = |line: &str| match output(&mut command(&format!("{line} {}", access("client")))) {
        Ok(table) => {
            Vec::from_iter(table.lines().skip(1).flat_map(str::split_whitespace)).join(" ")
        }
        Err(error) => error.to_string(),
    };
    until("the agent is healthy", || call("agents") == "one healthy").await;
    let row = format!("{address} leader true healthy");
    until("the server schedules", || call("servers") == row).await;

    for line in [
        format!("forget-server {address}"),
        format!("move-server {address} 127.0.0.2:7000"),
    ] {
        let error = call(&line);
        assert!(error.contains("restart it with the new address"), "{error}");
    }
    let listed = address.to_string();
    for (typo, known) in [
        ("forget-server 127.0.0.2:7000", listed.as_str()),
        ("move-server 127.0.0.2:7000 127.0.0.3:7000", listed.as_str()),
        ("release two", "one"),
        ("forget two", "one"),
    ] {
        let error = call(typo);
        assert!(error.contains(&format!("are [{known:?}]")), "{error}");
    }
    for (line, confirmation) in [("release one", "released"), ("forget one", "revoked")] {
        let printed = output(&mut command(&format!("{line} {}", access("client")))).unwrap();
        assert_eq!(printed.trim(), format!("{confirmation} the agent one"));
    }
    until("the agent is gone", || call("agents").is_empty()).await;
}
