//! The request that creates a work.

use super::Api;
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    grant::scope_of,
    policy::Policy,
    server::{
        backend::Servers,
        records::{BACKLOG, decode},
    },
    spec::{self, Json},
    status::Entry,
    work::Spec,
};
use luthier_core::Cache;
use luthier_store::Revision;

impl<W: Spec> Api<W> {
    pub(super) async fn create(
        &self,
        name: &str,
        spec: &Json,
        policy: Option<&Policy>,
    ) -> Result<()> {
        let mut entry = Entry::new(name, spec.clone());
        entry.uid_offset = self.uid_offset();
        if let Some(policy) = policy {
            entry = entry.with_settings(policy.clone());
        }
        check_requests("create", name, &entry)?;
        let has_fixed_settings = self.check_settings(name, &entry)?;

        // The write checks that the name is free, but a full backlog must not refuse a repetition.
        let mut must_read = self.backlog_limit.is_some() || self.work.get(name).is_some();
        let existing: Entry<W> = loop {
            if must_read && let Some(kv) = self.read(name).await? {
                break decode(&kv)?;
            }
            if entry.status.needs_current_servers() {
                self.check_releases("create", name).await?;
                entry.guard();
            }
            if has_fixed_settings {
                self.check_fixed_settings(name).await?;
                entry.guard_fixed_settings();
            }
            if let Some(limit) = self.backlog_limit
                && self.work.count(BACKLOG, "") >= limit
            {
                let why =
                    format!("the backlog is at its limit of {limit} works that wait for an agent");
                return Err(Error::new(ErrorKind::Unavailable, "create", name, why));
            }
            let txn = self.hold_after_restore(&mut entry).await?;
            if self.write(txn, name, Revision(0), &entry).await? {
                return Ok(());
            }
            must_read = true;
        };
        let why = if existing.status.is_deleting() {
            "work of this name is being deleted"
        } else if !spec::is_same::<W>(&existing.spec, spec) {
            "work of this name exists with another spec"
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Exists, "create", name, why))
    }

    /// Rejects a policy that is out of bounds. Returns whether the work has a kept place, a lease or
    /// a gang, or is in a declared queue.
    fn check_settings(&self, name: &str, entry: &Entry<W>) -> Result<bool> {
        let default = Policy::new();
        let policy = entry.status.policy().unwrap_or(&default);
        let checked = policy.check(entry.spec.get().len());
        checked.map_err(|cause| Error::new(ErrorKind::Invalid, "create", name, cause))?;

        let queue = self
            .queues
            .name_for(policy.queue.as_deref(), scope_of(name));
        let queue = queue.map_err(|cause| Error::new(ErrorKind::Invalid, "create", name, cause))?;
        Ok(policy.has_fixed_settings() || self.queues.0.contains_key(queue))
    }

    /// Returns the number that a new work's UID adds to its revision.
    ///
    /// Raft skips the revisions that a restore has lost. The user's store may repeat them, unnoticed if
    /// no server remembers it. No store takes a write each microsecond, so time outruns that loss.
    fn uid_offset(&self) -> u64 {
        match self.servers {
            Servers::Raft(_) => 0,
            // Agents tell new work by a UID above the last restore.
            Servers::Plugged(_) => (self.env.wall().0 / 1000).max(self.restored),
        }
    }
}

/// Rejects a negative request, which would add room to its agent and to its queue.
pub(super) fn check_requests<W: Spec>(
    op: &'static str,
    name: &str,
    entry: &Entry<W>,
) -> Result<()> {
    let requests = entry.requests().unwrap_or_default();
    let basic = [
        ("cpu", requests.cpu),
        ("memory", requests.memory),
        ("storage", requests.ephemeral_storage),
    ];
    let others = requests
        .others
        .iter()
        .map(|(name, amount)| (&**name, *amount));
    let Some((resource, amount)) = basic.into_iter().chain(others).find(|(_, it)| *it < 0) else {
        return Ok(());
    };
    let why = format!("it requests {amount} of {resource}, and a request cannot be negative");
    Err(Error::new(ErrorKind::Invalid, op, name, why))
}
