//! `--auto-compaction-retention`. Source: `server/etcdserver/api/v3compactor` of etcd.

use crate::{
    Context, Outcome,
    args::{CompactionMode, duration},
};
use luthier_env::Env;
use luthier_store::{self as store, ErrorKind, Revision, Store};
use std::{collections::VecDeque, sync::Arc, time::Duration};

const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);
const SAMPLES_PER_PERIOD: u32 = 10;
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// A schedule that samples the store's revision, and compacts up to an earlier sample.
#[derive(Debug)]
pub(super) struct Compactor {
    interval: Duration,
    retained_samples: usize,
    retained_revisions: u64,
    samples: VecDeque<Revision>,
    compacted: Revision,
}

impl Compactor {
    /// Returns `None` for a retention of zero.
    pub(super) fn new(mode: CompactionMode, retention: &str) -> Outcome<Option<Self>> {
        const FLAG: &str = "--auto-compaction-retention";
        let mut compactor = Self {
            interval: REVISION_MODE_INTERVAL,
            retained_samples: 0,
            retained_revisions: 0,
            samples: VecDeque::new(),
            compacted: Revision(0),
        };
        if mode == CompactionMode::Revision {
            let count = retention.parse().or(Err("expected a number of revisions"));
            compactor.retained_revisions = count.context(FLAG)?;
            return Ok((compactor.retained_revisions > 0).then_some(compactor));
        }

        let period = match retention.parse::<u32>() {
            Ok(hours) => Duration::from_secs(3600) * hours,
            Err(_) => duration(retention).context(FLAG)?,
        };
        compactor.interval = MIN_INTERVAL.max(period / SAMPLES_PER_PERIOD);
        compactor.retained_samples = SAMPLES_PER_PERIOD as usize;
        Ok((!period.is_zero()).then_some(compactor))
    }

    pub(super) async fn run(mut self, env: Env, store: Arc<dyn Store>) {
        loop {
            if let Err(error) = self.step(&*store).await {
                warn!("automatic compaction failed: {error}");
            }
            env.sleep(self.interval).await;
        }
    }

    async fn step(&mut self, store: &dyn Store) -> store::Result<()> {
        let Some(target) = self.target(store.status().await?.revision) else {
            return Ok(());
        };
        match store.compact(target).await {
            // Another member or a client was first.
            Err(error) if matches!(error.kind(), ErrorKind::Compacted { .. }) => {}
            other => other?,
        }
        self.compacted = target;
        Ok(())
    }

    /// Records a sample, and returns the revision up to which history has expired.
    fn target(&mut self, current: Revision) -> Option<Revision> {
        self.samples.push_back(current);
        if self.samples.len() <= self.retained_samples {
            return None;
        }
        let oldest = self.samples.pop_front()?;
        let target = Revision(oldest.0.saturating_sub(self.retained_revisions));
        (target > self.compacted).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_retained_for_the_period_or_the_number_of_revisions() {
        let mut hourly = Compactor::new(CompactionMode::Periodic, "1")
            .unwrap()
            .unwrap();
        assert_eq!(hourly.interval, Duration::from_secs(360));
        assert!((1..=10).all(|revision| hourly.target(Revision(revision)).is_none()));
        assert_eq!(hourly.target(Revision(50)), Some(Revision(1)));

        let mut counted = Compactor::new(CompactionMode::Revision, "30")
            .unwrap()
            .unwrap();
        assert_eq!(counted.target(Revision(30)), None);
        assert_eq!(counted.target(Revision(50)), Some(Revision(20)));

        assert!(
            Compactor::new(CompactionMode::Periodic, "0s")
                .unwrap()
                .is_none()
        );
        assert!(Compactor::new(CompactionMode::Revision, "1h").is_err());
    }
}
