//! Fences, kept places, gangs and leases.

use crate::{Host, exit_code_of, shell, text_of};
use async_trait::async_trait;
use luthier_env::Task;
use luthier_orchestrator::fleet::{
    Agent, Client, Driver, DriverError, Machine, Policy, Role, Run, RunRequest, Server, Spec, State,
};
use luthier_processes::{ProcessConfig, Processes};
use luthier_sched::{PodInfo, Resources};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};
use tokio::{io::AsyncReadExt, sync::mpsc};

const PRINT_VARIABLES: &str = "env | grep ^LUTHIER_ | sort";

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Kind {
    Kept,
    Leased,
    OfPair,
}

impl Spec for Kind {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(1_000, 0))
    }

    fn policy(&self) -> Policy {
        match self {
            Self::Kept => Policy::new().with_kept_place(),
            Self::Leased => Policy::new().with_lease(Duration::from_secs(5)),
            Self::OfPair => Policy::new().with_gang("pair", 2),
        }
    }
}

/// A driver that hands each run to the test, and never completes its start.
struct Handover(mpsc::UnboundedSender<Run>);

#[async_trait]
impl Driver<Kind> for Handover {
    async fn start(&self, _: &str, _: &Kind) -> Result<(), DriverError> {
        Err("the agent should call start_run".into())
    }

    async fn start_run(&self, run: &Run, _: &Kind) -> Result<(), DriverError> {
        self.0.send(run.clone())?;
        std::future::pending().await
    }

    async fn stop(&self, _: &str) -> Result<(), DriverError> {
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(BTreeMap::new())
    }
}

/// The source of runs: a server, and for each work an agent. Only the first agent has an address.
struct Fleet {
    /// The runs, in the order of their works.
    runs: Vec<Run>,
    agents: Vec<Task<()>>,
    server: Server,
}

impl Fleet {
    async fn start(host: &Host, works: &[Kind]) -> Self {
        let machine = |name: &str| Machine::real(&host.env, host.directory.path().join(name));
        let server = Server::builder::<Kind>(&machine("server"), "127.0.0.1:0");
        let server = server.start().await.unwrap();
        let token = server.token(Role::Client);
        let client = Client::new(&machine("client"), &server.address(), &token).unwrap();

        let (sender, mut receiver) = mpsc::unbounded_channel();
        let mut agents = vec![];
        for (index, work) in works.iter().enumerate() {
            let name = format!("agent-{index}");
            let driver = Handover(sender.clone());
            let mut agent = Agent::new(&machine(&name), &name, Resources::new(1_000, 0), driver);
            if index == 0 {
                agent = agent.with_address([127, 0, 0, 1].into());
            }
            let address = server.address();
            let token = server.token(Role::Agent);
            let serve = async move { drop(agent.run(&address, &token).await) };
            agents.push(host.env.spawn(name, serve));
            client.create(&format!("work-{index}"), work).await.unwrap();
        }

        let mut runs = vec![];
        for _ in works {
            runs.push(receiver.recv().await.unwrap());
        }
        runs.sort_by(|a, b| a.id().cmp(b.id()));
        Self {
            runs,
            agents,
            server,
        }
    }

    /// Ends the agents, so that no lease is renewed, and returns the runs.
    async fn stop(self) -> Vec<Run> {
        for agent in self.agents {
            agent.abort();
        }
        self.server.stop().await;
        self.runs
    }
}

/// Runs a script to its end, and returns its output.
async fn output_of(driver: &Processes<ProcessConfig>, run: &Run, script: &str) -> String {
    driver.start_run(run, &shell(script)).await.unwrap();
    let log = driver.open(run.id(), json!({ "follow": true })).await;
    let output = text_of(log.unwrap()).await;
    driver.stop(run.id()).await.unwrap();
    output
}

/// Starts a run that ignores SIGTERM, and has a child.
async fn start_stubborn(driver: &Processes<ProcessConfig>, run: &Run, fifo: &str) {
    let script = format!("trap '' TERM; exec 3>{fifo}; (sleep 60; echo late >&3) & echo; wait");
    let job = shell(&script).with_stop_grace(Duration::from_secs(600));
    driver.start_run(run, &job).await.unwrap();
    let log = driver.open(run.id(), json!({ "follow": true })).await;
    assert_eq!(log.unwrap().read_u8().await.unwrap(), b'\n');
}

fn header_of(driver: &Processes<ProcessConfig>, run: &Run) -> String {
    let config = fs::read_to_string(driver.work_dir(run.id()).with_file_name("config"));
    config.unwrap().lines().next().unwrap().to_owned()
}

#[tokio::test]
async fn place_is_private_outlasts_runs_and_drivers_and_ends_with_its_release() {
    let host = Host::new();
    let runs = Fleet::start(&host, &[Kind::Kept; 2]).await.stop().await;
    let write = r#"echo data >"$LUTHIER_PLACE/file"; printf %s "$LUTHIER_PLACE""#;
    let place = output_of(&host.driver(), &runs[0], write).await;
    let other = output_of(&host.driver(), &runs[1], write).await;
    let mode = fs::metadata(&place).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0);

    let next = host.driver();
    let read = r#"cat "$LUTHIER_PLACE/file""#;
    assert_eq!(output_of(&next, &runs[0], read).await, "data\n");

    for _ in 0..2 {
        next.release(runs[0].place().unwrap()).await.unwrap();
        assert!(!Path::new(&place).exists());
    }
    assert!(Path::new(&other).join("file").exists());
}

#[tokio::test]
async fn release_of_a_path_is_refused_and_of_an_unknown_place_succeeds() {
    let host = Host::new();
    let driver = host.driver();
    for place in ["", "..", "../runs", "a/b"] {
        let error = driver.release(place).await.unwrap_err().to_string();
        assert!(error.contains("lowercase letters"), "{error}");
    }
    driver.release("unknown-1-1").await.unwrap();
}

#[tokio::test]
async fn members_of_a_gang_get_their_fence_their_rank_and_the_same_peers() {
    let host = Host::new();
    let runs = Fleet::start(&host, &[Kind::OfPair; 2]).await.stop().await;
    let peers = match &*runs[0].peers()[0].agent {
        "agent-0" => "127.0.0.1,agent-1",
        _ => "agent-1,127.0.0.1",
    };

    for (rank, run) in runs.iter().enumerate() {
        let fence = run.fence();
        assert_ne!(fence, 0);
        assert_eq!(
            output_of(&host.driver(), run, PRINT_VARIABLES).await,
            format!("LUTHIER_FENCE={fence}\nLUTHIER_PEERS={peers}\nLUTHIER_RANK={rank}\n")
        );
    }
}

#[tokio::test]
async fn adopted_run_is_kept_by_an_update_and_its_commands_get_its_variables() {
    let host = Host::new();
    let run = &Fleet::start(&host, &[Kind::Kept]).await.stop().await[0];
    let job = shell("sleep 600");
    host.driver().start_run(run, &job).await.unwrap();

    let next = host.driver().with_exec();
    assert!(next.update(run.id(), &job).await.unwrap());
    // A supervisor of the last release reads this version.
    assert_eq!(header_of(&next, run), "luthier-process 1");

    let request = RunRequest::Exec(shell(PRINT_VARIABLES).command);
    let stream = next.open(run.id(), request.into()).await.unwrap();
    let session = stream.into_session(&host.env, run.id());
    let (output, ..) = session.collect().await.unwrap();
    next.stop(run.id()).await.unwrap();

    let fence = run.fence();
    let places = host.directory.path().join("places");
    let place = places.join(run.place().unwrap());
    assert_eq!(
        String::from_utf8(output).unwrap(),
        format!("LUTHIER_FENCE={fence}\nLUTHIER_PLACE={}\n", place.display())
    );
}

#[tokio::test]
async fn run_outlasts_a_renewed_lease_and_is_killed_without_its_agent_and_cannot_start_again() {
    let host = Host::new();
    let driver = host.driver();
    let (fifo, alive) = host.fifo();
    let fleet = Fleet::start(&host, &[Kind::Leased]).await;
    let run = fleet.runs[0].clone();
    let lease = run.lease().unwrap();
    start_stubborn(&driver, &run, &fifo).await;
    // A supervisor of the last release, which would ignore the lease, refuses this version.
    assert_eq!(header_of(&driver, &run), "luthier-process 2");

    host.env.sleep(lease.time_left()).await;
    fleet.stop().await;
    assert_eq!(text_of(alive).await, "");
    assert_eq!(lease.time_left(), Duration::ZERO);
    assert_eq!(exit_code_of(&driver, run.id()).await, 125);
    assert_eq!(
        driver.exit_message(run.id()).unwrap(),
        "the lease has ended"
    );
    driver.stop(run.id()).await.unwrap();

    // A start that was attempted would be blamed on the machine.
    let missing = ProcessConfig::new(["/no/such/program"]);
    driver.start_run(&run, &missing).await.unwrap();
    assert_eq!(exit_code_of(&driver, run.id()).await, 125);
    let message = driver.exit_message(run.id()).unwrap();
    assert!(message.ends_with("the lease has ended"), "{message}");
    assert!(!driver.blames_machine(run.id()));
}

#[tokio::test]
async fn end_of_the_lease_cuts_the_grace_period_short() {
    let host = Host::new();
    let driver = host.driver();
    let (fifo, alive) = host.fifo();
    let fleet = Fleet::start(&host, &[Kind::Leased]).await;
    start_stubborn(&driver, &fleet.runs[0], &fifo).await;
    let runs = fleet.stop().await;

    driver.stop(runs[0].id()).await.unwrap();
    assert_eq!(text_of(alive).await, "");
}
