//! The clean-up after a test with real containers ends or is killed.

use super::{
    start, start_with_web,
    user::{User, block_on, files_of_nodes, is_copy, list, run_to_end, unprivileged},
};
use crate::fixtures::HANG_TIMEOUT;
use luthier::{env::Env, testing::Result};
use nix::{
    sys::signal::{Signal, kill, killpg},
    unistd::Pid,
};
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    process::{Child, Stdio},
    time::Duration,
};

const RUNNING: &str = "the pod runs";
/// The variable that makes the copy of a test start a cluster and end, in place of being killed.
const IS_SUCCESSOR: &str = "LUTHIER_TEST_IS_SUCCESSOR";

#[derive(Clone, Debug, PartialEq)]
struct Process {
    pid: i32,
    name: String,
    start_time: String,
}

/// Returns the processes that have not exited, each with its parent's PID (proc_pid_stat(5)).
fn processes() -> Vec<(Process, i32)> {
    let parse = |stat: String| {
        let (start, rest) = stat.rsplit_once(") ")?;
        let (pid, name) = start.split_once(" (")?;
        let fields = Vec::from_iter(rest.split(' '));
        let process = Process {
            pid: pid.parse().ok()?,
            name: name.to_owned(),
            start_time: fields[19].to_owned(),
        };
        (fields[0] != "Z").then_some((process, fields[1].parse().ok()?))
    };
    let stats = list("/proc".as_ref()).into_iter();
    let stats = stats.filter_map(|dir| fs::read_to_string(dir.join("stat")).ok());
    stats.filter_map(parse).collect()
}

fn descendants(root: u32) -> Vec<Process> {
    let all = processes();
    let mut found = Vec::new();
    let mut parents = vec![root.cast_signed()];
    while let Some(parent) = parents.pop() {
        for (child, _) in all.iter().filter(|(_, of)| *of == parent) {
            parents.push(child.pid);
            found.push(child.clone());
        }
    }
    found
}

fn survivors(among: &[Process]) -> Vec<Process> {
    let all = processes().into_iter().map(|(process, _)| process);
    all.filter(|process| among.contains(process)).collect()
}

fn assert_all_end(processes: &[Process]) {
    block_on(async || {
        let env = Env::real();
        let deadline = env.now() + HANG_TIMEOUT;
        while !survivors(processes).is_empty() && env.now() < deadline {
            env.sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(survivors(processes), []);
        Ok(())
    });
}

async fn run_until_killed() -> Result {
    let _cluster = start_with_web("hello").await?;
    println!("{RUNNING}");
    // Until the end of its input, so that it does not outlive a test that fails.
    let read = || std::io::stdin().lines().count();
    Env::real().blocking(read).await?;
    Ok(())
}

/// Starts the current test as `user`, and returns once its pod runs.
fn start_victim(user: &User) -> (Child, Vec<Process>) {
    let mut command = user.this_test();
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut test = command.process_group(0).spawn().unwrap();
    let mut lines = BufReader::new(test.stdout.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains(RUNNING)));

    let node = descendants(test.id());
    assert!(node.iter().any(|p| p.name == "busybox"), "{node:?}");
    assert_eq!(files_of_nodes(&user.cache()).len(), 2);
    (test, node)
}

#[test]
fn kill_9_of_a_test_and_its_group_leaves_no_process_mount_or_folder() {
    if is_copy() {
        return block_on(run_until_killed);
    }
    let user = User::new();
    let (mut test, node) = start_victim(&user);

    killpg(Pid::from_raw(test.id().cast_signed()), Signal::SIGKILL).unwrap();
    test.wait().unwrap();
    assert_all_end(&node);
    assert!(files_of_nodes(&user.cache()).is_empty());
    // Those in the node's own mount namespaces have ended with its processes.
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(user.cache().to_str().unwrap()));
}

#[test]
fn kill_9_of_the_keeper_ends_the_pods_and_the_next_test_removes_the_files() {
    if std::env::var_os(IS_SUCCESSOR).is_some() {
        return block_on(async || start().await.map(drop));
    }
    if is_copy() {
        return block_on(run_until_killed);
    }
    let user = User::new();
    let (mut test, node) = start_victim(&user);

    // The test's only child.
    assert_eq!(node[0].name, "luthier-keeper");
    kill(Pid::from_raw(node[0].pid), Signal::SIGKILL).unwrap();
    assert_all_end(&node);
    test.kill().unwrap();
    test.wait().unwrap();
    assert_eq!(files_of_nodes(&user.cache()).len(), 2);

    let mut successor = user.this_test();
    successor.env(IS_SUCCESSOR, "1");
    run_to_end(successor);
    assert!(files_of_nodes(&user.cache()).is_empty());
}

#[test]
fn cluster_leaves_the_process_of_the_test_as_it_was() {
    let state = || {
        let status = fs::read_to_string("/proc/thread-self/status").unwrap();
        let fields = [
            "Umask", "Uid", "Gid", "Groups", "Cap", "SigIgn", "SigCgt", "SigBlk",
        ];
        let lines = status.lines().map(str::to_owned);
        let lines = lines.filter(|line| fields.iter().any(|field| line.starts_with(field)));
        let namespaces = list("/proc/thread-self/ns".as_ref()).into_iter();
        let namespaces = namespaces.map(|link| fs::read_link(link).unwrap());
        let cgroup = fs::read_to_string("/proc/self/cgroup").unwrap();
        (Vec::from_iter(lines), Vec::from_iter(namespaces), cgroup)
    };
    unprivileged(async || {
        let before = state();
        let c = start_with_web("hello").await?;
        assert_eq!(state(), before);

        let node = descendants(std::process::id());
        assert!(node.iter().any(|p| p.name == "busybox"), "{node:?}");
        drop(c);
        assert_eq!(survivors(&node), []);
        assert_eq!(state(), before);
        Ok(())
    });
}
