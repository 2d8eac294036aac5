//! The server's CPU time for creating work over HTTP, beside that for the Rust client's calls.

use crate::{
    fleet::{free_address, work_name},
    job::Job,
    usage::Usage,
};
use bytes::Bytes;
use futures::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use luthier_env::Env;
use luthier_lab::{Daemon, Outcome};
use luthier_orchestrator::fleet::{Client, Machine};
use serde_json::{Value, json};
use std::{fs, process::Command, sync::Arc, time::Duration};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

const WORKS: usize = 10_000;
const CALLERS: usize = 16;
const BATCH_WORKS: usize = 1_000;
const ROUNDS: usize = 3;
const MAX_RATIO: f64 = 1.5;
const JOB: Job = Job::new(None);

#[derive(Copy, Clone)]
enum Protocol {
    Rust,
    Http,
}

/// The way in which the works are divided among calls.
#[derive(Copy, Clone, Debug)]
enum Calls {
    Single,
    Batches,
}

/// A new server without agents, and the means to call it.
struct Target {
    env: Env,
    server: Daemon,
    address: String,
    token: String,
    directory: tempfile::TempDir,
}

pub(crate) async fn run(env: &Env) -> Outcome {
    let mut worst: f64 = 0.0;
    for calls in [Calls::Single, Calls::Batches] {
        let mut rust = vec![];
        let mut http = vec![];
        for _ in 0..ROUNDS {
            rust.push(measure(env, Protocol::Rust, calls).await?);
            http.push(measure(env, Protocol::Http, calls).await?);
        }

        let rust = median(rust);
        let http = median(http);
        let ratio = http.div_duration_f64(rust);
        println!("{calls:?}: the Rust client {rust:.2?}, HTTP {http:.2?}, ratio {ratio:.2}");
        worst = worst.max(ratio);
    }
    if worst > MAX_RATIO {
        return Err(format!("HTTP costs more than {MAX_RATIO} times the Rust client").into());
    }
    Ok(())
}

/// Returns the server's CPU time from the first call until the last has returned.
async fn measure(env: &Env, protocol: Protocol, calls: Calls) -> Outcome<Duration> {
    let target = Target::start(env)?;
    let before = Usage::of(target.server.id())?.cpu;
    match calls {
        Calls::Single => {
            let callers = (0..CALLERS).map(|first| target.create_each(protocol, first));
            try_join_all(callers).await?;
        }
        Calls::Batches => target.create_in_batches(protocol).await?,
    }
    let cpu = Usage::of(target.server.id())?.cpu - before;

    let created = target.client()?.list().await?.len();
    if created != WORKS {
        return Err(format!("{created} of {WORKS} works exist").into());
    }
    Ok(cpu)
}

impl Target {
    fn start(env: &Env) -> Outcome<Self> {
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let data = directory.path().join("data");
        let address = free_address()?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["server", "--address", &address, "--data-dir"])
            .arg(&data);

        // The log has the address too, but only the line of the ready server ends with it.
        let ready = format!("{address}\n");
        let server = Daemon::start(command, &directory.path().join("log"), &ready)?;
        Ok(Self {
            env: env.clone(),
            token: fs::read_to_string(data.join("client.token"))?
                .trim()
                .to_owned(),
            server,
            address,
            directory,
        })
    }

    fn client(&self) -> Outcome<Client<Job>> {
        let machine = Machine::real(&self.env, self.directory.path());
        Ok(Client::new(&machine, &self.address, &self.token)?)
    }

    /// Creates the share of one caller, one work after the other on one connection.
    async fn create_each(&self, protocol: Protocol, first: usize) -> Outcome {
        let names = (first..WORKS).step_by(CALLERS).map(work_name);
        match protocol {
            Protocol::Rust => {
                let client = self.client()?;
                for name in names {
                    client.create(&name, &JOB).await?;
                }
            }
            Protocol::Http => {
                let mut connection = self.connect().await?;
                for name in names {
                    let work = json!({"name": name, "spec": JOB});
                    self.post(&mut connection, "/v1/works", work).await?;
                }
            }
        }
        Ok(())
    }

    async fn create_in_batches(&self, protocol: Protocol) -> Outcome {
        let works = Vec::from_iter((0..WORKS).map(|number| (work_name(number), JOB)));
        match protocol {
            Protocol::Rust => {
                let results = self.client()?.create_all(&works).await;
                results.into_iter().collect::<Result<(), _>>()?;
            }
            Protocol::Http => {
                let mut connection = self.connect().await?;
                for batch in works.chunks(BATCH_WORKS) {
                    let items = batch
                        .iter()
                        .map(|(name, job)| json!({"name": name, "spec": job}));
                    let body = json!({"items": Vec::from_iter(items)});
                    self.post(&mut connection, "/v1/batch/works", body).await?;
                }
            }
        }
        Ok(())
    }

    async fn connect(&self) -> Outcome<SendRequest<Full<Bytes>>> {
        let authority = fs::read_to_string(self.directory.path().join("data/ca.crt"))?;
        let tls = luthier_pki::client_config(&self.env, &authority, None)?;
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        let socket = TlsConnector::from(Arc::new(tls)).connect("localhost".try_into()?, socket);

        let (sender, connection) = http1::handshake(TokioIo::new(socket.await?)).await?;
        self.env.spawn("connection", connection).detach();
        Ok(sender)
    }

    async fn post(
        &self,
        connection: &mut SendRequest<Full<Bytes>>,
        path: &str,
        body: Value,
    ) -> Outcome {
        let request = http::Request::post(path)
            .header("host", "localhost")
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-type", "application/json")
            .body(body.to_string().into())?;
        connection.ready().await?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        if !head.status.is_success() {
            return Err(format!("{}: {}", head.status, String::from_utf8_lossy(&body)).into());
        }
        Ok(())
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}
