//! The agent's connections to its shims: what they tell, and what is done when one has ended.

use super::{
    ProcessRuntime, client, leftovers, missing, netns, record,
    record::{ContainerRecord, SandboxRecord},
    session::{refused, unanswered},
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
    /// Asks a pod's shim, and takes in the statuses that it answers.
    pub(super) async fn ask(
        &self,
        op: &'static str,
        sandbox: &SandboxId,
        subject: &str,
        request: Request,
    ) -> Result<(Vec<OwnedFd>, UnixStream)> {
        let dir = self.table().get(sandbox).map(|e| e.dir.clone());
        let dir = dir.ok_or_else(|| missing(op, &sandbox.0))?;
        match self.blocking(move || client::call(&dir, &request)).await {
            Ok((Reply::Done(statuses), fds, stream)) => {
                self.take_in(sandbox, statuses);
                Ok((fds, stream))
            }
            Ok((reply, ..)) => {
                // How it ended is to be seen at once, too
                self.refresh(sandbox).await;
                Err(refused(op, subject, reply))
            }
            Err(e) => {
                if client::is_gone(&e) {
                    self.bury(sandbox).await;
                }
                Err(unanswered(op, subject, e))
            }
        }
    }

    pub(super) fn take_in(&self, id: &SandboxId, statuses: Statuses) {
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
        let answer = self.blocking(move || client::call(&dir, &Request::Watch));
        if let Ok((Reply::Done(statuses), ..)) = answer.await {
            self.take_in(id, statuses);
        }
    }

    /// Takes in what a shim tells for as long as it lives, then sees to what it left.
    pub(super) fn watch(&self, id: SandboxId, dir: &Path) {
        let (weak, socket) = (Arc::downgrade(&self.inner), client::socket(dir));
        let task = async move {
            let this = || weak.upgrade().map(|inner| Self { inner });
            let listen = async {
                let mut stream = tokio::net::UnixStream::connect(socket).await?;
                let mut bytes = Vec::new();
                encode_message(&Request::Watch, &mut bytes);
                stream.write_all(&bytes).await?;
                let (mut inbox, mut buffer) = (Vec::new(), vec![0; 16 << 10]);
                loop {
                    while let Some((_, payload)) = decode(&mut inbox)? {
                        if let (Some(this), Ok(Reply::Done(statuses))) =
                            (this(), serde_json::from_slice(&payload))
                        {
                            this.take_in(&id, statuses);
                        }
                    }
                    match stream.read(&mut buffer).await? {
                        0 => return io::Result::Ok(()),
                        n => inbox.extend_from_slice(&buffer[..n]),
                    }
                }
            };
            if let Err(e) = listen.await {
                tracing::debug!(sandbox = %id, error = %e, "the shim's connection broke");
            }
            if let Some(this) = this() {
                this.bury(&id).await;
            }
        };
        self.inner
            .env
            .spawn(format!("watch {}", dir.display()), task)
            .detach();
    }

    /// The shim has ended: ends what it left, and says how its containers ended.
    pub(super) async fn bury(&self, id: &SandboxId) {
        let known = |e: &Entry| (e.burial.clone(), e.dir.clone(), e.record.group.clone());
        let Some((burial, dir, group)) = self.table().get(id).map(known) else {
            return;
        };
        let _burial = burial.lock().await;
        if self.table().get(id).is_none_or(|e| !e.ready) {
            return;
        }
        let statuses = leftovers::settle(&self.inner.env, &dir, &group).await;
        self.change(id, |entry| {
            entry.ready = false;
            entry.statuses = statuses;
            true
        });
    }

    pub(super) async fn adopt(&self) {
        for (name, dir) in record::folders(&self.inner.options.run_dir) {
            let id = SandboxId(name);
            let Ok(Some(record)) = record::load::<SandboxRecord>(&dir.join("sandbox.json")) else {
                // Its making was cut short
                leftovers::settle(&self.inner.env, &dir, Path::new("")).await;
                let _ = record::remove_pod(&dir);
                continue;
            };
            let mut entry = Entry::new(record, dir.clone());
            for (name, dir) in record::folders(&dir.join("containers")) {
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
            let answer = self.blocking(move || client::call(&shim, &Request::Watch));
            match answer.await {
                Ok((Reply::Done(statuses), ..)) => {
                    self.take_in(&id, statuses);
                    let at = dir.clone();
                    if own_network && let Err(e) = self.blocking(move || netns::pin(&at)).await {
                        tracing::warn!(sandbox = %id, error = %e, "cannot mount the network namespace");
                    }
                    self.watch(id, &dir);
                }
                _ => self.bury(&id).await,
            }
        }
    }
}
