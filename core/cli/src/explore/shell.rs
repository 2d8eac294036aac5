//! The commands of one run, and what their failures mean.

use super::{
    api::{Attempt, Obstacle},
    command::{Command, Effect},
    program::{Isolation, as_subprocess},
};
use luthier_env::lock;
use luthier_testing::{CommandOutcome, CommandRunner, PodOptions, TestCluster};
use std::time::Duration;

/// That of kuttl. A command waits in real time, so the default of virtual time would be too long.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Shell<'a> {
    cluster: &'a TestCluster,
    isolation: Isolation,
    /// A scenario without commands has none.
    runner: Option<CommandRunner>,
}

impl<'a> Shell<'a> {
    pub(super) fn new(cluster: &'a TestCluster, isolation: Isolation) -> Self {
        Self {
            cluster,
            isolation,
            runner: None,
        }
    }

    /// Runs a command of a TestAssert, whose failure may pass.
    pub(super) async fn check(&mut self, command: &Command, timeout: Option<Duration>) -> Attempt {
        let limit = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let outcome = self.run(command, limit).await?;
        failure(command, &outcome, limit).map_or(Ok(()), |why| Err(Obstacle::Passing(why)))
    }

    /// Runs a command of a TestStep or a TestSuite.
    ///
    /// A disturbed run goes on only if the command has its usual effect. One that fails without a
    /// write is repeated, since the operator may be late. Otherwise the run ends without a verdict.
    pub(super) async fn act(&mut self, command: &Command, timeout: Option<Duration>) -> Attempt {
        let limit = command.timeout.or(timeout).unwrap_or(DEFAULT_TIMEOUT);
        let outcome = self.run(command, limit).await?;
        let failure = failure(command, &outcome, limit);
        let effect = Effect {
            has_failed: failure.is_some(),
            writes: outcome.writes,
        };
        let failure = failure.filter(|_| !command.ignores_failure);
        if !self.cluster.is_disturbed() {
            lock(&command.usual_effect).get_or_insert(effect);
            return failure.map_or(Ok(()), |why| Err(Obstacle::Lasting(why)));
        }

        let is_usual = *lock(&command.usual_effect) == Some(effect);
        let fault = match failure {
            Some(why) if effect.writes == 0 => return Err(Obstacle::Passing(why)),
            Some(_) => "failed after a write, and so cannot be repeated",
            None if is_usual => return Ok(()),
            None => "had another effect than in the undisturbed run",
        };
        let reason = format!("the command at {} {fault}", command.place);
        self.cluster.abandon_disturbed_run(&reason);
        std::future::pending().await
    }

    async fn run(&mut self, command: &Command, limit: Duration) -> Attempt<CommandOutcome> {
        let context = &command.context;
        let mut main = as_subprocess(&command.words).with_current_dir(&context.folder);
        for (name, value) in &context.variables {
            main = main.with_env(name, value);
        }

        let runner = self.runner.get_or_insert_with(|| {
            let options = PodOptions::default().with_empty_dir("/tmp");
            CommandRunner::new(self.cluster, self.isolation.pod_options(options))
        });
        let outcome = runner.run(self.isolation.confine(main), limit, command.is_quiet);
        outcome.await.map_err(|error| {
            Obstacle::Lasting(format!("{}: cannot run {command}: {error}", command.place))
        })
    }
}

fn failure(command: &Command, outcome: &CommandOutcome, limit: Duration) -> Option<String> {
    let fault = match outcome.status {
        Some(status) if status.success() => return None,
        Some(status) => format!("failed with {status}"),
        None => format!("did not end within {limit:?}"),
    };
    let mut lines = vec![format!("{}: {command} {fault}", command.place)];
    lines.extend_from_slice(&outcome.output);
    Some(lines.join("\n  "))
}
