//! One run of a scenario: its manifests, its operator and its steps.
//!
//! Source: `Step.Run` in kuttl's `internal/step/step.go`.

use super::{
    api::{Api, Attempt, Obstacle},
    certificates,
    command::Command,
    generations::shifted_to,
    matching::mismatch,
    object::{Object, group_of},
    operator::Operator,
    program::{Mode, Program},
    scenario::Scenario,
    shell::Shell,
    steps::Step,
    workload::Written,
};
use luthier_testing::{Result, TestCluster};
use serde_json::{Value, json};
use std::{collections::BTreeSet, time::Duration};

/// After this time, a wait in a disturbed run polls less and less often. It is probably one for
/// the operator's backoff or in vain, and its polls would be the largest cost of the run.
const FAST_POLL_TIME: Duration = Duration::from_secs(60);
const MAX_EXTRA_PAUSE: Duration = Duration::from_secs(10);
/// The user of every image. The real one is unknown, and root would stop pods with `runAsNonRoot`.
const IMAGE_UID: u32 = 65532;

/// Runs `scenario` in `cluster`, with `program` as its operator.
pub(super) async fn play(cluster: &TestCluster, scenario: &Scenario, program: &Program) -> Result {
    let mut player = Player::start(cluster, scenario, program).await?;
    for (index, step) in scenario.steps.iter().enumerate() {
        // The search itself waits after the last step.
        if scenario.settings.settles && index > 0 {
            settle(cluster, program).await?;
        }
        player.run_step(step).await?;
    }
    player.reach(Goal::OperatorStarted).await?;

    // No assertion would show that a project's manager has never begun to work.
    if scenario.project.is_some() && !cluster.is_disturbed() && !player.operator.has_written() {
        settle(cluster, program).await?;
        player.operator.check_idleness()?;
    }
    Ok(())
}

/// Applies the samples of a project, and returns those that the API refuses, each with the reason.
pub(super) async fn refused_samples(
    cluster: &TestCluster,
    scenario: &Scenario,
    program: &Program,
) -> Result<Vec<(Object, String)>> {
    let mut player = Player::start(cluster, scenario, program).await?;
    let mut refused = vec![];
    for sample in scenario.steps.iter().flat_map(|step| &step.apply) {
        if let Err(obstacle) = player.pursue(Goal::Written(sample)).await? {
            player.check_restarts().map_err(Obstacle::into_reason)?;
            refused.push((sample.clone(), obstacle.into_reason()));
        }
    }
    Ok(refused)
}

async fn settle(cluster: &TestCluster, program: &Program) -> Result {
    match program.mode {
        Mode::Virtual => cluster.settle().await,
        Mode::Real { .. } => cluster.settle_for(program.patience / 4).await,
    }
}

/// Something that is attempted until it succeeds.
#[derive(Clone, Copy)]
enum Goal<'a> {
    Written(&'a Object),
    Deleted(&'a Object),
    /// No object that was deleted by this pattern is left.
    Gone(&'a Object),
    Ran(&'a Command),
    Asserted(&'a Step),
    /// The program agrees with its Deployment, or cannot start yet.
    OperatorUpdated,
    OperatorStarted,
}

impl Goal<'_> {
    /// Completes "waiting for". Findings are named after it, so it has no path and no line.
    fn description(self) -> String {
        match self {
            Self::Written(object) => format!("{object} to be applied"),
            Self::Deleted(object) | Self::Gone(object) => format!("{object} to be gone"),
            Self::Ran(command) => format!("{command} to succeed"),
            Self::Asserted(step) => {
                let objects = step
                    .assert
                    .iter()
                    .chain(&step.errors)
                    .map(Object::to_string);
                let commands = step.assert_commands.iter().map(Command::to_string);
                let mut subjects = Vec::from_iter(objects.chain(commands).take(2));
                if let Some(second) = subjects.get_mut(1) {
                    *second = "others".to_owned();
                }
                format!(
                    "{} to be as step {} expects",
                    subjects.join(" and "),
                    step.number
                )
            }
            Self::OperatorUpdated | Self::OperatorStarted => "the operator to start".to_owned(),
        }
    }
}

struct Player<'a> {
    cluster: &'a TestCluster,
    scenario: &'a Scenario,
    api: Api,
    operator: Operator<'a>,
    companions: Vec<Operator<'a>>,
    shell: Shell<'a>,
    /// The timeout that the user gave the current step.
    timeout: Option<Duration>,
    /// Whether the last attempt ended with the failure of a command.
    has_failed_command: bool,
}

impl<'a> Player<'a> {
    /// Prepares the cluster, and does all that precedes the first step.
    async fn start(
        cluster: &'a TestCluster,
        scenario: &'a Scenario,
        program: &'a Program,
    ) -> Result<Self> {
        let settings = &scenario.settings;
        cluster.refuse_outside_hosts();
        cluster.image("*").user(IMAGE_UID);
        for script in &settings.images {
            crate::test_server::script_image(cluster, script);
        }
        for (address, host) in &settings.hosts {
            host.serve(cluster, address, &scenario.unanswered);
        }

        let operator = Operator::new(cluster, scenario, program);
        let companions = scenario.companions.iter().map(|it| operator.companion(it));
        let mut player = Self {
            cluster,
            scenario,
            api: Api::new(cluster.client(), settings.namespace()),
            companions: companions.collect(),
            operator,
            shell: Shell::new(cluster, program.isolation),
            timeout: None,
            has_failed_command: false,
        };
        player.install().await?;
        for command in &settings.commands {
            player.reach(Goal::Ran(command)).await?;
        }

        // Many operators end at once without their definitions, which the first step may hold.
        let mut first_objects = scenario.steps.iter().take(1).flat_map(|step| &step.apply);
        if !first_objects.any(Object::is_definition) {
            player.reach(Goal::OperatorUpdated).await?;
        }
        Ok(player)
    }

    async fn install(&mut self) -> Result {
        let scenario = self.scenario;
        // Install manifests often leave their namespace to `helm --create-namespace` or a README.
        let installed = || scenario.written().filter(|it| it.is_installed);
        let mut namespaces = BTreeSet::from_iter(installed().map(|it| it.namespace));
        namespaces.insert(scenario.settings.namespace());
        namespaces.remove("default");
        for name in namespaces {
            let namespace = Object::pattern(
                "install".to_owned(),
                "v1",
                "Namespace",
                json!({ "name": name }),
            );
            self.reach(Goal::Written(&namespace)).await?;
        }

        // A custom object may need the operator's webhooks, so it is written as in a step.
        let definitions = installed().filter(|it| it.object.is_definition());
        let groups = BTreeSet::from_iter(definitions.map(|it| it.object.text("/spec/group")));
        let is_custom = |object: &Value| groups.contains(group_of(object));
        let stand_in = certificates::missing_certificate(scenario);
        if let Some(certificate) = &stand_in {
            self.issue_certificate(certificate, "").await?;
        }
        // A pod that misses its Secret waits long, but a placeholder would replace an early one.
        let has_placeholder = |certificate: &Written<'_>| {
            let name = certificate.object.text("/spec/secretName");
            installed().any(|it| it.object.kind() == "Secret" && it.object.name() == name)
        };
        for written in installed().filter(|it| !has_placeholder(it)) {
            self.issue_certificate(written.object, written.namespace)
                .await?;
        }

        for source in &scenario.install {
            let mut manifests = source.manifests.clone();
            manifests.retain(|object| !scenario.leaves_out(object) && !is_custom(object));
            for object in manifests.objects_mut() {
                certificates::inject_authority(self.cluster, scenario, object, stand_in.is_some());
            }
            self.cluster.apply_manifests(&manifests).await?;
        }

        for written in installed().filter(has_placeholder) {
            self.issue_certificate(written.object, written.namespace)
                .await?;
        }
        for written in installed().filter(|it| is_custom(&it.object.value)) {
            let mut object = written.object.clone();
            object.value["metadata"]["namespace"] = json!(written.namespace);
            self.reach(Goal::Written(&object)).await?;
        }
        Ok(())
    }

    async fn run_step(&mut self, step: &Step) -> Result {
        let settings = &self.scenario.settings;
        self.timeout = step.timeout.or(settings.timeout);
        for goal in [Goal::Deleted, Goal::Gone] {
            for pattern in &step.delete {
                self.reach(goal(pattern)).await?;
            }
        }
        for command in &step.commands {
            self.reach(Goal::Ran(command)).await?;
        }
        for object in &step.apply {
            self.issue_certificate(object, settings.namespace()).await?;
            if !self.is_left_out(&object.value) {
                let mut object = object.clone();
                certificates::inject_authority(
                    self.cluster,
                    self.scenario,
                    &mut object.value,
                    false,
                );
                self.reach(Goal::Written(&object)).await?;
            }
        }
        self.reach(Goal::OperatorUpdated).await?;
        self.reach(Goal::Asserted(step)).await
    }

    async fn issue_certificate(&mut self, object: &Object, namespace: &str) -> Result {
        let Some(mut secret) = certificates::secret_for(self.cluster, object, namespace)? else {
            return Ok(());
        };
        // The manifests may hold a placeholder, whose type cannot change.
        if let Ok(existing) = self.api.get(&secret).await {
            secret.value["type"] = existing.value["type"].clone();
        }
        self.reach(Goal::Written(&secret)).await
    }

    /// A step's other objects wait for their definition, which the operator may install.
    fn is_left_out(&self, object: &Value) -> bool {
        group_of(object) == certificates::GROUP && self.scenario.leaves_out(object)
    }

    async fn reach(&mut self, goal: Goal<'_>) -> Result {
        Ok(self.pursue(goal).await?.map_err(Obstacle::into_reason)?)
    }

    /// Attempts `goal` until it succeeds or meets a lasting obstacle. Fails after a timeout.
    async fn pursue(&mut self, goal: Goal<'_>) -> Result<Attempt> {
        // The first attempt has no timeout, since the search may hold a write back for long.
        let mut outcome = self.attempt(goal).await;
        if let Err(Obstacle::Passing(_)) = outcome {
            // A timeout was chosen for a healthy cluster. A disturbance may add a whole backoff.
            let patience = self.cluster.timeout();
            let cluster = self.cluster.with_timeout(match self.timeout {
                Some(timeout) if self.cluster.is_disturbed() => timeout.saturating_add(patience),
                timeout => timeout.unwrap_or(patience),
            });
            let started = cluster.env().now();
            let is_decided = async || {
                let waited = cluster.env().now() - started;
                // The last polls are frequent again, so that none of the timeout is lost.
                let left = cluster.timeout().saturating_sub(waited);
                if self.has_failed_command {
                    // Each attempt costs real time, so the pauses double.
                    cluster.sleep(waited.min(left * 3 / 4)).await;
                } else if cluster.is_disturbed() && waited > FAST_POLL_TIME {
                    cluster
                        .sleep(MAX_EXTRA_PAUSE.min(waited.min(left) / 10))
                        .await;
                }
                outcome = self.retry(goal).await;
                match &outcome {
                    Err(Obstacle::Passing(why)) => Err(self.operator.explain(why).into()),
                    _ => Ok(true),
                }
            };
            cluster.eventually(&goal.description(), is_decided).await?;
        }
        Ok(outcome)
    }

    async fn retry(&mut self, goal: Goal<'_>) -> Attempt {
        // The goal may need the operator's webhook, or a definition that the operator installs.
        for operator in self.companions.iter_mut().chain([&mut self.operator]) {
            if !operator.is_running() {
                operator.update(&mut self.api).await?;
            }
        }
        self.check_restarts()?;
        self.attempt(goal).await
    }

    fn check_restarts(&self) -> Attempt {
        let mut operators = self.companions.iter().chain([&self.operator]);
        operators.try_for_each(Operator::check_restarts)
    }

    async fn attempt(&mut self, goal: Goal<'_>) -> Attempt {
        let api = &mut self.api;
        self.has_failed_command = false;
        match goal {
            Goal::Written(object) => api.write(object).await.map_err(|it| it.about(object)),
            Goal::Deleted(pattern) => api.delete(pattern).await.map_err(|it| it.about(pattern)),
            Goal::Gone(pattern) => check_gone(api, pattern)
                .await
                .map_err(|it| it.about(pattern)),
            Goal::Ran(command) => {
                let outcome = self
                    .shell
                    .act(command, self.scenario.settings.timeout)
                    .await;
                outcome.inspect_err(|_| self.has_failed_command = true)
            }
            Goal::Asserted(step) => {
                let is_disturbed = self.cluster.is_disturbed();
                for pattern in &step.assert {
                    check_match(api, pattern, is_disturbed)
                        .await
                        .map_err(|it| it.about(pattern))?;
                }
                for pattern in &step.errors {
                    check_no_match(api, pattern, is_disturbed)
                        .await
                        .map_err(|it| it.about(pattern))?;
                }
                for command in &step.assert_commands {
                    let outcome = self.shell.check(command, self.timeout).await;
                    outcome.inspect_err(|_| self.has_failed_command = true)?;
                }
                Ok(())
            }
            Goal::OperatorUpdated => {
                for companion in &mut self.companions {
                    companion.update(api).await?;
                }
                self.operator.update(api).await
            }
            Goal::OperatorStarted if self.operator.has_started() => Ok(()),
            Goal::OperatorStarted => Err(Obstacle::Passing("all steps are done".to_owned())),
        }
    }
}

/// An object that the operator has created again does not count, since it is not being deleted.
async fn check_gone(api: &mut Api, pattern: &Object) -> Attempt {
    let found = api.find(pattern).await?;
    let mut metadata = found.iter().map(|object| &object["metadata"]);
    let Some(left) = metadata.find(|it| it["deletionTimestamp"].is_string()) else {
        return Ok(());
    };
    Err(Obstacle::Passing(match left.get("finalizers") {
        Some(finalizers) => format!("it still has the finalizers {finalizers}"),
        None => "it is still terminating".to_owned(),
    }))
}

async fn check_match(api: &mut Api, pattern: &Object, is_disturbed: bool) -> Attempt {
    let found = api.find(pattern).await?;
    let mismatches = found.iter().map(|object| {
        let literal = mismatch(&pattern.value, object)?;
        match shifted_to(&pattern.value, object) {
            Some(shifted) if is_disturbed => mismatch(&shifted, object),
            _ => Some(literal),
        }
    });
    let Some(mismatches) = mismatches.collect::<Option<Vec<_>>>() else {
        return Ok(());
    };
    Err(Obstacle::Passing(match &mismatches[..] {
        [] => "it does not exist".to_owned(),
        [only] => only.clone(),
        [first, ..] => format!("none of {} matches; in the first, {first}", found.len()),
    }))
}

async fn check_no_match(api: &mut Api, pattern: &Object, is_disturbed: bool) -> Attempt {
    let mut found = api.find(pattern).await?;
    if is_disturbed {
        // A disturbance may lead to any generation.
        found.retain(|object| shifted_to(&pattern.value, object).is_none());
    }
    match found
        .iter()
        .find(|object| mismatch(&pattern.value, object).is_none())
    {
        Some(object) => Err(Obstacle::Passing(format!(
            "{} matches, and must not",
            object["metadata"]["name"]
        ))),
        None => Ok(()),
    }
}
