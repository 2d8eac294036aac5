//! Directories that another release, or a reboot, has left.

use crate::{Host, RUN, SUPERVISOR, exit_code, shell, whole_log};
use luthier_orchestrator::fleet::{Driver, State};
use luthier_processes::{ProcessConfig, Processes};
use nix::{sys::stat::Mode, unistd::mkfifo};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io,
};
use tokio::{io::AsyncReadExt, process::Command};

/// Creates a run's files as the job pool of 0.1 does, and returns its log.
fn released_run(host: &Host, log: &str) -> File {
    fs::create_dir_all(host.run_dir().join("work")).unwrap();
    mkfifo(
        &host.run_dir().join("control"),
        Mode::S_IRUSR | Mode::S_IWUSR,
    )
    .unwrap();

    let logs = host.directory.path().join("logs");
    fs::create_dir_all(&logs).unwrap();
    fs::write(logs.join(RUN), log).unwrap();
    File::options().append(true).open(logs.join(RUN)).unwrap()
}

#[tokio::test]
async fn ended_run_of_the_released_pool_keeps_its_code_result_and_log() {
    for outcome in [
        r#"{"code":3,"message":null,"result":"42"}"#,
        r#"{"code":3,"message":null,"result":"42","blames_machine":false}"#,
    ] {
        let host = Host::new();
        released_run(&host, "thinking\n");
        fs::write(host.run_dir().join("result"), "42\n").unwrap();
        fs::write(host.run_dir().join("outcome.json"), outcome).unwrap();

        let driver = host.driver();
        assert_eq!(driver.list().await.unwrap()[RUN], State::Exited(3));
        assert_eq!(driver.detail(RUN), "42");
        driver.stop(RUN).await.unwrap();
        assert!(!host.run_dir().exists());
        assert_eq!(whole_log(&driver).await, "thinking\n");
    }
}

#[tokio::test]
async fn run_that_a_released_agent_starts_is_adopted_but_not_updated() {
    let host = Host::new();
    let log = released_run(&host, "");
    let control = host.run_dir().join("control");
    let job = shell("trap 'echo bye; exit' TERM; sleep 600 & printf '>'; wait");
    let mut supervisor = Command::new(SUPERVISOR)
        .arg("supervise")
        .arg(host.run_dir())
        .arg("--")
        .args(&job.command)
        .stdin(
            File::options()
                .read(true)
                .write(true)
                .open(control)
                .unwrap(),
        )
        .stdout(log)
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let driver = host.driver();
    let mut log = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    assert_eq!(log.read_u8().await.unwrap(), b'>');
    assert_eq!(driver.list().await.unwrap()[RUN], State::Running(vec![]));
    assert!(!driver.update(RUN, &job).await.unwrap());

    driver.stop(RUN).await.unwrap();
    assert!(supervisor.wait().await.unwrap().success());
    assert_eq!(whole_log(&driver).await, ">bye\n");
}

#[tokio::test]
async fn run_that_a_power_cut_has_ended_exits_with_125_and_is_never_ready() {
    let host = Host::new();
    released_run(&host, "");
    fs::write(host.run_dir().join("config"), "").unwrap();

    let driver = host.driver();
    assert_eq!(driver.detail(RUN), Value::Null);
    assert_eq!(exit_code(&driver).await, 125);
    assert!(driver.exit_message(RUN).unwrap().contains("reboot"));
}

#[tokio::test]
async fn run_of_a_newer_release_is_refused_and_kept() {
    let host = Host::new();
    released_run(&host, "");
    let config = host.run_dir().join("config");
    fs::write(&config, "luthier-process 3\n{}").unwrap();

    let error = Processes::<ProcessConfig>::new(&host.env, host.directory.path()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    assert!(config.exists());
}
