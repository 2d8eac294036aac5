//! The driver with real processes, and without a fleet.
#![allow(clippy::unwrap_used, reason = "tests")]

mod exec;
mod logs;
mod runs;
mod terms;
mod upgrade;

use futures::StreamExt;
use luthier_env::Env;
use luthier_orchestrator::fleet::{Driver, State};
use luthier_processes::{ProcessConfig, Processes};
use nix::{sys::stat::Mode, unistd::mkfifo};
use serde_json::json;
use std::path::PathBuf;
use tempfile::TempDir;
use tokio::{io::AsyncReadExt, net::unix::pipe};

const SUPERVISOR: &str = env!("CARGO_BIN_EXE_luthier-supervisor");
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

    fn driver(&self) -> Processes<ProcessConfig> {
        let driver = Processes::new(&self.env, self.directory.path()).unwrap();
        driver.with_supervisor(SUPERVISOR)
    }

    fn run_dir(&self) -> PathBuf {
        self.directory.path().join("runs").join(RUN)
    }

    /// Returns the path and the reader of a FIFO, which ends when the processes that hold it have.
    fn fifo(&self) -> (String, pipe::Receiver) {
        let path = self.directory.path().join("alive");
        mkfifo(&path, Mode::S_IRWXU).unwrap();
        let reader = pipe::OpenOptions::new().open_receiver(&path).unwrap();
        (path.to_str().unwrap().to_owned(), reader)
    }
}

fn program(words: &[&str]) -> ProcessConfig {
    ProcessConfig::new(words.iter().copied())
}

fn shell(script: &str) -> ProcessConfig {
    program(&["sh", "-c", script])
}

async fn exit_code(driver: &Processes<ProcessConfig>) -> i32 {
    exit_code_of(driver, RUN).await
}

async fn exit_code_of(driver: &Processes<ProcessConfig>, id: &str) -> i32 {
    let mut changes = driver.changes();
    loop {
        if let State::Exited(code) = driver.list().await.unwrap()[id] {
            return code;
        }
        changes.next().await;
    }
}

async fn whole_log(driver: &Processes<ProcessConfig>) -> String {
    text_of(driver.open(RUN, json!({ "follow": true })).await.unwrap()).await
}

async fn text_of(mut reader: impl AsyncReadExt + Unpin) -> String {
    let mut text = String::new();
    reader.read_to_string(&mut text).await.unwrap();
    text
}
