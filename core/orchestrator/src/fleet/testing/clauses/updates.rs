//! The clauses for `Driver::update`. A driver that refuses every update passes them.

use super::{Outcome, Trial, ensure};

impl<W: Send + Sync + 'static> Trial<'_, W> {
    pub(super) async fn update_keeps_a_live_run(self) -> Outcome {
        self.run(&self.id).await?;
        self.update().await?;
        self.stop().await
    }

    pub(super) async fn repeated_update_succeeds(self) -> Outcome {
        self.run(&self.id).await?;
        if self.update().await? {
            // The report of the first may be lost.
            ensure(
                self.update().await?,
                "the driver refuses a spec that it has applied",
            )?;
        }
        self.stop().await
    }

    pub(super) async fn update_keeps_an_exit(self) -> Outcome {
        let (_, exited) = self.run_to_exit().await?;
        // The agent's last list may be older than the exit. An error does no harm.
        let _ = self.driver.update(&self.id, &self.next_spec()).await;
        self.expect_state(Some(exited)).await
    }

    pub(super) async fn update_starts_no_absent_run(self) -> Outcome {
        let _ = self.driver.update(&self.id, &self.next_spec()).await;
        self.expect_gone().await
    }

    pub(super) async fn adopted_run_can_be_updated(self) -> Outcome {
        if !self.fixture.runs_outlive_driver() {
            return Ok(());
        }
        self.run(&self.id).await?;
        drop(self.driver);
        let next = Self {
            driver: self.fixture.open().await?,
            ..self
        };

        next.settle(&next.id, &next.fixture.lasting()).await?;
        next.update().await?;
        next.stop().await
    }

    /// Updates a running run, and returns whether that was in place.
    async fn update(&self) -> Outcome<bool> {
        let before = self.instances().await?;
        let is_applied = self.driver.update(&self.id, &self.next_spec()).await?;
        ensure(
            is_applied || self.fixture.updated().is_none(),
            "the driver refuses the spec of Fixture::updated",
        )?;

        // Even after a refusal, an exit would be recorded as the work's own.
        self.expect_running(&self.id).await?;
        self.expect_instances(before).await?;
        Ok(is_applied)
    }

    fn next_spec(&self) -> W {
        self.fixture
            .updated()
            .unwrap_or_else(|| self.fixture.lasting())
    }
}
