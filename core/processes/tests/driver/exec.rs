//! Commands beside a run.

use crate::{Host, RUN, exit_code, program, shell, text_of};
use luthier_orchestrator::fleet::{Driver, DriverError, RunRequest, Stream};
use luthier_processes::{ProcessConfig, Processes};
use luthier_runtime::Output;
use tokio::io::AsyncReadExt;

async fn exec(driver: &Processes<ProcessConfig>, words: &[&str]) -> Result<Stream, DriverError> {
    let request = RunRequest::Exec(program(words).command);
    driver.open(RUN, request.into()).await
}

async fn running(host: &Host) -> Processes<ProcessConfig> {
    let job = program(&["sleep", "600"]).with_env("OWN", "value");
    host.driver().start(RUN, &job).await.unwrap();
    host.driver().with_exec()
}

#[tokio::test]
async fn command_in_an_adopted_run_has_its_directory_variables_input_and_exit_code() {
    let host = Host::new();
    let driver = running(&host).await;
    let script = r#"cat >file; echo "$OWN$CARGO_MANIFEST_DIR"; echo err >&2; exit 7"#;
    let stream = exec(&driver, &["sh", "-c", script]).await.unwrap();
    let session = stream.into_session(&host.env, RUN);
    assert!(session.input.send("input").await);

    let ended = session.collect().await.unwrap();
    assert_eq!(ended, (b"value\n".to_vec(), b"err\n".to_vec(), 7));
    let written = std::fs::read(driver.work_dir(RUN).join("file"));
    assert_eq!(written.unwrap(), b"input");
    driver.stop(RUN).await.unwrap();
}

#[tokio::test]
async fn large_output_arrives_whole_although_a_child_holds_the_pipe() {
    let host = Host::new();
    let driver = running(&host).await;
    let command = ["sh", "-c", "sleep 600 & head -c 5000000 /dev/zero"];
    let stream = exec(&driver, &command).await.unwrap();

    let session = stream.into_session(&host.env, RUN);
    let (stdout, _, code) = session.collect().await.unwrap();
    assert_eq!((stdout.len(), code), (5_000_000, 0));
    driver.stop(RUN).await.unwrap();
}

#[tokio::test]
async fn dropped_stream_ends_the_command_and_its_children_but_not_the_run() {
    let host = Host::new();
    let driver = running(&host).await;
    let (fifo, alive) = host.fifo();
    let script = r#"exec 3>"$0"; (sleep 60; echo survived >&3) & printf '>'; wait"#;
    let mut stream = exec(&driver, &["sh", "-c", script, &fifo]).await.unwrap();
    stream.read_u8().await.unwrap();

    drop(stream);
    assert_eq!(text_of(alive).await, "");
    assert_eq!(driver.detail(RUN)["ready"], true);
    driver.stop(RUN).await.unwrap();
}

#[tokio::test]
async fn stop_kills_a_command_whose_output_is_not_read() {
    let host = Host::new();
    let driver = running(&host).await;
    let (fifo, alive) = host.fifo();
    let command = ["sh", "-c", r#"exec yes 3>"$0""#, &fifo];
    let stream = exec(&driver, &command).await.unwrap();
    let mut session = stream.into_session(&host.env, RUN);
    assert!(matches!(
        session.output.next().await,
        Some(Output::Stdout(_))
    ));

    driver.stop(RUN).await.unwrap();
    assert_eq!(text_of(alive).await, "");
    assert_eq!(session.collect().await.unwrap().2, 137);
}

#[tokio::test]
async fn command_is_refused_without_the_option_a_program_or_a_live_run() {
    let host = Host::new();
    let driver = running(&host).await;
    let refusal = async |driver: &Processes<ProcessConfig>, words: &[&str]| {
        exec(driver, words).await.unwrap_err().to_string()
    };
    assert!(
        refusal(&host.driver(), &["true"])
            .await
            .contains("with_exec")
    );
    assert!(refusal(&driver, &[]).await.contains("is empty"));
    assert!(refusal(&driver, &["/no/such"]).await.contains("/no/such"));

    driver.stop(RUN).await.unwrap();
    assert!(refusal(&driver, &["true"]).await.contains("not running"));
    driver.start(RUN, &shell("true")).await.unwrap();
    exit_code(&driver).await;
    assert!(refusal(&driver, &["true"]).await.contains("not running"));
}
