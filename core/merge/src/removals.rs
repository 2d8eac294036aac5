//! Decides whether an edit has really removed the holders of unknown fields that it lacks.

use crate::{Error, index::Index, items, json::Json, probe::Probe};
use std::mem::discriminant;

/// The values that have left an address, and those that have come to one.
#[derive(Default)]
pub(crate) struct Ledger<'a> {
    removals: Vec<Removal<'a>>,
    arrivals: Vec<Arrival<'a>>,
}

/// A holder of unknown fields that is no longer at its address.
pub(crate) struct Removal<'a> {
    pub(crate) path: String,
    pub(crate) unknown: &'a str,
    pub(crate) doubt: Doubt<'a>,
}

/// The way in which a removed holder may live on. The value is the one that the type has read.
#[derive(Clone, Copy)]
pub(crate) enum Doubt<'a> {
    /// Its address is a field's name, which no edit of its value changes. It may have moved.
    Moved(&'a Json),
    /// Its address depends on its value, so any new value may be an edit of it.
    EditedOrMoved(&'a Json),
    /// The type omits it, but may still have it.
    Omitted,
}

/// A value that is added or changed.
struct Arrival<'a> {
    before: Option<&'a Json>,
    after: &'a Json,
}

impl<'a> Ledger<'a> {
    pub(crate) fn remove(&mut self, removal: Removal<'a>) {
        self.removals.push(removal);
    }

    pub(crate) fn change(&mut self, before: Option<&'a Json>, after: &'a Json) {
        self.arrivals.push(Arrival { before, after });
    }

    /// Records a new value with all of its parts, except those that are null or empty lists.
    pub(crate) fn add(&mut self, value: &'a Json) {
        match value {
            Json::Object(fields) => fields.values().for_each(|field| self.add(field)),
            Json::Array(items) if !items.is_empty() => items.iter().for_each(|item| self.add(item)),
            Json::Scalar(_) if !value.is_null() => {}
            _ => return,
        }
        self.change(None, value);
    }

    /// Fails if a removed holder may be one of the added or changed values.
    pub(crate) fn check(&self, probe: &Probe) -> Result<(), Error> {
        if self.removals.is_empty() {
            return Ok(());
        }
        let index = Index::new(self.arrivals.iter().map(|it| it.after).enumerate());
        let is_moved = |known: &Json| {
            let name = items::key_of(known).unwrap_or_else(|| known.clone());
            index.candidates(&name).iter().any(|at| {
                let Arrival { before, after } = self.arrivals[*at];
                probe.may_compare()
                    && after.extends(&name)
                    && !before.is_some_and(|before| before.extends(&name))
            })
        };

        let mut added_forms = vec![];
        for arrival in self.arrivals.iter().filter(|it| it.before.is_none()) {
            if !added_forms.contains(&discriminant(arrival.after)) {
                added_forms.push(discriminant(arrival.after));
            }
        }
        // A type may write an object as a string or an array.
        let object = Json::Object(Default::default());
        let is_added = |form: &Json| added_forms.contains(&discriminant(form));

        let doubtful = self.removals.iter().find(|removal| match removal.doubt {
            Doubt::Moved(known) => is_moved(known),
            Doubt::EditedOrMoved(known) => is_added(&object) || is_added(known) || is_moved(known),
            Doubt::Omitted => true,
        });
        doubtful.map_or(Ok(()), |removal| {
            Err(Error::Ambiguous {
                path: removal.path.clone(),
                field: removal.unknown.to_owned(),
            })
        })
    }
}
