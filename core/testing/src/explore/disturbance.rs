//! The kinds of disturbance, and their names.

use crate::{Error, report::failure};
use std::{fmt, str::FromStr};

/// A way in which an [`Explorer`](super::Explorer) disturbs a run.
///
/// An *owner* is an object that the scenario creates and a process reconciles. A *child* is one
/// that a process creates with an owner reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Disturbance {
    /// A process is killed just before or just after a write, and restarts.
    Crash,
    /// A request gets the status 500, once or three times in a row.
    FailedRequest,
    /// A write takes effect, and its response is lost.
    LostResponse,
    /// One watch event arrives 10 s late, or every event of one resource 3 s late.
    StaleCache,
    /// A watch delivers nothing for 20 s, and then expires.
    MissedEvent,
    /// A custom object starts with another spec, and is then changed to that of the scenario. In
    /// [`DisturbanceSet::V2`], so does any object that a process reads, with or without a `spec`.
    SpecChange,
    /// An object gets a new version just before a write that names the old one.
    Conflict,
    /// Another actor deletes a child.
    DeletedChild,
    /// Another actor changes a field of a child.
    EditedChild,
    /// Another controller adds its finalizer, and removes it 10 s after a deletion has begun.
    ForeignFinalizer,
    /// Another actor adds a label and an annotation to an owner or a child.
    ForeignFields,
    /// An owner is deleted in the middle of a reconcile.
    DeletedOwner,
    /// An owner is deleted, and created again under its name.
    RecreatedOwner,
    /// A process restarts, and its list with `resourceVersion=0` shows an earlier state.
    StaleRestart,
    /// An owner is deleted and its children are orphaned, just before a write to one of them. It
    /// needs a garbage collector, and belongs to [`DisturbanceSet::V2`].
    OrphanedChildren,
    /// Another controller adds a condition, just before a write of that status. It belongs to
    /// [`DisturbanceSet::V2`].
    ForeignCondition,
}

/// A named set of disturbances, for [`with_disturbance_set`](super::Explorer::with_disturbance_set).
///
/// A released set never grows, so an upgrade adds no disturbance to a test. Each set includes the
/// earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DisturbanceSet {
    /// The kinds in [`Disturbance::ALL`]. Only the `spec` of custom objects is varied.
    V1,
    /// Adds [`Disturbance::OrphanedChildren`] and [`Disturbance::ForeignCondition`]. It also varies
    /// the fields outside `spec`, and objects of built-in kinds, such as ConfigMaps and Secrets.
    V2,
}

impl DisturbanceSet {
    pub(super) fn contains(self, kind: Disturbance) -> bool {
        match kind {
            Disturbance::OrphanedChildren | Disturbance::ForeignCondition => self >= Self::V2,
            _ => Disturbance::ALL.contains(&kind),
        }
    }
}

impl FromStr for DisturbanceSet {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "v1" => Ok(Self::V1),
            "v2" => Ok(Self::V2),
            _ => Err(failure(format!(
                "unknown set of disturbances {name:?}: expected v1 or v2"
            ))),
        }
    }
}

impl Disturbance {
    /// Every kind that a search uses by default, which are those of [`DisturbanceSet::V1`].
    pub const ALL: &[Self] = &[
        Self::Crash,
        Self::FailedRequest,
        Self::LostResponse,
        Self::StaleCache,
        Self::MissedEvent,
        Self::SpecChange,
        Self::Conflict,
        Self::DeletedChild,
        Self::EditedChild,
        Self::ForeignFinalizer,
        Self::ForeignFields,
        Self::DeletedOwner,
        Self::RecreatedOwner,
        Self::StaleRestart,
    ];

    /// Returns every kind, with those of the later sets.
    pub(super) fn known() -> impl Iterator<Item = Self> {
        let optional = [Self::OrphanedChildren, Self::ForeignCondition];
        Self::ALL.iter().copied().chain(optional)
    }

    /// Returns the name that reports use and `FromStr` reads, such as `failed-request`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::FailedRequest => "failed-request",
            Self::LostResponse => "lost-response",
            Self::StaleCache => "stale-cache",
            Self::MissedEvent => "missed-event",
            Self::SpecChange => "spec-change",
            Self::Conflict => "conflict",
            Self::DeletedChild => "deleted-child",
            Self::EditedChild => "edited-child",
            Self::ForeignFinalizer => "foreign-finalizer",
            Self::ForeignFields => "foreign-fields",
            Self::DeletedOwner => "deleted-owner",
            Self::RecreatedOwner => "recreated-owner",
            Self::StaleRestart => "stale-restart",
            Self::OrphanedChildren => "orphaned-children",
            Self::ForeignCondition => "foreign-condition",
        }
    }

    /// Returns the first word of a finding's name. The kinds that share it expose the same bugs.
    pub(super) const fn family(self) -> &'static str {
        match self {
            Self::Crash | Self::FailedRequest | Self::LostResponse | Self::Conflict => "retry",
            Self::StaleCache | Self::MissedEvent | Self::StaleRestart => "stale",
            Self::SpecChange => "spec",
            Self::DeletedChild | Self::EditedChild => "drift",
            Self::ForeignFinalizer | Self::ForeignFields | Self::ForeignCondition => "foreign",
            Self::DeletedOwner | Self::OrphanedChildren => "deletion",
            Self::RecreatedOwner => "recreation",
        }
    }

    pub(super) fn is_other_actor(self) -> bool {
        self >= Self::Conflict
    }

    /// Returns whether it only delays the operator, and leaves the content of all objects alone.
    /// Such kinds can be combined.
    pub(super) fn is_fault(self) -> bool {
        use Disturbance::{Conflict, Crash, FailedRequest, LostResponse, MissedEvent, StaleCache};
        matches!(
            self,
            Crash | FailedRequest | LostResponse | StaleCache | MissedEvent | Conflict
        )
    }
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Disturbance {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        Self::known()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| {
                let names = Vec::from_iter(Self::known().map(Self::name)).join(", ");
                failure(format!(
                    "unknown disturbance {name:?}: expected one of {names}"
                ))
            })
    }
}
