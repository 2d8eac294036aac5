//! The error of an apply that would change the fields of other managers.
//!
//! Source: `k8s.io/apimachinery/pkg/util/managedfields/internal/conflict.go`.

use std::collections::{BTreeMap, BTreeSet};

use super::{compare::Changes, entries::Entry};
use crate::limits::MAX_CAUSES;
use crate::status::{Cause, Status};

/// The disputed paths by manager, both as messages print them.
#[derive(Default)]
pub(super) struct Conflicts(BTreeMap<String, Vec<String>>);

impl Conflicts {
    /// Records the written paths that an entry owns.
    pub(super) fn add(&mut self, entry: &mut Entry<'_>, changes: &Changes<'_>) {
        let owned = entry
            .set_near(&changes.written)
            .map(|set| set.intersection(&changes.written));
        if let Some(owned) = owned.filter(|owned| !owned.is_empty()) {
            self.0.insert(entry.shown(), owned.paths());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn allow(&mut self, allowed: &BTreeSet<String>) {
        self.0.retain(|_, paths| {
            paths.retain(|path| !allowed.contains(path));
            !paths.is_empty()
        });
    }

    pub(super) fn into_status(self) -> Status {
        let count: usize = self.0.values().map(Vec::len).sum();
        let lines = self.0.iter().map(|(manager, paths)| match count {
            1 => format!("conflict with {manager}: {}", paths[0]),
            _ => format!("conflicts with {manager}:\n- {}", paths.join("\n- ")),
        });
        let (lines, plural) = (
            Vec::from_iter(lines).join("\n"),
            if count == 1 { "" } else { "s" },
        );
        let message = format!("Apply failed with {count} conflict{plural}: {lines}");
        let mut status = Status::new(409, "Conflict", message);
        for (manager, paths) in &self.0 {
            for path in paths.iter().take(MAX_CAUSES) {
                let message = format!("conflict with {manager}");
                status = status.with_cause(Cause::new("FieldManagerConflict", message, path));
            }
        }
        status
    }
}
