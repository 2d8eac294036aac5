//! The options of a request for a log.

use crate::{Host, RUN, exit_code, shell, text_of};
use luthier_containers::logs::{LogOptions, OutputStream};
use luthier_env::WallTime;
use luthier_orchestrator::fleet::{Driver, RunRequest};
use std::{
    fs,
    time::{Duration, UNIX_EPOCH},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn tail_and_limit_select_a_part_of_the_log() {
    let host = Host::new();
    let driver = host.driver();
    let long = "x".repeat(100_000) + "\nb\n";
    let whole = format!("a\n{long}");
    for (log, tail, limit, expected) in [
        ("a\nb\nc\n", Some(2), None, "b\nc\n"),
        ("a\nb\nc", Some(2), None, "b\nc"),
        ("a\n\n\n", Some(2), None, "\n\n"),
        ("a\nb\n", Some(0), None, ""),
        ("a\nb\n", Some(u64::MAX), None, "a\nb\n"),
        ("", Some(1), None, ""),
        ("a\nb\nc\n", None, Some(3), "a\nb"),
        ("a\nb\nc\n", Some(2), Some(1), "b"),
        (&whole, Some(2), None, &long),
    ] {
        fs::write(host.directory.path().join("logs").join(RUN), log).unwrap();
        let options = LogOptions::default().with_tail(tail).with_limit(limit);
        let stream = driver.open(RUN, RunRequest::Logs(options).into()).await;
        assert_eq!(text_of(stream.unwrap()).await, expected);
    }
}

#[tokio::test]
async fn followed_log_outlasts_the_clients_input_and_ends_at_its_limit() {
    let host = Host::new();
    let driver = host.driver();
    let job = shell("mkfifo go; printf '>'; cat go; sleep 600");
    driver.start(RUN, &job).await.unwrap();

    let options = LogOptions::default().with_follow(true).with_limit(4);
    let request = RunRequest::Logs(options).into();
    let mut log = driver.open(RUN, request).await.unwrap();
    log.shutdown().await.unwrap();
    assert_eq!(log.read_u8().await.unwrap(), b'>');
    let go = driver.work_dir(RUN).join("go");
    tokio::fs::write(go, "abcdef").await.unwrap();

    assert_eq!(text_of(log).await, "abc");
    driver.stop(RUN).await.unwrap();
}

#[tokio::test]
async fn options_that_need_times_or_separate_streams_are_refused_by_name() {
    let host = Host::new();
    let driver = host.driver();
    driver.start(RUN, &shell("echo text")).await.unwrap();
    exit_code(&driver).await;

    let all = LogOptions::default;
    for (options, name) in [
        (all().with_timestamps(true), "`timestamps`"),
        (all().with_since(WallTime(1)), "`since`"),
        (all().with_stream(OutputStream::Stderr), "`stream`"),
    ] {
        let request = RunRequest::Logs(options).into();
        let error = driver.open(RUN, request).await.unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[tokio::test]
async fn logs_of_the_last_hundred_ended_runs_are_kept_across_a_restart() {
    let host = Host::new();
    let logs = host.directory.path().join("logs");
    let live = host.driver();
    live.start(RUN, &shell("true")).await.unwrap();
    exit_code(&live).await;
    for number in 0..100 {
        let log = fs::File::create(logs.join(format!("old-{number}"))).unwrap();
        log.set_modified(UNIX_EPOCH + Duration::from_secs(100 - number))
            .unwrap();
    }

    let driver = host.driver();
    driver.start("next", &shell("true")).await.unwrap();
    for id in ["next", "next", "never-started"] {
        driver.stop(id).await.unwrap();
    }

    // The first run has not been stopped, so its log does not count.
    assert_eq!(fs::read_dir(&logs).unwrap().count(), 101);
    for (id, exists) in [
        (RUN, true),
        ("next", true),
        ("old-98", true),
        ("old-99", false),
    ] {
        assert_eq!(logs.join(id).exists(), exists, "{id}");
    }
}
