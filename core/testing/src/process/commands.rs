//! Programs that act for the scenario, such as kubectl in a step of `luthier explore`.
#![allow(
    clippy::disallowed_types,
    reason = "only one task waits on the channel"
)]

use super::{
    Instance, Pod, PodOptions,
    log::plain_text,
    mocks::split_host,
    pod::{Files, is_api},
    server::Server,
};
use crate::TestCluster;
use http::{Method, Request};
use kube::{Client, client::Body};
use luthier_env::Env;
use luthier_sim::interposition::{Host, Main, Socket};
use std::{
    collections::VecDeque,
    fmt, io,
    pin::pin,
    process::ExitStatus,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::watch;

const NAME: &str = "command";
const MAX_OUTPUT_LINES: usize = 20;

/// A runner of programs whose requests are those of the [test's client](TestCluster::client).
/// They are no processes of the cluster, so no search disturbs them. They reach only the API.
#[doc(hidden)]
pub struct CommandRunner {
    instance: Arc<Instance>,
    /// It keeps the empty directories of the options from one program to the next.
    pod: Option<Pod>,
    options: PodOptions,
}

/// The result of one program of a [`CommandRunner`].
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct CommandOutcome {
    /// It is `None` if the program was killed at its time limit.
    pub status: Option<ExitStatus>,
    /// The last lines of its output.
    pub output: Vec<String>,
    /// The number of its writes that the API has accepted.
    pub writes: usize,
}

/// The requests of one program.
#[derive(Default)]
struct Requests {
    unanswered: usize,
    writes: usize,
}

/// A request that counts as unanswered until this is dropped.
struct Unanswered(Arc<watch::Sender<Requests>>);

impl CommandRunner {
    /// Creates a runner whose programs have the files of `options`.
    pub fn new(cluster: &TestCluster, options: PodOptions) -> Self {
        Self {
            instance: Instance::of_scenario(cluster, NAME),
            pod: None,
            options,
        }
    }

    /// Runs `main` to its end, or for `limit`. Unless `is_quiet`, its output goes to the log.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub async fn run(
        &mut self,
        main: Main,
        limit: Duration,
        is_quiet: bool,
    ) -> io::Result<CommandOutcome> {
        let instance = &self.instance;
        let supervisor = &instance.supervisor;
        let main = self.options.paced(main, supervisor.shared.plan.pace);
        let pod = self.pod.get_or_insert_with(|| {
            let options = self.options.clone();
            Pod::new(supervisor, NAME.to_owned(), main.clone(), options)
        });
        pod.set_main(main);
        let files = Files::create(pod, instance).await?;

        let (sender, mut requests) = watch::channel(Requests::default());
        let mut host = Surroundings {
            pod,
            server: Server {
                instance: instance.clone(),
                api: observed(supervisor.client.clone(), Arc::new(sender)),
                handed_paths: None,
            },
            is_quiet,
            output: VecDeque::new(),
        };
        let program = files.main.run(NAME, &instance.env, &mut host);
        let status = supervise(&instance.env, program, &mut requests, limit).await;

        let requests = requests.borrow();
        Ok(CommandOutcome {
            status: status.transpose()?,
            output: host.output.into(),
            writes: requests.writes,
        })
    }
}

impl fmt::Debug for CommandRunner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandRunner").finish_non_exhaustive()
    }
}

/// Drives `program` for at most `limit`, and suspends it while a request is unanswered.
///
/// A search may hold a request of the scenario back for minutes of virtual time. A program that is
/// driven keeps the clock to the machine's, and would reach its own timeouts meanwhile.
async fn supervise<T>(
    env: &Env,
    program: impl Future<Output = T>,
    requests: &mut watch::Receiver<Requests>,
    limit: Duration,
) -> Option<T> {
    let mut program = pin!(program);
    let mut left = limit;
    loop {
        let resumed = env.now();
        luthier_env::select! {
            _ = requests.wait_for(|it| it.unanswered > 0) => {}
            result = &mut program => return Some(result),
            () = env.sleep(left) => return None,
        }
        left = left.saturating_sub(env.now() - resumed);
        // The sender outlives the program.
        drop(requests.wait_for(|it| it.unanswered == 0).await);
    }
}

/// Returns a client that records in `requests` what it passes to `client`.
fn observed(client: Client, requests: Arc<watch::Sender<Requests>>) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        let requests = requests.clone();
        async move {
            requests.send_modify(|it| it.unanswered += 1);
            let _unanswered = Unanswered(requests.clone());
            let is_write = request.method() != Method::GET;
            let response = client.send(request).await?;

            let status = response.status();
            if is_write && !status.is_client_error() && !status.is_server_error() {
                requests.send_modify(|it| it.writes += 1);
            }
            Ok::<_, kube::Error>(response)
        }
    });
    Client::new(service, namespace)
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.0.send_modify(|it| it.unanswered -= 1);
    }
}

struct Surroundings<'a> {
    pod: &'a Pod,
    server: Server,
    is_quiet: bool,
    output: VecDeque<String>,
}

impl Host for Surroundings<'_> {
    fn connect(&mut self, host: &str, socket: Socket) -> bool {
        let (name, port) = split_host(host);
        if !is_api(name, port) {
            self.log(&format!(
                "[test] refused a connection to {host}: a command reaches only the run's API"
            ));
            return false;
        }
        self.server.accept(self.pod, host, socket)
    }

    fn log(&mut self, line: &str) {
        if self.is_quiet {
            return;
        }
        self.server.instance.supervisor.shared.log.push(NAME, line);
        if self.output.len() == MAX_OUTPUT_LINES {
            self.output.pop_front();
        }
        self.output.push_back(plain_text(line));
    }

    // Only the exit status of a command counts.
    fn panicked(&mut self, _message: &str) {}

    fn poll_signal(&mut self, _cx: &mut Context<'_>) -> Poll<i32> {
        Poll::Pending
    }

    fn is_stopped(&self) -> bool {
        let cluster = &self.server.instance.supervisor.shared;
        cluster.stopped.is_cancelled()
    }
}
