//! The operations on whole documents.

use crate::{
    Error,
    json::Json,
    merger::{KnownFields, merge},
    origin::Origin,
    probe::{Probe, Reencode},
};
use std::{collections::BTreeSet, fmt};

/// A typed edit of stored JSON.
pub struct Edit<'a> {
    stored: Json,
    before: Json,
    after: Json,
    probe: Probe<'a>,
}

/// The result of [`Edit::update`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Updated {
    /// The JSON to store.
    pub json: String,
    /// The addresses of up to 100 unknown fields that it has, such as `$.members[*].admin`.
    pub kept: BTreeSet<String>,
}

impl<'a> Edit<'a> {
    /// Describes an edit by three texts. `before` is the type's encoding of what it has read from
    /// `stored`, and `after` is the encoding of the edited value.
    pub fn new(stored: &str, before: &str, after: &str, reencode: Reencode<'a>) -> Self {
        Self {
            probe: Probe::new(Some(reencode)),
            ..Self::of_lossy_copy(stored, before, after)
        }
    }

    /// Describes an edit of `before`, a copy of `stored` that keeps the order of lists, but may
    /// lack fields. All of those count as unknown.
    pub fn of_lossy_copy(stored: &str, before: &str, after: &str) -> Self {
        Self {
            stored: Json::parse(stored),
            before: Json::parse(before),
            after: Json::parse(after),
            probe: Probe::new(None),
        }
    }

    /// Returns the edited value with the unknown fields. A field that the type reads and does not
    /// write is dropped, and its defaults are written.
    ///
    /// # Errors
    /// Fails where [the rule](crate#the-rule) refuses the edit.
    pub fn update(self) -> Result<Updated, Error> {
        let (merged, kept) = self.updated(&self.origin())?;
        let json = merged.to_string();
        Ok(Updated { json, kept })
    }

    /// Returns the stored value with only the changes from `before` to `after`. A field that
    /// becomes null is removed.
    ///
    /// # Errors
    /// Fails where [the rule](crate#the-rule) refuses the edit.
    pub fn patch(self) -> Result<String, Error> {
        let origin = self.origin();
        // The patched value lacks defaults, so only the updated one can be compared with `after`.
        if origin.unknown.is_some()
            && let Err(error @ Error::Incompatible { .. }) = self.updated(&origin)
        {
            return Err(error);
        }
        let merged = self.merge(&origin, KnownFields::AsStored);
        self.check_bound()?;
        Ok(merged?.0.to_string())
    }

    fn origin(&self) -> Origin<'_> {
        Origin::find(&self.stored, Some(&self.before), || self.probe.root())
    }

    fn updated<'b>(&'b self, origin: &Origin<'b>) -> Result<(Json, BTreeSet<String>), Error> {
        let merged = self.merge(origin, KnownFields::AsWritten);
        let is_altered = merged.as_ref().is_ok_and(|(merged, _)| {
            let root = self.probe.root();
            *merged != self.after && root.differs(&self.after.to_string(), &merged.to_string())
        });
        self.check_bound()?;

        match origin.unknown {
            _ if !is_altered => merged,
            Some(field) => Err(Error::Incompatible {
                field: field.to_owned(),
            }),
            None => Ok((self.after.clone(), BTreeSet::new())),
        }
    }

    fn merge<'b>(
        &'b self,
        origin: &Origin<'b>,
        known_fields: KnownFields,
    ) -> Result<(Json, BTreeSet<String>), Error> {
        self.check_bound()?;
        merge(origin, &self.before, &self.after, known_fields, &self.probe)
    }

    fn check_bound(&self) -> Result<(), Error> {
        if self.probe.is_exhausted() {
            return Err(Error::TooLarge);
        }
        Ok(())
    }
}

impl fmt::Debug for Edit<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Edit").finish_non_exhaustive()
    }
}

/// Returns whether two texts decode, and differ at most in omitted defaults and in the order of
/// sets. Unknown fields count.
pub fn is_same(a: &str, b: &str, reencode: Reencode) -> bool {
    let probe = Probe::new(Some(reencode));
    let with_defaults = |text: &str| {
        let stored = Json::parse(text);
        let written = probe.root().encode(text)?;
        Some(Origin::find(&stored, Some(&written), || probe.root()).with_defaults(&written))
    };
    let both = with_defaults(a).zip(with_defaults(b));
    both.is_some_and(|(a, b)| probe.root().is_same(&a, &b))
}
