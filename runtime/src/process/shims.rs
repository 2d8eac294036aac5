//! The agent's connections to its shims: requests, status watches, adoption and cleanup.

use super::{
    ProcessRuntime, cleanup, client, netns, not_found, record,
    record::{ContainerRecord, SandboxRecord},
    session::{connection_error, reply_error},
    table::Entry,
};
use crate::{
    ContainerId, Result, SandboxId,
    shim::wire::{Reply, Request, Statuses, decode, encode_message},
};
use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    sync::Arc,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

impl ProcessRuntime {
    /// Sends a request to a pod's shim, and applies the statuses in its reply.
    pub(super) async fn call_shim(
        &self,
        op: &'static str,
        sandbox: &SandboxId,
        subject: &str,
        request: Request,
    ) -> Result<(Vec<OwnedFd>, UnixStream)> {
        let dir = self.table().get(sandbox).map(|e| e.dir.clone());
        let dir = dir.ok_or_else(|| not_found(op, &sandbox.0))?;
        match self.blocking(move || client::call(&dir, &request)).await {
            Ok((Reply::Done(statuses), fds, stream)) => {
                self.apply_statuses(sandbox, statuses);
                Ok((fds, stream))
            }
            Ok((reply, ..)) => {
                // Makes the exit of a failed start visible before the call returns
                self.refresh(sandbox).await;
                Err(reply_error(op, subject, reply))
            }
            Err(e) => {
                if client::is_gone(&e) {
                    self.clean_up_after_shim(sandbox).await;
                }
                Err(connection_error(op, subject, e))
            }
        }
    }

    pub(super) fn apply_statuses(&self, id: &SandboxId, statuses: Statuses) {
        self.change(id, |entry| {
            let newer = entry.ready && statuses.generation > entry.statuses.generation;
            if newer {
                entry.statuses = statuses;
            }
            newer
        });
    }

    pub(super) async fn refresh(&self, id: &SandboxId) {
        let Some(dir) = self.table().get(id).map(|e| e.dir.clone()) else {
            return;
        };
        let response = self.blocking(move || client::call(&dir, &Request::Watch));
        if let Ok((Reply::Done(statuses), ..)) = response.await {
            self.apply_statuses(id, statuses);
        }
    }

    /// Spawns a task that applies a shim's status updates, and cleans up when the shim exits.
    pub(super) fn watch(&self, id: SandboxId, dir: &Path) {
        let (weak, socket) = (Arc::downgrade(&self.inner), client::socket(dir));
        let task = async move {
            let this = || weak.upgrade().map(|inner| Self { inner });
            let listen = async {
                let mut stream = tokio::net::UnixStream::connect(socket).await?;
                let mut bytes = Vec::new();
                encode_message(&Request::Watch, &mut bytes);
                stream.write_all(&bytes).await?;
                let (mut inbox, mut buffer) = (Vec::new(), vec![0; 1024]);
                loop {
                    while let Some((_, payload)) = decode(&mut inbox)? {
                        if let (Some(this), Ok(Reply::Done(statuses))) =
                            (this(), serde_json::from_slice(&payload))
                        {
                            this.apply_statuses(&id, statuses);
                        }
                    }
                    match stream.read(&mut buffer).await? {
                        0 => return io::Result::Ok(()),
                        n => inbox.extend_from_slice(&buffer[..n]),
                    }
                }
            };
            if let Err(e) = listen.await {
                tracing::debug!(sandbox = %id, error = %e, "lost the connection to the shim");
            }
            if let Some(this) = this() {
                this.clean_up_after_shim(&id).await;
            }
        };
        self.inner
            .env
            .spawn(format!("watch {}", dir.display()), task)
            .detach();
    }

    /// Kills a pod's remaining processes, records the final statuses and marks the sandbox not
    /// ready.
    pub(super) async fn clean_up_after_shim(&self, id: &SandboxId) {
        let known = |e: &Entry| {
            (
                e.cleanup_lock.clone(),
                e.dir.clone(),
                e.record.group.clone(),
            )
        };
        let Some((cleanup_lock, dir, group)) = self.table().get(id).map(known) else {
            return;
        };
        let _guard = cleanup_lock.lock().await;
        if self.table().get(id).is_none_or(|e| !e.ready) {
            return;
        }
        let statuses = cleanup::clean_up_pod(&self.inner, &dir, &group).await;
        self.change(id, |entry| {
            entry.ready = false;
            entry.statuses = statuses;
            true
        });
    }

    pub(super) async fn adopt(&self) {
        for (name, dir) in record::subdirectories(&self.inner.options.run_dir) {
            let id = SandboxId(name);
            let Ok(Some(record)) = record::load::<SandboxRecord>(&dir.join("sandbox.json")) else {
                // The sandbox's creation was interrupted
                let pending = record::load::<SandboxRecord>(&dir.join("pending.json"));
                let group = pending.ok().flatten().unwrap_or_default().group;
                cleanup::clean_up_pod(&self.inner, &dir, &group).await;
                let _ = record::remove_pod(&dir);
                // Its shim may have started only now. A later one exits without the directory
                cleanup::clean_up_pod(&self.inner, &dir, &group).await;
                continue;
            };
            let mut entry = Entry::new(record, dir.clone());
            for (name, dir) in record::subdirectories(&dir.join("containers")) {
                match record::load::<ContainerRecord>(&dir.join("record.json")) {
                    Ok(Some(record)) => {
                        entry.containers.insert(ContainerId(name), record);
                    }
                    _ => self.release(&dir).await,
                }
            }
            let own_network = entry.record.own_network;
            self.table().insert(id.clone(), entry);
            let shim = dir.clone();
            let response = self.blocking(move || client::call(&shim, &Request::Watch));
            match response.await {
                Ok((Reply::Done(statuses), ..)) => {
                    self.apply_statuses(&id, statuses);
                    let at = dir.clone();
                    if own_network && let Err(e) = self.blocking(move || netns::pin(&at)).await {
                        tracing::warn!(sandbox = %id, error = %e, "cannot mount the network namespace");
                    }
                    self.watch(id, &dir);
                }
                _ => self.clean_up_after_shim(&id).await,
            }
        }
        let has_old_shims = self
            .table()
            .entries(None)
            .any(|(_, e)| e.ready && e.statuses.version < 4);
        let placement = self.inner.placement.clone();
        if has_old_shims
            && let Err(error) = self.blocking(move || placement.move_stray_shims()).await
        {
            tracing::warn!(%error, "cannot move the shims out of the agent's cgroup");
        }
    }
}
