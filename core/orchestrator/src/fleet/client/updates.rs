//! The calls that change a work by compare-and-swap.

use super::{Client, checked, decode};
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    protocol::{Effect, Request, Update, check_spec},
    spec,
    work::{Spec, Work},
};
use luthier_env::lock;
use luthier_merge::{Edit, reencode};
use serde_json::value::RawValue;
use std::{collections::VecDeque, sync::Mutex};

const MAX_UNANSWERED: usize = 256;

/// The updates that ended without a known outcome, oldest first.
pub(super) type Unanswered = Mutex<VecDeque<Attempt>>;

pub(super) struct Attempt {
    name: String,
    revision: u64,
    spec: spec::Json,
    unknown_fields: UnknownFields,
    nonce: u64,
}

/// The treatment of the stored fields that the spec's type does not read.
#[derive(Clone, Copy, PartialEq)]
enum UnknownFields {
    Keep,
    Drop,
}

/// A guard that leaves its attempt for a repeated call, unless it is taken out.
struct InFlight<'a> {
    attempt: Option<Attempt>,
    unanswered: &'a Unanswered,
}

impl<W: Spec> Client<W> {
    /// Changes the spec of a work that is still at the [revision](Work::revision) of `seen`.
    /// Returns the work as it is afterwards.
    ///
    /// # Expected flow
    /// The call does not wait for the run, which is [outdated](Work::is_outdated) until it has
    /// applied the spec or is replaced.
    ///
    /// | Case | Effect on the run |
    /// |---|---|
    /// | The spec is the same | None |
    /// | Its [description](Spec::describe) changes in more than labels, annotations, priority and preferences | It stops, and the work is scheduled anew, unless it has a [kept place](crate::fleet::Policy::with_kept_place) |
    /// | The length of its lease changes | It stops, and a new one starts |
    /// | The work ceases to be exclusive, or becomes so while a run is unconfirmed | The same |
    /// | The run is starting, or its agent's release has no updates | It stops, and a new one starts on that agent |
    /// | Any other | [`Driver::update`](crate::fleet::Driver::update) decides |
    ///
    /// # Guarantees
    /// - Of all calls with the same `seen`, at most one succeeds, even if their specs are equal.
    /// - A lost response does not turn a success into a conflict. After
    ///   [`Unavailable`](ErrorKind::Unavailable) or a dropped call, repeat it with the same
    ///   arguments on this client or a clone to learn the outcome.
    /// - A [restore](crate::fleet::Server::restore) undoes the updates since its backup, and replaces
    ///   each run whose driver has had one. Until then the run is outdated, and gets no other update.
    /// - Stored fields that `W` does not read are kept, as by [`Mirror::update`](crate::Mirror::update).
    ///
    /// # Caveats
    /// - The returned revision is stale once the run has followed. Read the work before the next
    ///   update, and compare its [`uid`](Work::uid) if names are used again.
    ///
    /// # Errors
    /// - [`Conflict`](ErrorKind::Conflict) if the spec or the status has changed. Read it again.
    /// - [`NotFound`](ErrorKind::NotFound) if the work is gone, even if another has its name.
    /// - [`Invalid`](ErrorKind::Invalid) if it has exited, is past its deadline or is being deleted,
    ///   if unknown fields cannot be kept, if the server cannot decode either spec, if it changes a
    ///   [fixed setting](crate::fleet::Policy),
    ///   and while a server of a release without updates is a member of the fleet.
    /// - [`Failed`](ErrorKind::Failed) if 16 further updates came before the outcome was known.
    pub async fn update(&self, seen: &Work<W>, spec: &W) -> Result<Work<W>> {
        self.write_spec(seen, spec, UnknownFields::Keep).await
    }

    /// Like [`update`](Self::update), but stores exactly `spec`, and so drops all stored fields
    /// that `W` does not write.
    pub async fn replace(&self, seen: &Work<W>, spec: &W) -> Result<Work<W>> {
        self.write_spec(seen, spec, UnknownFields::Drop).await
    }

    async fn write_spec(
        &self,
        seen: &Work<W>,
        spec: &W,
        unknown_fields: UnknownFields,
    ) -> Result<Work<W>> {
        spec.service().map_or(Ok(()), |service| service.check())?;
        let name = seen.name.as_str();
        let invalid = |cause| Error::new(ErrorKind::Invalid, "update", name, cause);
        let encoded = serde_json::value::to_raw_value(spec).map_err(invalid)?;

        let stored = self.get_json(name).await?.filter(|it| it.uid == seen.uid);
        let stored = stored
            .ok_or_else(|| Error::new(ErrorKind::NotFound, "update", name, "no such work"))?;
        if stored.revision == 0 {
            let why = "the server's release has no updates; upgrade all servers";
            return Err(Error::new(ErrorKind::Invalid, "update", name, why));
        }
        let is_current = stored.revision == seen.revision;
        // The caller may have edited the spec in `seen`. A stale request only asks for its outcome.
        let (before, merged) = if is_current {
            let before: W = serde_json::from_str(stored.spec.get()).map_err(invalid)?;
            let merged = match unknown_fields {
                UnknownFields::Keep => self.merge(name, &stored.spec, &before, &encoded)?,
                UnknownFields::Drop => encoded.clone(),
            };
            (before, merged)
        } else {
            (spec.clone(), encoded.clone())
        };
        check_spec("update", name, &merged)?;
        let effect = Effect::of(name, &before, spec);
        let effect = effect.map_err(|e| Error::new(ErrorKind::Invalid, "update", name, e))?;

        let attempt = match self.take_unanswered(seen, &encoded, unknown_fields) {
            Some(attempt) => attempt,
            None if is_current => Attempt {
                name: name.to_owned(),
                revision: seen.revision,
                spec: encoded,
                unknown_fields,
                nonce: self.env().fresh_rng("fleet update").next_u64(),
            },
            None => return Err(Error::conflict("update", name)),
        };
        let update = Box::new(Update {
            uid: seen.uid,
            revision: seen.revision,
            nonce: attempt.nonce,
            spec: merged,
            effect,
        });

        let mut in_flight = InFlight {
            attempt: Some(attempt),
            unanswered: &self.unanswered,
        };
        let name = name.to_owned();
        let result = self.call(Request::Update { name, update }).await;
        if matches!(
            result.as_ref().map_err(Error::kind),
            Ok(_) | Err(ErrorKind::Conflict)
        ) {
            in_flight.attempt = None;
        }
        decode(result?)
    }

    /// [Deletes](Self::delete) a work that is still at the [revision](Work::revision) of `seen`. It
    /// also succeeds if that work is gone or is being deleted, or had already exited in `seen`.
    ///
    /// # Errors
    /// [`Conflict`](ErrorKind::Conflict) if the spec or the status has changed, and
    /// [`Invalid`](ErrorKind::Invalid) from a server of a release without this call.
    pub async fn delete_unchanged(&self, seen: &Work<W>) -> Result<()> {
        let request = Request::DeleteUnchanged {
            name: checked(&seen.name)?,
            uid: seen.uid,
            revision: seen.revision,
        };
        self.call(request).await
    }

    /// Ends the [kept place](crate::fleet::Policy::with_kept_place) that `seen` has, and so gives up
    /// its disk. It also succeeds if that place has already ended, so it can be repeated.
    ///
    /// The run stops, the driver [releases](crate::fleet::Driver::release) the place, and the work is
    /// scheduled anew. It returns to the same agent only if no other has room. Exclusive work first
    /// waits for the end of its run, as always.
    ///
    /// # Errors
    /// - [`Invalid`](ErrorKind::Invalid) if `seen` has no kept place, or the work has exited.
    /// - [`NotFound`](ErrorKind::NotFound) if the work is gone, even if another has its name.
    pub async fn relocate(&self, seen: &Work<W>) -> Result<()> {
        let Some(place) = seen.place else {
            let why =
                "it has no kept place; work that is created with one has it from its first run";
            return Err(Error::new(ErrorKind::Invalid, "relocate", &seen.name, why));
        };
        let request = Request::Relocate {
            name: checked(&seen.name)?,
            uid: seen.uid,
            place,
        };
        self.call(request).await
    }

    /// Returns `after` with the fields of `stored` that `W` does not read.
    fn merge(
        &self,
        name: &str,
        stored: &RawValue,
        before: &W,
        after: &RawValue,
    ) -> Result<spec::Json> {
        let invalid = |cause| Error::new(ErrorKind::Invalid, "update", name, cause);
        let before = serde_json::to_string(before).map_err(invalid)?;
        let edit = Edit::new(stored.get(), &before, after.get(), &reencode::<W>);

        let merged = self.updater.update(name, edit);
        let merged = merged.map_err(|why| Error::new(ErrorKind::Invalid, "update", name, why))?;
        RawValue::from_string(merged).map_err(invalid)
    }

    fn take_unanswered(
        &self,
        seen: &Work<W>,
        spec: &spec::Json,
        unknown_fields: UnknownFields,
    ) -> Option<Attempt> {
        let mut unanswered = lock(&self.unanswered);
        let at = unanswered.iter().position(|it| {
            it.name == seen.name
                && it.revision == seen.revision
                && it.unknown_fields == unknown_fields
                && spec::is_same::<W>(&it.spec, spec)
        })?;
        unanswered.remove(at)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut unanswered = lock(self.unanswered);
        unanswered.extend(self.attempt.take());
        if unanswered.len() > MAX_UNANSWERED {
            unanswered.pop_front();
        }
    }
}
