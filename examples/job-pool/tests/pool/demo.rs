//! The program without arguments.

use crate::{PROGRAM, processes_with};
use luthier_lab::{Daemon, manual::block, output};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use std::{os::unix::process::CommandExt, process::Command};
use tempfile::{NamedTempFile, TempDir};

fn demo(temporary: &TempDir) -> Command {
    let mut command = Command::new(PROGRAM);
    command.env("TMPDIR", temporary.path()).process_group(0);
    command
}

fn assert_nothing_is_left(temporary: &TempDir) {
    assert_eq!(processes_with(temporary.path()), [""; 0]);
    assert_eq!(temporary.path().read_dir().unwrap().count(), 0);
}

#[test]
fn jobs_survive_the_leader_and_only_the_failing_one_runs_twice() {
    let temporary = TempDir::new().unwrap();
    let printed = output(&mut demo(&temporary)).unwrap();
    block("job-pool").assert_printed_in(&printed);

    let (logs, table) = printed.split_once("All jobs have ended").unwrap();
    assert!(
        logs.contains("step 3") && logs.contains("second attempt"),
        "{printed}"
    );
    for (job, attempts, result) in [
        ("count-1", "1", "counted"),
        ("count-2", "1", "counted"),
        ("routine-1", "1", "started"),
        ("routine-2", "1", "started"),
        ("urgent", "1", "started"),
        ("flaky", "2", "42"),
    ] {
        let row = table.lines().find(|row| row.starts_with(job)).unwrap();
        let cells = Vec::from_iter(row.split_whitespace());
        assert_eq!(
            [cells[2], cells[4], cells[5]],
            ["done", attempts, result],
            "{printed}"
        );
    }
    assert_nothing_is_left(&temporary);
}

#[test]
fn ctrl_c_during_the_start_or_with_running_jobs_leaves_nothing() {
    for moment in ["Starting three servers", "running"] {
        let temporary = TempDir::new().unwrap();
        let log = NamedTempFile::new().unwrap();
        let mut demo = Daemon::start(demo(&temporary), log.path(), moment).unwrap();

        // A terminal signals the whole group.
        killpg(Pid::from_raw(demo.id().cast_signed()), Signal::SIGINT).unwrap();

        assert!(!demo.wait());
        assert_nothing_is_left(&temporary);
    }
}
