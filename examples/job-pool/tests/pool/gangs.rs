//! Gangs and queues.

use crate::{PROGRAM, until};
use luthier::fleet::{Policy, Restart, Spec};
use luthier_example_job_pool::Job;
use luthier_lab::{Daemon, output};
use std::{net::SocketAddr, process::Command, time::Duration};
use tempfile::TempDir;

#[test]
fn job_that_was_stored_without_a_queue_or_a_gang_keeps_its_json_and_its_policy() {
    let stored = r#"{"priority":5,"retries":2,"command":["true"]}"#;
    let job: Job = serde_json::from_str(stored).unwrap();
    let policy = Policy::new()
        .with_restart(Restart::OnFailure)
        .with_restart_limit(2)
        .with_expiry(Duration::from_secs(86_400));

    assert_eq!(serde_json::to_string(&job).unwrap(), stored);
    assert_eq!(job.policy(), policy);
}

#[test]
fn members_of_a_large_gang_are_named_in_the_order_of_their_ranks() {
    let members = Job::shell("true").into_gang("train", 11);
    assert!(members.is_sorted_by_key(|(name, _)| name.clone()));
    assert_eq!([&members[0].0, &members[10].0], ["train-00", "train-10"]);
}

#[tokio::test]
async fn gang_takes_no_slot_until_all_fit_and_its_members_know_their_ranks() {
    let directory = TempDir::new().unwrap();
    let command = |line: &str| {
        let mut command = Command::new(PROGRAM);
        command.current_dir(directory.path()).args(line.split(' '));
        command
    };
    let start = |line: &str, log: &str| {
        Daemon::start(command(line), &directory.path().join(log), "").unwrap()
    };

    let server = start(
        "server --data-dir s --address 127.0.0.1:0 --queue vision",
        "s.log",
    );
    let printed_address = || server.log().lines().find_map(|line| line.parse().ok());
    until("the server is ready", || printed_address().is_some()).await;
    let address: SocketAddr = printed_address().unwrap();
    let access = |role: &str| format!("--servers {address} --token-file s/{role}.token");
    let agent = |name: &str| {
        let line = format!("agent --name {name} --data-dir {name} {}", access("agent"));
        start(&line, &format!("{name}.log"))
    };
    let call = |line: &str| output(&mut command(&format!("{line} {}", access("client")))).unwrap();
    let submit = |flags: &str| {
        let mut submit = command(&format!("submit {flags} {} -- sh -c", access("client")));
        output(submit.arg(r#"echo "$LUTHIER_RANK of $LUTHIER_PEERS" >"$JOB_RESULT""#))
    };

    for (flags, expected) in [
        ("a --gang 65", "1..=64"),
        ("a --gang 2 --queue typo", "no queue \"typo\""),
    ] {
        let error = submit(flags).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    // The later job gets the only slot.
    let _one = agent("one");
    submit("train --gang 2 --queue vision").unwrap();
    submit("single --queue vision").unwrap();
    call("wait single");
    let table = call("list");
    assert_eq!(table.matches(" waiting ").count(), 2, "{table}");

    let _two = agent("two");
    let first = call("wait train-0");
    let peers = first.trim().strip_prefix("0 of ").unwrap();
    assert!(["one,two", "two,one"].contains(&peers), "{peers}");
    assert_eq!(call("wait train-1").trim(), format!("1 of {peers}"));
}
