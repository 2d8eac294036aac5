//! The start, stop and removal of sandboxes and containers.

mod create;

use crate::{
    client::{POLL_INTERVAL, REQUEST_TIMEOUT, unavailable},
    engine::Engine,
    record::{Cause, KILLED_EXIT_CODE, Progress},
    state::Entry,
};
use futures::{FutureExt, future::try_join_all};
use luthier_env::{error_chain, lock, select};
use luthier_runtime::{Error, ErrorKind, Resources, Result, cgroup::Cgroup};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{sync::Arc, time::Duration};

const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A grace period that is as good as endless, and cannot overflow a clock.
const MAX_GRACE: Duration = Duration::from_secs(1 << 30);

impl Engine {
    /// Starts a container, or waits for the start that is under way.
    pub(crate) async fn start(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        let begin = || {
            let (engine, entry, id) = (self.clone(), entry.clone(), entry.id.clone());
            let task = self.spawn("docker start", async move {
                let result = engine.start_once(&entry).await;
                *lock(&entry.start) = None;
                result
            });
            let result = task.map(|ended| ended.map_err(|e| Error::failed("start", id, e))?);
            result.boxed().shared()
        };
        let start = lock(&entry.start).get_or_insert_with(begin).clone();
        start.await
    }

    async fn start_once(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        // This also shows that the daemon responds, before the only start request is spent on it
        let progress = self.refresh(entry).await?;
        if progress.started.is_some() || progress.exit.is_some() {
            return Ok(());
        }
        if progress.start_sent {
            // The earlier request may yet be served, or have been by a daemon that was then killed
            let why = "the start was interrupted, and the program may have run";
            return self.fail_start(entry, why.into()).await;
        }
        if self
            .advance(entry, |p| p.start_sent = true)
            .await?
            .exit
            .is_some()
        {
            return Ok(());
        }
        let request = self.client.api.start_container(&entry.id, None);
        match self.client.call("start", &entry.id, request).await {
            Err(e) if e.kind == ErrorKind::Unavailable => Err(e),
            Err(e) => self.fail_start(entry, e.kind.to_string()).await,
            Ok(()) => {
                self.complete_cgroup(entry).await;
                self.refresh(entry).await.map(drop)
            }
        }
    }

    async fn fail_start(self: &Arc<Self>, entry: &Arc<Entry>, why: String) -> Result<()> {
        let now = self.env.wall().0;
        let cause = Cause::StartError(why.clone());
        self.advance(entry, move |p| p.end(now, cause)).await?;
        self.destroy(entry).await?;
        Err(Error::new(ErrorKind::CannotRun(why), "start", &entry.id))
    }

    /// Sets the options of cgroup v2 for which Docker has no field.
    async fn complete_cgroup(self: &Arc<Self>, entry: &Entry) {
        let Some(container) = entry.container().filter(|_| self.cgroups.is_unified()) else {
            return;
        };
        let cgroup = self.cgroup(entry);
        let mut resources = Resources::default();
        (resources.oom_group, resources.swap_limit) = (container.oom_group, container.swap_limit);
        let work = move |_: &Self| match cgroup.limit(&resources) {
            // Without members the container has already exited
            Err(e) if !cgroup.members().is_empty() => Err(e),
            _ => Ok(()),
        };
        if let Err(e) = self
            .blocking("set swap and group OOM kills of", &entry.id, work)
            .await
        {
            tracing::warn!("{}", error_chain(&e));
        }
    }

    /// Sends the stop signal once, and kills the container after `grace`. Docker's own stop has
    /// whole seconds, cannot be shortened, and repeats the signal.
    pub(crate) async fn stop(self: &Arc<Self>, entry: Arc<Entry>, grace: Duration) -> Result<()> {
        if !self.end_unless_started(&entry).await?.is_running() {
            return Ok(());
        }
        let is_first = lock(&entry.kill_at).is_none();
        if let Some(container) = entry.container().filter(|_| is_first && !grace.is_zero()) {
            self.client
                .signal(&entry.id, &container.stop_signal)
                .await?;
        }
        let deadline = self.env.now() + grace.min(MAX_GRACE);
        match &mut *lock(&entry.kill_at) {
            Some(earlier) if *earlier <= deadline => return Ok(()),
            later => *later = Some(deadline),
        }
        let engine = self.clone();
        let timer = self.spawn("docker stop", async move {
            let kill = async {
                engine.env.sleep_until(deadline).await;
                while let Err(e) = engine.kill(&entry).await {
                    // The watch reports a daemon that is away
                    if e.kind != ErrorKind::Unavailable {
                        tracing::warn!("{}", error_chain(&e));
                    }
                    engine.env.sleep(KILL_RETRY_INTERVAL).await;
                }
            };
            select! {
                () = entry.exited.cancelled() => Ok(()),
                () = kill => Ok(()),
            }
        });
        timer.detach();
        Ok(())
    }

    /// Makes a container that has not started `Exited`, and returns its progress.
    async fn end_unless_started(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<Progress> {
        let now = self.env.wall().0;
        let end = move |p: &mut Progress| {
            if !p.start_sent && p.started.is_none() {
                p.end(now, Cause::Exited(KILLED_EXIT_CODE));
            }
        };
        let progress = self.advance(entry, end).await?;
        if progress.started.is_some() || progress.exit.is_some() {
            return Ok(progress);
        }
        // A request has been sent, so this only settles its outcome
        match self.start(entry).await {
            Err(e) if !matches!(e.kind, ErrorKind::CannotRun(_)) => Err(e),
            _ => Ok(entry.progress()),
        }
    }

    /// Kills a container and waits until its exit is recorded.
    async fn kill(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        if self.end_unless_started(entry).await?.is_running() {
            let sent = self.client.signal(&entry.id, "SIGKILL").await;
            // The request can fail because the container has just exited
            if self.refresh(entry).await?.is_running() {
                sent?;
            }
        }
        let exited = self.env.timeout(REQUEST_TIMEOUT, entry.exited.cancelled());
        (exited.await).map_err(|_| unavailable("kill", &entry.id, "the container has not exited"))
    }

    pub(crate) async fn stop_sandbox(self: &Arc<Self>, sandbox: &Arc<Entry>) -> Result<()> {
        let members = self.members(sandbox);
        try_join_all(members.iter().map(|entry| self.kill(entry))).await?;
        self.kill(sandbox).await
    }

    /// Removes a container, or a sandbox with its containers.
    pub(crate) async fn remove(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        let members = self.members(entry);
        try_join_all(members.iter().map(|member| self.remove_one(member))).await?;
        self.remove_one(entry).await
    }

    async fn remove_one(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        // The exit completes the CRI log, before Docker deletes its own
        self.kill(entry).await?;
        self.destroy(entry).await?;
        let (id, entry) = (&entry.id, entry.clone());
        let forget = move |engine: &Self| {
            let (uid, cgroup) = (&entry.record.pod_uid, &entry.record.cgroup);
            let others = engine.select(|e| e.record.cgroup == *cgroup && e.id != entry.id);
            if others.is_empty() {
                engine.cgroups.remove(cgroup)?;
            }
            luthier_fstree::remove(&entry.directory)?;
            let mut table = lock(&engine.table);
            table.entries.remove(&entry.id);
            table.touch(uid);
            drop(table);
            engine.hints.changed(uid);
            Ok(())
        };
        self.blocking("remove", id, forget).await
    }

    /// Removes a container from Docker, and kills the processes that a daemon loses track of when
    /// it is killed during a start.
    async fn destroy(self: &Arc<Self>, entry: &Entry) -> Result<()> {
        self.client.remove_container(&entry.id).await?;
        self.clear(self.cgroup(entry), &entry.id).await
    }

    /// Kills the processes of a cgroup, and waits until they are gone.
    async fn clear(self: &Arc<Self>, cgroup: Cgroup, subject: &str) -> Result<()> {
        let kill_all = move |_: &Self| {
            let members = cgroup.members();
            // A process of another PID namespace is listed as 0
            for pid in members.iter().filter(|pid| **pid > 0) {
                // It may have exited since
                let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            }
            Ok(members.len())
        };
        let deadline = self.env.now() + REQUEST_TIMEOUT;
        while self.blocking("remove", subject, kill_all.clone()).await? > 0 {
            if self.env.now() > deadline {
                let kind = ErrorKind::Failed("a process survives SIGKILL".into());
                return Err(Error::new(kind, "remove", subject));
            }
            self.env.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn members(&self, sandbox: &Entry) -> Vec<Arc<Entry>> {
        self.select(|entry| entry.container().is_some_and(|c| c.sandbox == sandbox.id))
    }
}
