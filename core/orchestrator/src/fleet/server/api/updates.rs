//! The requests that change a work only if it is as its client has seen it.

use super::{Api, creation::check_requests};
use crate::{
    Workload,
    fleet::{
        error::{Error, ErrorKind, Result},
        protocol::Update,
        server::records::decode,
        spec::Json,
        status::{Entry, Event},
        work::{Spec, Work},
    },
};
use luthier_store::Txn;

impl<W: Spec> Api<W> {
    pub(super) async fn update(&self, name: &str, update: &Update) -> Result<Work<Json>> {
        let refusal = |kind, why: &str| Error::new(kind, "update", name, why);
        // The read after a write finds its receipt, even if an earlier attempt has stored that.
        loop {
            let missing = || refusal(ErrorKind::NotFound, "no such work");
            let kv = self.read(name).await?.ok_or_else(missing)?;
            let mut entry: Entry<W> = decode(&kv)?;
            if entry.uid(kv.created) != update.uid {
                return Err(missing());
            }
            if kv.modified.0 != update.revision {
                return match entry.status.has_applied(update) {
                    Some(true) => Ok(entry.into_work(name.to_owned(), update.uid, kv.modified.0)),
                    Some(false) => Err(Error::conflict("update", name)),
                    None => Err(refusal(
                        ErrorKind::Failed,
                        "too many updates have followed to tell whether this one was applied",
                    )),
                };
            }

            self.check_releases("update", name).await?;
            entry.guard();
            let time = self.monitor.time().map_err(Error::membership)?;
            if entry.status.is_deleting() {
                return Err(refusal(ErrorKind::Invalid, "it is being deleted"));
            }
            if entry.is_finished() || entry.status.is_overdue(time.passed) {
                let why = "it has exited, or is past its deadline";
                return Err(refusal(ErrorKind::Invalid, why));
            }
            if let Some(cause) = entry.apply(Event::Updated(name, update, time)).refusal {
                return Err(Error::new(ErrorKind::Invalid, "update", name, cause));
            }
            check_requests("update", name, &entry)?;
            let txn = self.hold_after_restore(&mut entry).await?;
            if self.write(txn, name, kv.modified, &entry).await? {
                tracing::info!(work = name, agent = entry.host(), "the spec is updated");
            }
        }
    }

    /// Ends the work's kept place if that still has the number `place`.
    pub(super) async fn relocate(&self, name: &str, uid: u64, place: u64) -> Result<()> {
        let refusal = |kind, why: &str| Error::new(kind, "relocate", name, why);
        loop {
            let missing = || refusal(ErrorKind::NotFound, "no such work");
            let kv = self.read(name).await?.ok_or_else(missing)?;
            let mut entry: Entry<W> = decode(&kv)?;
            if entry.uid(kv.created) != uid {
                return Err(missing());
            }
            if entry
                .status
                .kept_place()
                .is_none_or(|(_, own)| own != place)
            {
                return Ok(());
            }
            if entry.is_finished() {
                let why = "it has exited; delete it to release its place";
                return Err(refusal(ErrorKind::Invalid, why));
            }

            entry.apply(Event::Relocated(place));
            if self.write(Txn::new(), name, kv.modified, &entry).await? {
                tracing::info!(work = name, "the work gives up its kept place");
            }
        }
    }
}
