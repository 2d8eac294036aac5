//! The deletion of work, also from a store that is full.
//!
//! A deletion is first recorded, so that the work keeps its name and its room until its runs have
//! stopped. A full store takes no such record. The work is then removed at once, as by a deletion
//! with `--force` in Kubernetes: its agents stop the runs that no server knows, and begin no others
//! until then. That cannot keep a successor on another agent waiting, so exclusive work stays. Nor
//! can it release a disk, or stop the rest of a gang, so such work stays too.

use super::{Api, watch};
use crate::Workload;
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    grant::Scope,
    protocol::Sighting,
    server::records::{AGENTS, decode, write_entry},
    status::{Entry, Event},
    work::Spec,
};
use luthier_store::{
    Compare, Delete,
    ErrorKind::{Compacted, Future, NoSpace},
    KeyRange, KeyValue, Op, RangeRequest, Revision, StoreExt, Txn,
};
use std::time::Duration;

/// The longest time for which the deletion of exited work waits for the stop of its run. A caller
/// waits 5 s for a response.
const CLEAN_UP_WAIT: Duration = Duration::from_secs(3);

impl<W: Spec> Api<W> {
    /// Deletes the work with this UID, unless it has changed since `revision`.
    pub(super) async fn delete(&self, name: &str, uid: u64, revision: Option<u64>) -> Result<()> {
        let mut has_reclaimed = false;
        while let Some(kv) = self.read(name).await? {
            let mut entry: Entry<W> = decode(&kv)?;
            if entry.uid(kv.created) != uid || (revision.is_some() && entry.status.is_deleting()) {
                break;
            }
            if let Some(seen) = revision.filter(|seen| *seen != kv.modified.0)
                && !(entry.is_finished() && self.had_ended(&kv, Revision(seen)).await?)
            {
                return Err(Error::conflict("delete", name));
            }

            let is_cleaning_up = entry.status.is_cleaning_up() && !entry.status.is_deleting();
            entry.apply(Event::Deleted);
            let record = write_entry(name, &entry).map_err(Error::store)?;
            let is_done = match self.replace(&kv, record).await {
                Err(error) if *error.kind() == NoSpace && !has_reclaimed => {
                    self.space.has_made_room().await;
                    has_reclaimed = true;
                    false
                }
                Err(error) if *error.kind() == NoSpace => self.remove(name, &kv, &entry).await?,
                written => written.map_err(Error::store)?,
            };
            if is_done {
                if is_cleaning_up {
                    let gone = Box::pin(self.until_gone(name, uid));
                    // The deletion is recorded, whatever the result.
                    let _ = self.env.timeout(CLEAN_UP_WAIT, gone).await;
                }
                break;
            }
        }
        Ok(())
    }

    /// Waits for deleted work to disappear, so that a client of any release can use its name again.
    async fn until_gone(&self, name: &str, uid: u64) -> Result<()> {
        let mut seen = None;
        loop {
            match watch::wait::<W>(&self.env, &*self.store, &Scope::default(), name, seen).await? {
                Sighting::Changed(revision, work) if work.uid == uid => seen = Some(revision),
                Sighting::Unchanged => {}
                Sighting::Changed(..) | Sighting::Missing => return Ok(()),
            }
        }
    }

    /// Returns whether the work of `kv` is known to have ended by its revision `seen`. The stop of its
    /// run changes it once more, which is no conflict.
    async fn had_ended(&self, kv: &KeyValue, seen: Revision) -> Result<bool> {
        let request = RangeRequest::new(KeyRange::one(kv.key.clone())).with_revision(seen);
        let former = match self.store.range(request).await {
            Err(error) if matches!(error.kind(), Compacted { .. } | Future { .. }) => None,
            found => found.map_err(Error::store)?.kvs.pop(),
        };
        match former.filter(|it| (it.created, it.modified) == (kv.created, seen)) {
            Some(former) => Ok(decode::<Entry<W>>(&former)?.is_finished()),
            None => Ok(false),
        }
    }

    /// Removes a work whose runs may be alive. Returns `false` after a conflict.
    async fn remove(&self, name: &str, seen: &KeyValue, entry: &Entry<W>) -> Result<bool> {
        let places = entry.status.left_places().map(|(agent, _)| agent);
        let mut agents = Vec::from_iter(entry.agents_of_exclusive_strays().chain(places));
        agents.extend(entry.status.seated_agent(name));
        for agent in agents {
            let registration = self.store.get(format!("{AGENTS}{agent}")).await;
            if registration.map_err(Error::store)?.is_some() {
                let why = format!(
                    "the store is too full to record that this work must stop on {agent}; \
                     first delete other work or keys, raise the quota, or remove that agent"
                );
                return Err(Error::new(ErrorKind::Failed, "delete", name, why));
            }
        }

        let removal = Delete::new(KeyRange::one(seen.key.clone()));
        let is_removed = self.replace(seen, removal.into()).await;
        let is_removed = is_removed.map_err(Error::store)?;
        if is_removed {
            tracing::warn!(
                work = name,
                "the store is full, so the work is removed before its runs have stopped"
            );
        }
        Ok(is_removed)
    }

    async fn replace(&self, seen: &KeyValue, op: Op) -> luthier_store::Result<bool> {
        let unchanged = Compare::modified(seen.key.clone(), seen.modified);
        let response = self.store.txn(Txn::new().when(unchanged).then(op)).await?;
        Ok(response.succeeded)
    }
}
