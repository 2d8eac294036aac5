//! One run of a member: a candidate, a primary or a standby, for one term.
//!
//! After an error it exits, and the fleet starts it again on the same disk.

use crate::{
    Result,
    database::Member,
    disk::Disk,
    failover::{Primary, Report},
    postgres::Postgres,
};
use luthier::{env::replace_file_unsynced, fleet::Env};
use std::{env, future::pending, time::Duration};
use tokio::signal::unix::{SignalKind, signal};

/// The variable with the member's spec, as JSON.
pub(crate) const MEMBER_VARIABLE: &str = "PGFLEET_MEMBER";
/// The file with the latest report, in the run's working directory.
pub(crate) const REPORT_FILE: &str = "report.json";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many checks without WAL, the primary has probably removed what a standby needs.
const MAX_STALLED_CHECKS: u32 = 20;

const IS_STREAMING: &str = "EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";
/// A standby has replayed all that is on its disk, and has found no more.
const LACKS_WAL: &str =
    "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval')";

struct Roles {
    env: Env,
    member: Member,
    disk: Disk,
    postgres: Postgres,
}

pub(crate) fn run((): ()) -> Result {
    let variable = |name| env::var(name).or(Err(format!("only an agent sets ${name}")));
    let member: Member = serde_json::from_str(&variable(MEMBER_VARIABLE)?)?;
    let disk = Disk::new(variable("LUTHIER_PLACE")?);

    tokio::runtime::Runtime::new()?.block_on(async {
        let env = Env::real();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut roles = Roles {
            postgres: Postgres::new(&env, &member.settings, disk.data()),
            env,
            member,
            disk,
        };

        let result = luthier::env::select! {
            _ = terminate.recv() => Ok(()),
            result = roles.play() => result,
        };
        result.and(roles.postgres.stop().await)
    })
}

impl Roles {
    async fn play(&mut self) -> Result {
        let Member { index, term, .. } = self.member;
        let Some(address) = self.member.address else {
            println!("waiting for the agent's address, which its flag --address sets");
            return pending().await;
        };

        let highest = self.disk.enter_term(term.number)?;
        if highest > term.number {
            // The fleet was restored from a backup. This report starts an election.
            report(Report {
                term: highest,
                ..Report::default()
            })?;
            return pending().await;
        }

        match term.primary {
            None => self.vote().await,
            Some(primary) if primary.index == index => self.lead(primary).await,
            Some(primary) => {
                self.join(primary).await?;
                self.postgres
                    .start_standby(address, primary.address, term.number)
                    .await?;
                self.follow(primary).await
            }
        }
    }

    /// Reports the end of the WAL. No server runs afterwards, so it is final.
    async fn vote(&mut self) -> Result {
        // After term 0, an empty disk is a lost copy. It has no vote, and makes no new database.
        let term = self.member.term.number;
        if term == 0 && !self.disk.has_data()? {
            self.postgres.init(&self.disk.prepare_copy()?).await?;
            self.disk.adopt_copy()?;
        }

        let mut vote = None;
        if self.disk.has_data()? {
            let lsn = self.end_of_wal().await?;
            vote = Some(self.disk.followed_term()?.position(lsn));
        }
        report(Report {
            term,
            vote,
            ready: false,
        })?;
        pending().await
    }

    async fn lead(&mut self, primary: Primary) -> Result {
        if !self.disk.has_data()? {
            return Err("the primary's disk is empty, so another member must take over".into());
        }
        let term = self.member.term;
        self.disk.set_followed_term(&term)?;
        self.postgres
            .start_primary(primary.address, term.number)
            .await?;

        self.report_readiness(true)?;
        Err(self.postgres.exited().await)
    }

    /// Makes the disk's WAL a prefix of the primary's, by a new copy if it is none.
    async fn join(&mut self, primary: Primary) -> Result {
        let term = self.member.term;
        if self.disk.has_data()? {
            let followed = self.disk.followed_term()?;
            if followed == term {
                return Ok(());
            }
            if primary.continues(&followed, self.end_of_wal().await?) {
                return Ok(self.disk.set_followed_term(&term)?);
            }
        }

        // The primary may still be starting.
        while let Err(error) = self.copy(primary).await {
            println!("cannot copy the primary yet: {error}");
            self.env.sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports whether the standby streams, until it has fallen too far behind.
    async fn follow(&mut self, primary: Primary) -> Result {
        let mut stalled_checks = 0;
        while stalled_checks < MAX_STALLED_CHECKS {
            self.env.sleep(CHECK_INTERVAL).await;
            let is_streaming = self.postgres.holds(IS_STREAMING).await?;
            self.report_readiness(is_streaming)?;

            let is_stalled = !is_streaming && self.postgres.holds(LACKS_WAL).await?;
            stalled_checks = if is_stalled { stalled_checks + 1 } else { 0 };
        }

        self.postgres.stop().await?;
        self.copy(primary).await?;
        Err("the standby got no WAL, and starts again with a new copy".into())
    }

    /// Replaces the data with the primary's, which has every commit. The old data stays until then.
    async fn copy(&self, primary: Primary) -> Result {
        let directory = self.disk.prepare_copy()?;
        let term = self.member.term.number;
        self.postgres
            .back_up(primary.address, term, &directory)
            .await?;
        Ok(self.disk.adopt_copy()?)
    }

    /// Replays the WAL on this disk without a network, and returns the LSN of its end.
    async fn end_of_wal(&mut self) -> Result<u64> {
        self.postgres.start_alone().await?;
        self.postgres.until(LACKS_WAL).await?;
        let lsn = self.postgres.replayed_lsn().await?;
        self.postgres.stop().await?;
        Ok(lsn)
    }

    fn report_readiness(&self, ready: bool) -> Result {
        report(Report {
            term: self.member.term.number,
            vote: None,
            ready,
        })
    }
}

fn report(report: Report) -> Result {
    let json = serde_json::to_vec(&report)?;
    Ok(replace_file_unsynced(REPORT_FILE.as_ref(), &json)?)
}
