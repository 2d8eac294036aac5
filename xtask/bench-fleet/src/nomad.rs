//! The load on one Nomad server on disk, whose clients have the mock driver. It has neither TLS nor
//! ACLs, which favours it.

mod processes;

use crate::{
    fleet::work_name,
    load::{AGENTS, Figures, Orchestrator, measure},
    usage::Usage,
};
use luthier_env::Env;
use luthier_lab::{Outcome, output};
use processes::{CLIENT, HTTP_PORT, Isolation, SERVER};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(5);

struct Nomad {
    env: Env,
    server_pid: u32,
}

/// Runs [`child`] in namespaces of its own, and returns its figures.
pub(crate) fn measure_isolated() -> Outcome<Figures> {
    if !luthier_lab::is_root() {
        return Err(
            "Nomad's namespaces need root; `cargo xtask bench fleet alone` does not".into(),
        );
    }
    let directory = tempfile::tempdir_in("/var/tmp")?;
    let printed = output(
        Isolation::command()?
            .arg("child-nomad")
            .arg(directory.path()),
    )?;
    Ok(serde_json::from_str(&printed)?)
}

/// Measures Nomad, and prints its figures as JSON.
pub(crate) async fn child(env: &Env, directory: &str) -> Outcome {
    let isolation = Isolation::verify(Path::new(directory))?;
    let nomad = Nomad::start(env, &isolation).await?;
    let figures = measure(env, &nomad).await?;
    println!("{}", json!(figures));
    Ok(())
}

impl Nomad {
    async fn start(env: &Env, isolation: &Isolation) -> Outcome<Self> {
        let nomad = Self {
            env: env.clone(),
            server_pid: isolation.start(0, SERVER)?,
        };
        // The list of nodes needs a leader.
        nomad.until_ready(0).await?;
        for index in 1..=AGENTS {
            isolation.start(index, CLIENT)?;
        }
        nomad.until_ready(AGENTS).await?;
        Ok(nomad)
    }

    async fn until_ready(&self, clients: usize) -> Outcome {
        let deadline = self.env.now() + START_TIMEOUT;
        loop {
            match count("nodes", |node| node["Status"] == "ready").await {
                Ok(ready) if ready == clients => return Ok(()),
                last if self.env.now() > deadline => {
                    return Err(
                        format!("only {} of Nomad's {clients} clients are ready", last?).into(),
                    );
                }
                _ => self.env.sleep(START_POLL_INTERVAL).await,
            }
        }
    }

    async fn until_status(&self, number: usize, status: &str) -> Outcome {
        let path = format!("job/{}/allocations", work_name(number));
        while count(&path, |run| run["ClientStatus"] == status).await? == 0 {
            self.env.sleep(STATUS_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl Orchestrator for Nomad {
    async fn submit(&self, number: usize, millis: Option<u64>) -> Outcome {
        let task = json!({
            "Name": "t",
            "Driver": "mock_driver",
            "Config": {"run_for": millis.map_or("1h".to_owned(), |n| format!("{n}ms"))},
            "Resources": {"CPU": 1, "MemoryMB": 10},
            "LogConfig": {"Disabled": true, "MaxFiles": 1, "MaxFileSizeMB": 1},
        });
        let group = json!({"Name": "g", "EphemeralDisk": {"SizeMB": 10}, "Tasks": [task]});
        let job = json!({"Job": {"ID": work_name(number), "Type": "batch", "TaskGroups": [group]}});
        call("POST", "jobs", &job.to_string()).await.map(drop)
    }

    async fn until_running(&self, number: usize) -> Outcome {
        self.until_status(number, "running").await
    }

    async fn until_exited(&self, number: usize) -> Outcome {
        self.until_status(number, "complete").await
    }

    async fn count_running(&self) -> Outcome<usize> {
        count("jobs", |job| {
            job["JobSummary"]["Summary"]["g"]["Running"] == 1
        })
        .await
    }

    fn server_usage(&self) -> Outcome<Usage> {
        Usage::of(self.server_pid)
    }
}

/// Counts the items of the list at `path` for which `condition` holds.
async fn count(path: &str, condition: impl Fn(&Value) -> bool) -> Outcome<usize> {
    let items: Vec<Value> = serde_json::from_str(&call("GET", path, "").await?)?;
    Ok(items.into_iter().filter(condition).count())
}

/// Returns the body of a response. With HTTP/1.0, that is the rest of the connection.
async fn call(method: &str, path: &str, body: &str) -> Outcome<String> {
    let mut socket = TcpStream::connect(format!("127.0.0.1:{HTTP_PORT}")).await?;
    let length = body.len();
    let request = format!("{method} /v1/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(format!("Nomad has rejected {method} {path}: {response}").into()),
    }
}
