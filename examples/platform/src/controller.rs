//! The control loop that turns deployments into replicas.
//!
//! The elected server makes one for each of its terms. Its client is fenced, so the writes of a
//! server that has lost the election are rejected.

use crate::{
    deployment::{Deployment, KEY_PREFIX, Phase, Release},
    replica::Replica,
    rollout::{self, Health, Observed, Standing, Step},
    timers::Timers,
};
use async_trait::async_trait;
use luthier::{
    fleet::{
        self, AgentStatus, Availability, Cache, Client, ControlLoop, Ctx, ErrorKind, Mirror, Next,
        Record, Sources, Watch, Work, error_chain,
    },
    store::StoreExt,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const BY_APP: &str = "app";

pub(crate) struct Controller {
    client: Client<Replica>,
    deployments: Mirror<Deployment>,
    replicas: Watch<Work<Replica>>,
    agents: Watch<AgentStatus>,
    timers: Mutex<BTreeMap<String, Timers>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    #[error(transparent)]
    Fleet(#[from] fleet::Error),
    #[error(transparent)]
    Store(#[from] luthier::store::Error),
}

struct Decision {
    step: Step,
    /// The deployment with its new phase.
    deployment: Deployment,
    /// The time until a timer expires.
    next_timer: Option<Duration>,
}

#[async_trait]
impl ControlLoop for Controller {
    /// The name of an app.
    type Key = String;
    type Error = ReconcileError;

    fn name(&self) -> &'static str {
        "deployments"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.deployments, |it| vec![it.name().to_owned()]);
        sources.watch(&self.replicas, |replica| vec![replica.spec.app.clone()]);

        // A drain is rare, and may concern any app.
        let deployments = self.deployments.clone();
        sources.watch(&self.agents, move |agent| {
            if !is_drained(agent) {
                return vec![];
            }
            deployments
                .list()
                .iter()
                .map(|it| it.name().to_owned())
                .collect()
        });
    }

    async fn reconcile(&self, _: &Ctx, app: &String) -> Result<Next, ReconcileError> {
        let replicas = self.replicas.by_index(BY_APP, app);
        let Some(seen) = self.deployments.get(app) else {
            self.clean_up(app, &replicas).await?;
            return Ok(Next::Done);
        };
        let Decision {
            step,
            mut deployment,
            next_timer,
        } = self.decide(&seen, &replicas);

        // After a rollback, the step leads to the wrong release.
        if deployment.current.version == seen.current.version {
            match self.take(&step, &seen.current).await {
                // Repeating a refused request would not help.
                Err(error) if *error.kind() == ErrorKind::Invalid => {
                    deployment.fail(&error_chain(&error));
                }
                result => result?,
            }
        }

        // After a conflict, the other write causes another reconcile.
        if deployment != *seen.value()
            && self.deployments.update(&seen, &deployment).await?.is_some()
        {
            let Deployment {
                current,
                phase,
                message,
                ..
            } = deployment;
            tracing::info!(
                app,
                current.version,
                ?phase,
                note = message,
                "the rollout has changed"
            );
        }
        Ok(next_timer.map_or(Next::Done, Next::After))
    }
}

impl Controller {
    pub(crate) fn new(client: Client<Replica>) -> Self {
        Self {
            deployments: Deployment::mirror(&client),
            replicas: client.watch_with_index(BY_APP, |replica| vec![replica.spec.app.clone()]),
            agents: client.watch_agents(),
            timers: Mutex::default(),
            client,
        }
    }

    fn timers(&self) -> MutexGuard<'_, BTreeMap<String, Timers>> {
        self.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn decide(&self, seen: &Record<Deployment>, replicas: &[Arc<Work<Replica>>]) -> Decision {
        let release = &seen.current;
        let settings = &release.app.update;
        let wanted = release.replica();

        let now = self.client.env().now();
        let mut timers = self.timers();
        let timers = timers.entry(seen.name().to_owned()).or_default();
        timers.record_readiness(now, replicas);

        let mut waits = vec![];
        let mut observed = vec![];
        for replica in replicas {
            let health = match timers.ready_for(now, replica) {
                None => Health::Unready,
                Some(time) if time >= settings.healthy_time() => Health::Healthy,
                Some(time) => {
                    waits.push(settings.healthy_time() - time);
                    Health::Ready
                }
            };
            observed.push(Observed {
                name: replica.name.clone(),
                standing: self.standing(replica, &wanted),
                health,
            });
        }
        let step = rollout::plan(release, &observed);

        let idle = timers.record_progress(now, seen.revision(), step.healthy);
        let time_left = settings.deadline().saturating_sub(idle);
        let mut deployment = seen.value().clone();
        if step.healthy == release.app.replicas {
            deployment.complete();
        } else if deployment.phase == Phase::Progressing {
            match failure(release, replicas, time_left) {
                Some(cause) => deployment.fail(&cause),
                None => waits.push(time_left),
            }
        }

        Decision {
            step,
            deployment,
            next_timer: waits.into_iter().min(),
        }
    }

    fn standing(&self, replica: &Work<Replica>, wanted: &Replica) -> Standing {
        let agent = replica
            .agent
            .as_ref()
            .and_then(|name| self.agents.get(name));
        if replica.is_deleting {
            Standing::Deleted
        } else if replica.spec != *wanted || agent.is_some_and(|agent| is_drained(&agent)) {
            Standing::Outdated
        } else {
            Standing::Current
        }
    }

    async fn take(&self, step: &Step, release: &Release) -> fleet::Result<()> {
        for replica in &step.delete {
            tracing::info!(replica, "deleting");
            self.client.delete(replica).await?;
        }
        for replica in &step.create {
            tracing::info!(replica, "creating");
            self.client.create(replica, &release.replica()).await?;
        }
        Ok(())
    }

    /// Deletes the replicas of an app that was removed.
    async fn clean_up(
        &self,
        app: &str,
        replicas: &[Arc<Work<Replica>>],
    ) -> Result<(), ReconcileError> {
        self.timers().remove(app);

        // The mirror also lacks a deployment that this version of the program cannot decode.
        let stored = self
            .client
            .store()
            .get(format!("{KEY_PREFIX}{app}"))
            .await?;
        if stored.is_none() {
            for replica in replicas.iter().filter(|replica| !replica.is_deleting) {
                tracing::info!(replica = replica.name, "deleting with its app");
                self.client.delete(&replica.name).await?;
            }
        }
        Ok(())
    }
}

fn is_drained(agent: &AgentStatus) -> bool {
    agent.availability != Availability::Active
}

/// Returns the reason to give up an incomplete rollout, if there is one.
fn failure(
    release: &Release,
    replicas: &[Arc<Work<Replica>>],
    time_left: Duration,
) -> Option<String> {
    let wanted = release.replica();
    for replica in replicas
        .iter()
        .filter(|it| it.spec == wanted && !it.is_deleting)
    {
        if !release.is_proven
            && let Some(exit) = &replica.last_exit
        {
            let cause = format!(
                "{} exited with {} {}",
                replica.name, exit.code, exit.message
            );
            return Some(cause.trim_end().to_owned());
        }
        if time_left.is_zero() && !replica.message.is_empty() {
            return Some(format!("{}: {}", replica.name, replica.message));
        }
    }

    let deadline = release.app.update.deadline();
    time_left
        .is_zero()
        .then(|| format!("no replica became healthy in {deadline:?}"))
}
