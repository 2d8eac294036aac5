//! The driver, without a fleet.

use crate::{PROGRAM, processes_with};
use async_trait::async_trait;
use futures::StreamExt;
use luthier::fleet::{
    Driver, DriverError, Env, State,
    testing::{Fixture, verify},
};
use luthier_example_job_pool::{Job, Processes};
use nix::{
    sys::{
        signal::{Signal, kill},
        stat::Mode,
    },
    unistd::{Pid, mkfifo},
};
use serde_json::json;
use std::{fs, path::Path};
use tempfile::TempDir;
use tokio::{io::AsyncReadExt, net::unix::pipe};

const RUN: &str = "job-1-1";

struct Host {
    env: Env,
    directory: TempDir,
}

impl Host {
    fn new() -> Self {
        Self {
            env: Env::real(),
            directory: TempDir::new().unwrap(),
        }
    }

    fn driver(&self) -> Processes {
        Processes::new(&self.env, self.directory.path(), PROGRAM.into()).unwrap()
    }
}

#[async_trait]
impl Fixture<Job> for Host {
    async fn open(&self) -> Result<Box<dyn Driver<Job>>, DriverError> {
        Ok(Box::new(self.driver()))
    }

    fn lasting(&self) -> Job {
        program(&["sleep", "600"])
    }

    fn exiting(&self) -> Option<(Job, i32)> {
        Some((Job::shell("sleep 0.3; exit 3"), 3))
    }

    fn unstartable(&self) -> Option<Job> {
        Some(program(&["/no/such/program"]))
    }

    async fn instances(&self, id: &str) -> Result<Option<Vec<String>>, DriverError> {
        Ok(Some(supervisors_of(
            &self.directory.path().join("runs").join(id),
        )))
    }
}

/// Returns the children of this process that have the run's FIFO as their standard input.
fn supervisors_of(run_dir: &Path) -> Vec<String> {
    let own = format!("PPid:\t{}\n", std::process::id());
    let mut ids = crate::process_ids();
    ids.retain(|id| {
        fs::read_link(format!("/proc/{id}/fd/0")).is_ok_and(|input| input.starts_with(run_dir))
            && fs::read_to_string(format!("/proc/{id}/status")).is_ok_and(|it| it.contains(&own))
    });
    ids
}

fn program(words: &[&str]) -> Job {
    Job {
        command: words.iter().copied().map(String::from).collect(),
        ..Job::default()
    }
}

async fn exit_code(driver: &Processes) -> i32 {
    let mut changes = driver.changes();
    loop {
        if let State::Exited(code) = driver.list().await.unwrap()[RUN] {
            return code;
        }
        changes.next().await;
    }
}

async fn whole_log(driver: &Processes) -> String {
    let mut stream = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    let mut log = String::new();
    stream.read_to_string(&mut log).await.unwrap();
    log
}

#[tokio::test]
async fn driver_passes_the_contract() {
    let host = Host::new();
    verify(&host.env, &host).await.assert_passed();
}

#[tokio::test]
async fn next_agent_finds_the_code_the_result_and_the_log_of_an_ended_job() {
    let host = Host::new();
    let first = host.driver();
    let job = Job::shell(r#"echo out; echo err >&2; echo 42 >"$JOB_RESULT"; exit 3"#);
    first.start(RUN, &job).await.unwrap();
    exit_code(&first).await;
    drop(first);

    let next = host.driver();
    assert_eq!(exit_code(&next).await, 3);
    assert_eq!(next.detail(RUN), "42");
    assert!(!next.blames_machine(RUN));
    next.stop(RUN).await.unwrap();
    assert_eq!(whole_log(&next).await, "out\nerr\n");
}

#[tokio::test]
async fn missing_program_is_blamed_on_the_machine() {
    let host = Host::new();
    let driver = host.driver();
    let job = program(&["/no/such/program"]);
    driver.start(RUN, &job).await.unwrap();

    assert_eq!(exit_code(&driver).await, 125);
    assert!(driver.blames_machine(RUN));
}

#[tokio::test]
async fn log_is_followed_while_the_job_runs_and_a_stop_ends_its_children() {
    let host = Host::new();
    let driver = host.driver();
    let job = Job::shell("sleep 600 & trap 'wait; echo bye' TERM; printf '>'; wait");
    driver.start(RUN, &job).await.unwrap();

    let mut stream = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'>');
    assert_ne!(processes_with(host.directory.path()), [""; 0]);
    driver.stop(RUN).await.unwrap();

    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.unwrap();
    assert!(rest.ends_with("bye\n"), "{rest}");
    assert_eq!(processes_with(host.directory.path()), [""; 0]);
}

#[tokio::test]
async fn job_and_its_children_end_with_a_killed_supervisor() {
    let host = Host::new();
    let driver = host.driver();
    let fifo = host.directory.path().join("alive");
    mkfifo(&fifo, Mode::S_IRWXU).unwrap();
    let mut alive = pipe::OpenOptions::new().open_receiver(&fifo).unwrap();
    let script = r#"exec 3>"$0"; (sleep 60; echo survived >&3) & printf '>'; wait"#;
    let job = program(&["sh", "-c", script, fifo.to_str().unwrap()]);
    driver.start(RUN, &job).await.unwrap();
    let mut log = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    assert_eq!(log.read_u8().await.unwrap(), b'>');

    let supervisors = supervisors_of(host.directory.path());
    let supervisor = Pid::from_raw(supervisors[0].parse().unwrap());
    kill(supervisor, Signal::SIGKILL).unwrap();

    assert_eq!(exit_code(&driver).await, 125);
    let mut last_words = String::new();
    alive.read_to_string(&mut last_words).await.unwrap();
    assert_eq!(last_words, "");
}

#[tokio::test]
async fn oversized_log_is_cut_and_an_oversized_result_fails_the_job() {
    let host = Host::new();
    let driver = host.driver();
    let job = Job::shell(r#"head -c 17000000 /dev/zero; seq 1000 >"$JOB_RESULT""#);
    driver.start(RUN, &job).await.unwrap();

    assert_eq!(exit_code(&driver).await, 125);
    assert!(driver.exit_message(RUN).unwrap().contains("2048 bytes"));
    assert!(whole_log(&driver).await.ends_with("was dropped]\n"));
}
