//! The program in one run. It starts, restarts and stops with its Deployment.

use super::{
    api::{Api, Attempt, Obstacle},
    launch::Launch,
    object::Object,
    program::Program,
    scenario::Scenario,
    settings::Overrides,
    workload::Workload,
};
use luthier_testing::{Process, TestCluster};
use serde_json::Value;
use std::time::Duration;

const PROCESS_NAME: &str = "operator";
/// An undisturbed program that has started this often is taken to be in a crash loop.
const MAX_UNDISTURBED_STARTS: usize = 10;
/// The same for a program that has sent no request, and so cannot be waiting for the cluster.
const MAX_SILENT_STARTS: usize = 3;
/// The steps go on after this time, even if the program has sent no request.
const MAX_START_TIME: Duration = Duration::from_secs(10);
/// The pause in its requests after which the program is taken to have set up its watches.
const START_QUIET_TIME: Duration = Duration::from_millis(250);

pub(super) struct Operator<'a> {
    cluster: &'a TestCluster,
    scenario: &'a Scenario,
    program: &'a Program,
    name: String,
    /// A companion may send no request at all, so nothing waits for one.
    is_companion: bool,
    workload: Option<&'a Workload>,
    overrides: Overrides,
    state: State,
    /// The number of processes so far, each of which needs a name of its own.
    processes: usize,
}

enum State {
    Stopped { reason: String },
    Running { process: Process, template: Value },
}

impl<'a> Operator<'a> {
    pub(super) fn new(
        cluster: &'a TestCluster,
        scenario: &'a Scenario,
        program: &'a Program,
    ) -> Self {
        let reason = "its manifests are being applied".to_owned();
        Self {
            cluster,
            scenario,
            program,
            name: PROCESS_NAME.to_owned(),
            is_companion: false,
            workload: scenario.workload.as_ref(),
            overrides: scenario.settings.operator.clone(),
            state: State::Stopped { reason },
            processes: 0,
        }
    }

    /// Returns the program in another container, which keeps its own account and arguments.
    pub(super) fn companion(&self, workload: &'a Workload) -> Self {
        Self {
            name: format!("{PROCESS_NAME}.{}", workload.reference.name()),
            is_companion: true,
            workload: Some(workload),
            overrides: Overrides {
                env: self.overrides.env.clone(),
                ..Overrides::default()
            },
            ..Self::new(self.cluster, self.scenario, self.program)
        }
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    pub(super) fn has_started(&self) -> bool {
        self.processes > 0
    }

    /// Adds to `failure` why the program does not run, if that is so.
    pub(super) fn explain(&self, failure: &str) -> String {
        match &self.state {
            State::Stopped { reason } => {
                format!("{failure}\nthe operator is not running: {reason}")
            }
            State::Running { .. } => failure.to_owned(),
        }
    }

    /// Fails for a program that keeps ending, which would otherwise restart until the timeout.
    pub(super) fn check_restarts(&self) -> Attempt {
        let State::Running { process, .. } = &self.state else {
            return Ok(());
        };
        if self.cluster.is_disturbed() {
            return Ok(());
        }
        let fault = match process.starts() {
            MAX_SILENT_STARTS.. if self.count_requests(process.name()) == 0 => {
                "the program keeps ending before its first request; see its log"
            }
            MAX_UNDISTURBED_STARTS.. => "the program keeps ending and restarting; see its log",
            _ => return Ok(()),
        };
        Err(Obstacle::Lasting(fault.to_owned()))
    }

    /// Returns whether the program has changed anything but its Lease and its Events.
    pub(super) fn has_written(&self) -> bool {
        self.cluster.requests().iter().any(|request| {
            request.actor.starts_with(PROCESS_NAME)
                && !["get", "list", "watch"].contains(&&*request.verb)
                && !["leases", "events"].contains(&&*request.resource)
                && request.error.is_none()
        })
    }

    /// Fails for a program that has only logged errors, such as one that waits for a missing kind.
    /// One that is idle without an error may have nothing to do, as a new project's manager has.
    pub(super) fn check_idleness(&self) -> Result<(), String> {
        if self.has_written() {
            return Ok(());
        }

        let log = self.cluster.log();
        let is_error = |line: &&String| line.to_lowercase().contains("error");
        let Some(line) = log.iter().rfind(is_error) else {
            return Ok(());
        };
        Err(format!(
            "the manager has written nothing for the samples, and has logged an error:\n  {line}"
        ))
    }

    fn count_requests(&self, process: &str) -> usize {
        let requests = self.cluster.requests();
        requests.iter().filter(|it| it.actor == process).count()
    }

    /// Starts, replaces or stops the program as its Deployment now requires. It is no error if
    /// something is missing for a start, since a later step may apply it.
    pub(super) async fn update(&mut self, api: &mut Api) -> Attempt {
        match self.start_unless_current(api).await {
            Err(Obstacle::Passing(reason)) => {
                self.set_state(State::Stopped { reason });
                Ok(())
            }
            outcome => outcome,
        }
    }

    async fn start_unless_current(&mut self, api: &mut Api) -> Attempt {
        let deployment = self.deployment(api).await?;
        let wanted = deployment
            .as_ref()
            .map_or(&Value::Null, |it| &it.value["spec"]["template"]);
        if matches!(&self.state, State::Running { template, .. } if template == wanted) {
            return Ok(());
        }
        let container = deployment.as_ref().zip(self.workload);
        let launch =
            Launch::prepare(self.cluster, api, self.scenario, &self.overrides, container).await?;

        self.processes += 1;
        let name = match self.processes {
            1 => self.name.clone(),
            number => format!("{}-{number}", self.name),
        };
        let process = launch.start(self.cluster, &name, self.program);
        process.restart_on_exit();
        if self.is_companion {
            process.allow_silence();
        }
        let template = wanted.clone();
        self.set_state(State::Running { process, template });
        if self.is_companion {
            return Ok(());
        }
        self.wait_for_start(&name).await
    }

    /// Returns the Deployment as it is stored, unless the scenario has none.
    async fn deployment(&self, api: &mut Api) -> Attempt<Option<Object>> {
        let Some(workload) = self.workload else {
            return Ok(None);
        };
        let deployment = api.get(&workload.reference).await?;
        if deployment.value["spec"]["replicas"] == 0 {
            return Err(Obstacle::Passing(format!("{deployment} has 0 replicas")));
        }
        Ok(Some(deployment))
    }

    /// Lets the program start, so that it sees the next step happen and not only its result.
    async fn wait_for_start(&self, name: &str) -> Attempt {
        let env = self.cluster.env();
        let deadline = env.now() + MAX_START_TIME;
        let mut earlier = 0;
        while env.now() < deadline {
            env.sleep(START_QUIET_TIME).await;
            self.check_restarts()?;
            let count = self.count_requests(name);
            if count > 0 && count == earlier {
                break;
            }
            earlier = count;
        }
        Ok(())
    }

    fn set_state(&mut self, state: State) {
        if let State::Running { process, .. } = std::mem::replace(&mut self.state, state) {
            process.kill();
        }
    }
}
