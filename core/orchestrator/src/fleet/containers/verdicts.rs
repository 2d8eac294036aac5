//! The verdicts of probes that a restarted agent must know. Each is an empty file in the folder
//! `probes`, named `<run>.started` or `<run>.failed`.

use crate::fleet::machine::Machine;
use luthier_env::{Disk, lock};
use luthier_runtime::PodStatus;
use std::{collections::BTreeSet, io, sync::Mutex};

#[derive(Copy, Clone, Debug)]
pub(super) enum Verdict {
    /// The startup probe has passed.
    Started,
    /// A startup or liveness probe has failed.
    Failed,
}

#[derive(Debug)]
pub(super) struct Verdicts {
    machine: Machine,
    /// The names of the files, with those that could not be written.
    names: Mutex<BTreeSet<String>>,
}

impl Verdict {
    fn file(self, id: &str) -> String {
        match self {
            Self::Started => format!("{id}.started"),
            Self::Failed => format!("{id}.failed"),
        }
    }
}

impl Verdicts {
    pub(super) fn new(machine: &Machine) -> Self {
        Self {
            machine: machine.clone(),
            names: Mutex::default(),
        }
    }

    /// Reads the verdicts, and removes those of runs that have vanished.
    pub(super) async fn load(&self, pods: &[PodStatus]) -> io::Result<()> {
        let names = self.on_disk(|disk| disk.list()).await?;
        lock(&self.names).extend(names.clone());

        let live = BTreeSet::from_iter(pods.iter().map(|pod| pod.pod_uid.as_str()));
        for name in &names {
            if let Some((id, _)) = name.rsplit_once('.')
                && !live.contains(id)
            {
                self.forget(id).await;
            }
        }
        Ok(())
    }

    pub(super) fn has(&self, id: &str, verdict: Verdict) -> bool {
        lock(&self.names).contains(&verdict.file(id))
    }

    /// Records a verdict. A full disk must not suspend the probes, so a failure is only logged.
    pub(super) async fn record(&self, id: &str, verdict: Verdict) {
        let name = verdict.file(id);
        lock(&self.names).insert(name.clone());
        let written = self.on_disk(move |disk| disk.create(&name).and_then(|_| disk.sync()));
        if let Err(error) = written.await {
            tracing::warn!(run = id, ?verdict, %error, "cannot record the verdict of a probe");
        }
    }

    pub(super) async fn forget(&self, id: &str) {
        for name in [Verdict::Started.file(id), Verdict::Failed.file(id)] {
            if lock(&self.names).remove(&name) {
                // The next agent process removes a file that stays.
                let _ = self.on_disk(move |disk| disk.remove(&name)).await;
            }
        }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let platform = self.machine.platform.clone();
        let done = self
            .machine
            .env
            .blocking(move || work(&*platform.disk("probes")?));
        done.await.map_err(io::Error::other)?
    }
}
