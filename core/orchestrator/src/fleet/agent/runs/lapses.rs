//! The renewal of leases, and the stop of a run whose lease has ended.

use super::{BACKOFF, Runs};
use crate::fleet::{
    connection::{Connection, RETRY_DELAY},
    protocol::{HEARTBEAT_INTERVAL, Process, Request},
    work::Spec,
};
use futures::{StreamExt, stream::FuturesUnordered};
use luthier_env::{Impact, error_chain};
use std::convert::Infallible;

impl<W: Spec> Runs<W> {
    /// A heartbeat would not do, because a server holds it, and may answer it from its memory.
    pub(in crate::fleet::agent) async fn renew_leases(
        &self,
        connection: Connection,
        process: Process,
    ) -> Infallible {
        let request = Request::RenewLeases { process };
        loop {
            self.leases.until_any().await;
            let check = self.env.check("leases", "the runs", Impact::Advisory);
            while self.leases.has_any() {
                let sent = self.leases.now();
                let renewed = match connection.call::<()>(&request).await {
                    Ok(()) => self.leases.renew(sent).await.map_err(|e| e.to_string()),
                    Err(error) => Err(error_chain(&error)),
                };
                let pause = match renewed {
                    Ok(()) => {
                        check.passed();
                        HEARTBEAT_INTERVAL.saturating_sub(self.leases.now() - sent)
                    }
                    Err(cause) => {
                        check.failed(cause);
                        RETRY_DELAY
                    }
                };
                self.env.sleep(pause).await;
            }
        }
    }

    pub(in crate::fleet::agent) async fn enforce_leases(&self) -> Infallible {
        let mut stops = FuturesUnordered::new();
        loop {
            luthier_env::select! {
                Some(()) = stops.next() => {}
                id = self.leases.next_lapsed() => stops.push(self.stop_lapsed(id)),
            }
        }
    }

    async fn stop_lapsed(&self, id: String) {
        tracing::warn!(run = id, "the agent stops the run, whose lease has ended");
        let mut backoff = BACKOFF;
        while self.leases.has_lapsed(&id)
            && let Err(error) = self.stop(&id).await
        {
            tracing::error!(error = error_chain(&error), "a run outlasts its lease");
            self.changed.notify_one();
            self.env.sleep(backoff.next_delay()).await;
        }
        self.leases.end_stop(&id);
        self.changed.notify_one();
    }
}
