//! The clauses for `Driver::open`.

use super::{Miss, Outcome, Trial, ensure};
use tokio::io::{copy, sink};

impl<W: Send + Sync + 'static> Trial<'_, W> {
    pub(super) async fn stream_of_an_unknown_run_is_refused(self) -> Outcome {
        self.run(&self.id).await?;
        let request = self.fixture.request().unwrap_or_default();
        let opened = self.driver.open(&self.other, request).await;
        ensure(opened.is_err(), "a run that never started has a stream")
    }

    pub(super) async fn stream_neither_ends_nor_outlasts_its_run(self) -> Outcome {
        let request = self.fixture.request().ok_or(Miss::Skipped("request"))?;
        self.run(&self.id).await?;
        let mut unread = self.driver.open(&self.id, request.clone()).await?;
        drop(self.driver.open(&self.id, request).await?);
        self.pause().await;
        self.expect_running(&self.id).await?;

        self.stop().await?;
        // An error is an end too.
        let _ = copy(&mut unread, &mut sink()).await;
        Ok(())
    }
}
