//! The tasks that follow the daemon: events, relists and logs.

use crate::{
    client::{convert, if_found, unavailable},
    engine::Engine,
    firewall,
    logs::LogCopier,
    record::{Cause, NAME_LABEL, OWNER_LABEL, Progress},
    state::Entry,
};
use bollard::{
    models::{ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum as Listed},
    query_parameters::{EventsOptions, ListContainersOptions},
};
use futures::TryStreamExt;
use luthier_env::{Impact, error_chain, lock, select};
use luthier_runtime::{ErrorKind, Result};
use std::{
    collections::BTreeMap, convert::Infallible, fs, path::PathBuf, sync::Arc, time::Duration,
};

const RELIST_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_millis(100);
const FIREWALL_INTERVAL: Duration = Duration::from_secs(30);
const MAX_CONCURRENT_EVENTS: usize = 16;

impl Engine {
    /// Keeps the table current, and reconnects whenever the daemon returns.
    pub(crate) async fn watch(self: Arc<Self>) -> Result<()> {
        let check = self
            .env
            .check("docker", &self.client.socket, Impact::Advisory);
        loop {
            let Err(error) = self.follow(|| check.passed()).await;
            check.failed(error_chain(&error));
            *lock(&self.connection) = Err(error);
            self.env.sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn follow(self: &Arc<Self>, on_connected: impl Fn()) -> Result<Infallible> {
        const OP: &str = "read the events of Docker at";
        let socket = &self.client.socket;
        // The daemon may have been upgraded
        let release = self.client.negotiate().await?;
        let filters = [
            ("type".into(), vec!["container".into()]),
            (
                "event".into(),
                vec!["start".into(), "die".into(), "destroy".into()],
            ),
            self.owner_filter(),
        ];
        let events = self.client.api.events(Some(EventsOptions {
            // The stream connects after the relist, and the daemon replays what came between
            since: Some((self.env.wall().0 / 1_000_000_000).to_string()),
            until: None,
            filters: Some(filters.into()),
        }));
        self.relist().await?;
        *lock(&self.connection) = Ok(release);
        on_connected();
        self.hints.resync();
        let events = events.map_err(|e| convert(e, OP, socket));
        let events = events.try_for_each_concurrent(MAX_CONCURRENT_EVENTS, |event| async move {
            match event.actor.and_then(|actor| self.get(&actor.id?)) {
                Some(entry) => self.follow_entry(&entry).await,
                None => Ok(()),
            }
        });
        select! {
            ended = events => ended.and(Err(unavailable(OP, socket, "the stream ended"))),
            failed = self.relist_periodically() => failed,
        }
    }

    async fn relist_periodically(self: &Arc<Self>) -> Result<Infallible> {
        loop {
            // One container that Docker cannot remove must not make the runtime unready
            if let Err(e) = self.remove_orphans().await {
                tracing::warn!("{}", error_chain(&e));
            }
            self.env.sleep(RELIST_INTERVAL).await;
            self.relist().await?;
        }
    }

    /// Refreshes the entries whose state differs from the daemon's list.
    pub(crate) async fn relist(self: &Arc<Self>) -> Result<()> {
        let listed = self.list().await?.into_iter();
        let listed: BTreeMap<_, _> = listed.filter_map(|c| c.id.zip(c.state)).collect();
        let mut entries = self.select(|_| true);
        // Sandboxes first, so that no container is restarted in a sandbox that has died with it
        entries.sort_by_key(|entry| entry.sandbox().is_none());
        for entry in entries {
            let progress = entry.progress();
            let is_current = match listed.get(&entry.id) {
                Some(Listed::RUNNING | Listed::PAUSED) => progress.is_running(),
                Some(Listed::CREATED) if !progress.start_sent => true,
                _ => progress.exit.is_some(),
            };
            if !is_current {
                self.follow_entry(&entry).await?;
            }
        }
        Ok(())
    }

    /// Refreshes an entry. A failure that concerns only this container is left to the next relist.
    async fn follow_entry(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<()> {
        match self.refresh(entry).await {
            Err(e) if e.kind == ErrorKind::Unavailable => return Err(e),
            Err(e) => tracing::warn!("{}", error_chain(&e)),
            Ok(_) => {}
        }
        Ok(())
    }

    /// Removes unused image volumes, and what interrupted calls have left: this owner's containers
    /// that have no record, and sandboxes that were not started.
    pub(crate) async fn remove_orphans(self: &Arc<Self>) -> Result<()> {
        let collect = |engine: &Self| engine.images.volumes.collect();
        let mut result = self
            .blocking("remove", "unused image volumes", collect)
            .await;
        for container in self.list().await? {
            let id = container.id.unwrap_or_default();
            let name = container.labels.and_then(|mut all| all.remove(NAME_LABEL));
            let names = container.names.unwrap_or_default();
            let is_orphan = name.is_some_and(|name| {
                let table = lock(&self.table);
                let entry = table.entries.get(&id);
                names.contains(&format!("/{name}"))
                    && !table.creating.contains(&name)
                    && !self.images.volumes.is_exporting(&name)
                    && entry.is_none_or(|e| e.sandbox().is_some() && e.is_abandoned())
            });
            if is_orphan {
                // The event of the removal ends a sandbox's entry, and the agent then removes that
                result = result.and(self.client.remove_container(&id).await);
            }
        }
        result
    }

    async fn list(&self) -> Result<Vec<ContainerSummary>> {
        let request = self.client.api.list_containers(Some(ListContainersOptions {
            all: true,
            filters: Some([self.owner_filter()].into()),
            ..Default::default()
        }));
        let op = "list the containers of Docker at";
        self.client.call(op, &self.client.socket, request).await
    }

    fn owner_filter(&self) -> (String, Vec<String>) {
        (
            "label".into(),
            vec![format!("{OWNER_LABEL}={}", self.options.owner)],
        )
    }

    /// Reads a container's state from the daemon, and returns its progress. Calls may overlap,
    /// because progress only advances.
    pub(crate) async fn refresh(self: &Arc<Self>, entry: &Arc<Entry>) -> Result<Progress> {
        let request = self.client.api.inspect_container(&entry.id, None);
        let found = if_found(self.client.call("inspect", &entry.id, request).await)?;
        let runs = found.as_ref().and_then(|c| c.state.as_ref()?.running) == Some(true);
        let now = self.env.wall().0;
        let progress = self.advance(entry, move |p| observe(p, found, now)).await?;
        if runs && progress.exit.is_some() {
            // `docker start` has revived it, and it would run beside its replacement
            self.client.signal(&entry.id, "SIGKILL").await?;
        }
        Ok(progress)
    }

    /// Copies the logs of running containers.
    pub(crate) async fn copy_logs(self: Arc<Self>) -> Result<()> {
        let check = self
            .env
            .check("docker-logs", &self.client.socket, Impact::Advisory);
        loop {
            let pass = self.blocking("copy", "logs", |engine| {
                let (mut has_more, mut failure) = (false, None);
                for entry in engine.select(Entry::is_running) {
                    match engine.with_log(&entry, &mut lock(&entry.log), LogCopier::copy_batch) {
                        Ok(more) => has_more |= more,
                        Err(e) => failure = Some(format!("the log of {}: {e}", entry.id)),
                    }
                }
                Ok((has_more, failure))
            });
            let (has_more, failure) = pass.await.unwrap_or_else(|e| (false, Some(e.to_string())));
            failure.map_or_else(|| check.passed(), |why| check.failed(why));
            if !has_more {
                self.env.sleep(LOG_INTERVAL).await;
            }
        }
    }

    /// Adds the firewall rules for pods, and restores them after a firewall's reload.
    pub(crate) async fn keep_firewall_open(self: Arc<Self>) -> Result<()> {
        let check = self
            .env
            .check("docker-firewall", "FORWARD", Impact::Advisory);
        loop {
            let work = |e: &Self| firewall::sync(&e.options.owner, &e.options.pod_interfaces);
            match self.blocking("accept", "the traffic of pods", work).await {
                Ok(()) => check.passed(),
                Err(e) => check.failed(error_chain(&e)),
            }
            self.env.sleep(FIREWALL_INTERVAL).await;
        }
    }
}

/// Advances `progress` by the daemon's response, which may be older than it.
fn observe(progress: &mut Progress, found: Option<ContainerInspectResponse>, now: u64) {
    let Some(container) = found else {
        return progress.end(
            now,
            Cause::Unknown("the container was removed from Docker".into()),
        );
    };
    let state = container.state.unwrap_or_default();
    let code = state.exit_code.unwrap_or(0) as i32;
    let Some(started) = nanoseconds(state.started_at) else {
        // A failed start leaves the container `created`, with an exit code
        if code != 0 {
            progress.end(now, Cause::StartError(state.error.unwrap_or_default()));
        }
        return;
    };
    if progress.started.is_none() {
        progress.started = Some(started);
        let namespace = container.network_settings.and_then(|n| n.sandbox_key);
        progress.network_namespace = namespace.unwrap_or_default().into();
        let upper = container
            .graph_driver
            .and_then(|mut d| d.data.remove("UpperDir"));
        progress.writable_layer = upper
            .map(Into::into)
            .or_else(|| upper_directory(state.pid?));
    }
    if progress.started != Some(started) {
        progress.end(
            now,
            Cause::Unknown("the container was restarted in Docker".into()),
        );
    } else if state.running != Some(true) {
        let cause = match state.oom_killed {
            Some(true) => Cause::OomKilled(code),
            _ => Cause::Exited(code),
        };
        progress.end(nanoseconds(state.finished_at).unwrap_or(now), cause);
    }
}

/// Parses a time. Docker writes the year 1 for none.
fn nanoseconds(time: Option<String>) -> Option<u64> {
    let time: jiff::Timestamp = time?.parse().ok()?;
    time.as_nanosecond().try_into().ok()
}

/// Returns the writable layer of a process. The containerd image store does not report it.
fn upper_directory(pid: i64) -> Option<PathBuf> {
    let mounts = fs::read_to_string(format!("/proc/{pid}/mounts")).ok()?;
    let options = mounts
        .lines()
        .find_map(|l| l.strip_prefix("overlay / overlay "))?;
    let path = options
        .split(',')
        .find_map(|o| o.strip_prefix("upperdir=/"))?;
    Some(format!("/{path}").into())
}
