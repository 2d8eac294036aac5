//! The life of a run.

use crate::{Host, RUN, exit_code, program, shell, whole_log};
use async_trait::async_trait;
use luthier_containers::logs::LogOptions;
use luthier_orchestrator::fleet::{
    Driver, DriverError, RunRequest,
    testing::{Fixture, verify},
};
use luthier_processes::{ProcessConfig, Processes};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use std::{fs, path::Path, time::Duration};
use tokio::io::AsyncReadExt;

#[async_trait]
impl Fixture<ProcessConfig> for Host {
    async fn open(&self) -> Result<Box<dyn Driver<ProcessConfig>>, DriverError> {
        Ok(Box::new(self.driver()))
    }

    fn lasting(&self) -> ProcessConfig {
        program(&["sleep", "600"])
    }

    fn exiting(&self) -> Option<(ProcessConfig, i32)> {
        Some((shell("sleep 0.3; exit 3"), 3))
    }

    fn unstartable(&self) -> Option<ProcessConfig> {
        Some(program(&["/no/such/program"]))
    }

    fn updated(&self) -> Option<ProcessConfig> {
        Some(self.lasting())
    }

    fn request(&self) -> Option<Value> {
        Some(RunRequest::Logs(LogOptions::default().with_follow(true)).into())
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
    let mut ids = process_ids();
    ids.retain(|id| {
        fs::read_link(format!("/proc/{id}/fd/0")).is_ok_and(|input| input.starts_with(run_dir))
            && fs::read_to_string(format!("/proc/{id}/status")).is_ok_and(|it| it.contains(&own))
    });
    ids
}

/// Returns the IDs of the processes that have `path` in their environment.
fn processes_with(path: &Path) -> Vec<String> {
    let has_path = |id: &String| {
        let variables = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        String::from_utf8_lossy(&variables).contains(path.to_str().unwrap())
    };
    process_ids().into_iter().filter(has_path).collect()
}

fn process_ids() -> Vec<String> {
    let ids = luthier_fstree::names(Path::new("/proc")).unwrap();
    ids.into_iter()
        .map(|id| id.into_string().unwrap())
        .collect()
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
    let job = shell(r#"echo out; echo err >&2; echo 42 >"$JOB_RESULT"; exit 3"#);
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
    let job = shell("sleep 600 & trap 'wait; echo bye' TERM; printf '>'; wait");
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
    let (fifo, mut alive) = host.fifo();
    let script = r#"exec 3>"$0"; (sleep 60; echo survived >&3) & printf '>'; wait"#;
    let job = program(&["sh", "-c", script, &fifo]);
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
    let job = shell(r#"head -c 17000000 /dev/zero; seq 1000 >"$JOB_RESULT""#);
    driver.start(RUN, &job).await.unwrap();

    assert_eq!(exit_code(&driver).await, 125);
    assert!(driver.exit_message(RUN).unwrap().contains("2048 bytes"));
    assert!(whole_log(&driver).await.ends_with("was dropped]\n"));
}

#[tokio::test]
async fn start_without_an_entry_point_names_it_and_leaves_no_run() {
    let host = Host::new();
    let driver = Processes::new(&host.env, host.directory.path()).unwrap();

    let error = driver.start(RUN, &shell("true")).await.unwrap_err();
    assert!(error.to_string().contains("run_if_asked()"), "{error}");
    assert!(host.driver().list().await.unwrap().is_empty());
}

#[test]
fn supervise_without_the_fifo_as_input_is_left_to_main() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("control"), "").unwrap();
    let mut command = std::process::Command::new(crate::SUPERVISOR);
    let output = command
        .arg("supervise")
        .arg(directory.path())
        .output()
        .unwrap();
    assert!(output.stderr.starts_with(b"this program is started by"));
}

#[tokio::test]
async fn run_gets_its_variables_and_only_the_selected_ones_of_the_agent() {
    let host = Host::new();
    let job = program(&["/usr/bin/env"]).with_env("OWN", "a=b");
    let own = format!(
        "JOB_RESULT={}\nOWN=a=b\n",
        host.run_dir().join("result").display()
    );

    // The test runner sets this variable.
    let variable = "CARGO_MANIFEST_DIR";
    let inherited = format!("{variable}={}\n", std::env::var(variable).unwrap());
    let driver = host.driver().with_inherited_env(|name| name == variable);
    driver.start(RUN, &job).await.unwrap();
    assert_eq!(whole_log(&driver).await, inherited + &own);
    driver.stop(RUN).await.unwrap();

    let driver = host.driver();
    driver.start(RUN, &job).await.unwrap();
    let log = whole_log(&driver).await;
    assert!(log.contains("\nPATH=") && !log.contains(variable), "{log}");
}

#[tokio::test]
async fn invalid_config_fails_the_run_and_not_the_machine() {
    let host = Host::new();
    let driver = host.driver();
    for (job, reason) in [
        (program(&[]), "the command is empty"),
        (program(&["echo", "\0"]), "the command contains NUL"),
        (shell("").with_env("A=B", ""), "the variable name"),
        (shell("").with_env("A", "\0"), "A contains NUL"),
        (shell("").with_env("JOB_RESULT", ""), "only the driver"),
        (shell("").with_stop_grace(Duration::MAX), "exceeds a day"),
    ] {
        driver.start(RUN, &job).await.unwrap();
        assert_eq!(exit_code(&driver).await, 125);
        let message = driver.exit_message(RUN).unwrap();
        assert!(message.contains(reason), "{message}");
        assert!(!driver.blames_machine(RUN));
        driver.stop(RUN).await.unwrap();
    }
}

#[tokio::test]
async fn run_that_ignores_sigterm_is_killed_after_its_own_grace() {
    let host = Host::new();
    let driver = host.driver();
    // With the default grace, it would get to its last words.
    let job = shell("trap '' TERM; printf '>'; sleep 4; echo late");
    let job = job.with_stop_grace(Duration::from_millis(10));
    driver.start(RUN, &job).await.unwrap();
    let mut log = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    assert_eq!(log.read_u8().await.unwrap(), b'>');

    driver.stop(RUN).await.unwrap();
    assert_eq!(whole_log(&driver).await, ">");
}

#[tokio::test]
async fn update_keeps_a_ready_run_only_if_its_config_is_equal_also_after_a_restart() {
    let host = Host::new();
    let job = host.lasting().with_env("A", "1");
    host.driver().start(RUN, &job).await.unwrap();

    let next = host.driver();
    assert!(next.update(RUN, &job).await.unwrap());
    for other in [
        shell("sleep 600").with_env("A", "1"),
        job.clone().with_env("A", "2"),
        job.clone().with_stop_grace(Duration::ZERO),
    ] {
        assert!(!next.update(RUN, &other).await.unwrap(), "{other:?}");
    }
    assert_eq!(next.detail(RUN), json!({ "ready": true }));
    next.stop(RUN).await.unwrap();
}

#[tokio::test]
async fn run_finds_the_files_that_were_put_in_its_directory() {
    let host = Host::new();
    let driver = host.driver();
    fs::create_dir_all(driver.work_dir(RUN)).unwrap();
    fs::write(driver.work_dir(RUN).join("input"), "given").unwrap();

    driver.start(RUN, &shell("cat input")).await.unwrap();
    assert_eq!(whole_log(&driver).await, "given");
    assert_eq!(driver.detail(RUN), Value::Null);
}

#[tokio::test]
async fn update_with_the_same_configuration_keeps_a_run_that_has_just_exited() {
    let host = Host::new();
    let driver = host.driver();
    driver.start(RUN, &shell("exit 3")).await.unwrap();
    exit_code(&driver).await;

    assert!(driver.update(RUN, &shell("exit 3")).await.unwrap());
}

#[tokio::test]
async fn directory_that_was_only_filled_is_no_run_and_starts_with_its_files() {
    let host = Host::new();
    let work = host.driver().work_dir(RUN);
    std::fs::create_dir_all(&work).unwrap();
    std::fs::write(work.join("input"), "").unwrap();
    std::fs::write(host.run_dir().with_file_name(".DS_Store"), "").unwrap();

    let restarted = host.driver();
    assert!(restarted.list().await.unwrap().is_empty());
    restarted.start(RUN, &shell("test -f input")).await.unwrap();
    assert_eq!(exit_code(&restarted).await, 0);
}

#[tokio::test]
async fn run_is_in_another_session_and_its_files_are_private() {
    use nix::unistd::{Pid, getsid};
    use std::os::unix::fs::PermissionsExt;
    let host = Host::new();
    let driver = host.driver();
    driver
        .start(RUN, &shell("echo $$; exec sleep 600"))
        .await
        .unwrap();
    let mut log = driver.open(RUN, json!({ "follow": true })).await.unwrap();
    let mut line = [0; 16];
    let length = log.read(&mut line).await.unwrap();
    let pid = str::from_utf8(&line[..length])
        .unwrap()
        .trim()
        .parse()
        .unwrap();

    let session = getsid(Some(Pid::from_raw(pid)));
    driver.stop(RUN).await.unwrap();

    assert_ne!(session.unwrap(), getsid(None).unwrap());
    for folder in ["runs", "logs"] {
        let metadata = host.directory.path().join(folder).metadata().unwrap();
        assert_eq!(metadata.permissions().mode() & 0o077, 0);
    }
}
