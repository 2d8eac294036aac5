//! The parts of a program that its commands, its HTTP API and its status page share.

use crate::{objects::Kind, route::Route};
use luthier_orchestrator::fleet::Work;

pub(crate) const MIN_COLUMN_CHARS: usize = 12;

pub(crate) struct Site<W> {
    /// The program's name.
    pub(crate) name: &'static str,
    pub(crate) columns: Vec<Column<W>>,
    /// The least width of a column in the tables of work and machines.
    pub(crate) min_column_chars: usize,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) routes: Vec<Route<W>>,
}

/// A column of the user's in tables of work.
pub(crate) struct Column<W> {
    pub(crate) heading: &'static str,
    pub(crate) cell: Box<dyn Fn(&Work<W>) -> String + Send + Sync>,
}

impl<W> Site<W> {
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            columns: vec![],
            min_column_chars: MIN_COLUMN_CHARS,
            kinds: vec![],
            routes: vec![],
        }
    }
}
