//! The clauses of a driver's contract, and their steps.

mod streams;
mod updates;

use super::Fixture;
use crate::fleet::{
    driver::{Driver, DriverError},
    work::State,
};
use futures::future::{BoxFuture, join};
use luthier_env::Env;
use std::{future::poll_fn, task::Poll, time::Duration};

/// The time in which a state that must last gets the chance to change.
const PAUSE: Duration = Duration::from_secs(1);
const LIST_INTERVAL: Duration = Duration::from_millis(100);
const DROP_AFTER_POLLS: [usize; 8] = [1, 2, 3, 4, 6, 8, 16, 32];

/// The reason why a clause did not pass.
pub(super) enum Miss {
    /// The fixture lacks this method.
    Skipped(&'static str),
    Failed(DriverError),
}

impl From<DriverError> for Miss {
    fn from(error: DriverError) -> Self {
        Self::Failed(error)
    }
}

type Outcome<T = ()> = Result<T, Miss>;
type Clause<'a, W> = fn(Trial<'a, W>) -> BoxFuture<'a, Outcome>;

/// The driver and the run IDs of one clause.
pub(super) struct Trial<'a, W> {
    env: &'a Env,
    fixture: &'a dyn Fixture<W>,
    driver: Box<dyn Driver<W>>,
    id: String,
    other: String,
}

impl<'a, W: Send + Sync + 'static> Trial<'a, W> {
    pub(super) async fn open(
        env: &'a Env,
        fixture: &'a dyn Fixture<W>,
        [id, other]: [String; 2],
    ) -> Outcome<Self> {
        Ok(Self {
            env,
            fixture,
            driver: fixture.open().await?,
            id,
            other,
        })
    }

    pub(super) fn clauses() -> Vec<(&'static str, Clause<'a, W>)> {
        macro_rules! named {
            ($($name:ident,)*) => {
                vec![$((stringify!($name), |trial| Box::pin(trial.$name()))),*]
            };
        }
        named![
            unused_driver_lists_nothing,
            started_run_stays_running,
            repeated_start_keeps_a_live_run,
            exit_is_listed_until_the_stop,
            repeated_start_keeps_an_exit,
            stopped_run_is_not_listed,
            stop_returns_after_the_end,
            stop_of_an_absent_run_succeeds,
            concurrent_runs_are_independent,
            failed_start_is_reported,
            dropped_start_can_be_completed,
            dropped_start_can_be_stopped,
            live_run_is_adopted_after_a_restart,
            update_keeps_a_live_run,
            repeated_update_succeeds,
            update_keeps_an_exit,
            update_starts_no_absent_run,
            adopted_run_can_be_updated,
            stream_of_an_unknown_run_is_refused,
            stream_neither_ends_nor_outlasts_its_run,
        ]
    }

    async fn unused_driver_lists_nothing(self) -> Outcome {
        let listed = self.driver.list().await?;
        ensure(
            listed.is_empty(),
            format!("an agent would stop these runs: {listed:?}"),
        )
    }

    async fn started_run_stays_running(self) -> Outcome {
        self.run(&self.id).await?;
        self.pause().await;
        self.expect_running(&self.id).await
    }

    async fn repeated_start_keeps_a_live_run(self) -> Outcome {
        self.run(&self.id).await?;
        let before = self.instances().await?;
        self.run(&self.id).await?;
        self.expect_instances(before).await
    }

    async fn exit_is_listed_until_the_stop(self) -> Outcome {
        let (_, exited) = self.run_to_exit().await?;
        self.pause().await;
        self.expect_state(Some(exited)).await?;
        self.driver.exit_message(&self.id);
        self.stop().await
    }

    async fn repeated_start_keeps_an_exit(self) -> Outcome {
        let (spec, exited) = self.run_to_exit().await?;
        // The agent's last list may be older than the exit. An error does no harm.
        let _ = self.driver.start(&self.id, &spec).await;
        self.expect_state(Some(exited)).await
    }

    async fn stopped_run_is_not_listed(self) -> Outcome {
        self.run(&self.id).await?;
        self.driver.stop(&self.id).await?;
        self.expect_state(None).await
    }

    async fn stop_returns_after_the_end(self) -> Outcome {
        self.run(&self.id).await?;
        let instances = self.instances().await?.ok_or(Miss::Skipped("instances"))?;
        ensure(!instances.is_empty(), "a running run has no instance")?;
        self.stop().await
    }

    async fn stop_of_an_absent_run_succeeds(self) -> Outcome {
        self.stop().await?;
        self.run(&self.id).await?;
        self.stop().await?;
        self.stop().await
    }

    async fn concurrent_runs_are_independent(self) -> Outcome {
        let (first, second) = join(self.run(&self.id), self.run(&self.other)).await;
        first.and(second)?;
        self.expect_running(&self.id).await?;
        let (stopped, kept) = join(self.stop(), self.expect_running(&self.other)).await;
        stopped.and(kept)?;
        self.expect_running(&self.other).await
    }

    async fn failed_start_is_reported(self) -> Outcome {
        let spec = self
            .fixture
            .unstartable()
            .ok_or(Miss::Skipped("unstartable"))?;
        while self.driver.start(&self.id, &spec).await.is_ok() {
            self.pause().await;
            if let Some(State::Exited(_)) = self.state(&self.id).await? {
                break;
            }
        }
        let state = self.state(&self.id).await?;
        let seems_well = matches!(state, Some(State::Running(_) | State::Exited(0)));
        ensure(
            !seems_well,
            format!("a run that cannot start is listed as {state:?}"),
        )?;
        self.stop().await
    }

    async fn dropped_start_can_be_completed(self) -> Outcome {
        self.run(&self.id).await?;
        let whole = self.instances().await?.map(|all| all.len());
        self.stop().await?;

        for polls in DROP_AFTER_POLLS {
            let has_returned = self.drop_start(polls).await?;
            self.settle(&self.id, &self.fixture.lasting()).await?;
            self.expect_running(&self.id).await?;
            let count = self.instances().await?.map(|all| all.len());
            ensure(
                count == whole,
                format!("the run has {count:?} instances, not {whole:?}"),
            )?;
            self.stop().await?;
            if has_returned {
                break;
            }
        }
        Ok(())
    }

    async fn dropped_start_can_be_stopped(self) -> Outcome {
        for polls in DROP_AFTER_POLLS {
            let has_returned = self.drop_start(polls).await?;
            self.stop().await?;
            self.pause().await;
            self.expect_gone().await?;
            if has_returned {
                break;
            }
        }
        Ok(())
    }

    async fn live_run_is_adopted_after_a_restart(self) -> Outcome {
        self.run(&self.id).await?;
        let before = self.instances().await?;
        drop(self.driver);
        let next = Self {
            driver: self.fixture.open().await?,
            ..self
        };
        if !next.fixture.runs_outlive_driver() {
            next.pause().await;
            return next.expect_instances(Some(vec![])).await;
        }

        ensure(
            next.state(&next.id).await?.is_some(),
            "the next driver does not list the run",
        )?;
        next.settle(&next.id, &next.fixture.lasting()).await?;
        next.expect_running(&next.id).await?;
        next.expect_instances(before).await?;
        next.stop().await
    }

    async fn run(&self, id: &str) -> Outcome {
        let spec = self.fixture.lasting();
        self.driver.start(id, &spec).await?;
        ensure(
            self.state(id).await?.is_some(),
            "a started run is not listed",
        )?;
        self.settle(id, &spec).await?;
        self.expect_running(id).await
    }

    /// Repeats the start until the run is running or has exited, as an agent does.
    async fn settle(&self, id: &str, spec: &W) -> Outcome {
        while let None | Some(State::Pending | State::Starting) = self.state(id).await? {
            self.driver.start(id, spec).await?;
            self.env.sleep(LIST_INTERVAL).await;
        }
        Ok(())
    }

    async fn run_to_exit(&self) -> Outcome<(W, State)> {
        let (spec, code) = self.fixture.exiting().ok_or(Miss::Skipped("exiting"))?;
        self.settle(&self.id, &spec).await?;
        while let Some(State::Running(_)) = self.state(&self.id).await? {
            self.env.sleep(LIST_INTERVAL).await;
        }
        self.expect_state(Some(State::Exited(code))).await?;
        Ok((spec, State::Exited(code)))
    }

    /// Drops a start after `polls` polls, and returns whether it had returned by then.
    async fn drop_start(&self, mut polls: usize) -> Outcome<bool> {
        let spec = self.fixture.lasting();
        let mut start = self.driver.start(&self.id, &spec);
        let limited = poll_fn(|cx| {
            polls -= 1;
            match start.as_mut().poll(cx) {
                Poll::Pending if polls == 0 => Poll::Ready(Ok(false)),
                polled => polled.map_ok(|()| true),
            }
        });
        Ok(limited.await?)
    }

    async fn stop(&self) -> Outcome {
        self.driver.stop(&self.id).await?;
        self.expect_gone().await
    }

    async fn pause(&self) {
        self.env.sleep(PAUSE).await;
    }

    async fn state(&self, id: &str) -> Outcome<Option<State>> {
        Ok(self.driver.list().await?.remove(id))
    }

    async fn instances(&self) -> Outcome<Option<Vec<String>>> {
        let mut instances = self.fixture.instances(&self.id).await?;
        if let Some(all) = &mut instances {
            all.sort();
        }
        Ok(instances)
    }

    async fn expect_gone(&self) -> Outcome {
        self.expect_instances(Some(vec![])).await?;
        self.expect_state(None).await
    }

    async fn expect_running(&self, id: &str) -> Outcome {
        let state = self.state(id).await?;
        ensure(
            matches!(state, Some(State::Running(_))),
            format!("the run is listed as {state:?}, not as running"),
        )
    }

    async fn expect_state(&self, expected: Option<State>) -> Outcome {
        let state = self.state(&self.id).await?;
        ensure(
            state == expected,
            format!("the run is listed as {state:?}, not as {expected:?}"),
        )
    }

    async fn expect_instances(&self, expected: Option<Vec<String>>) -> Outcome {
        let Some((found, expected)) = self.instances().await?.zip(expected) else {
            return Ok(());
        };
        ensure(
            found == expected,
            format!("the run has the instances {found:?}, not {expected:?}"),
        )
    }
}

fn ensure(holds: bool, violation: impl Into<DriverError>) -> Outcome {
    if holds {
        Ok(())
    } else {
        Err(Miss::Failed(violation.into()))
    }
}
