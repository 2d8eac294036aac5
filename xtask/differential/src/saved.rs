//! The cases that `--save` writes and `--rerun` reads.

use crate::{case::Case, session::Session, subject::Subject};
use luthier_lab::Outcome;
use serde::{Deserialize, Serialize};
use std::{fs, path::Path};

/// One line of the file.
#[derive(Deserialize, Serialize)]
pub(crate) struct Saved {
    /// The verdict and the differences, by which a user selects lines.
    notes: Vec<String>,
    pub(crate) kind: String,
    path: String,
    pub(crate) fixture_seed: Option<u64>,
    pub(crate) case: Case,
}

impl Saved {
    pub(crate) fn new(session: &Session<'_>, notes: Vec<String>) -> Self {
        let mut case = session.case.clone();
        case.steps.extend_from_slice(&session.uncompared);
        Self {
            notes,
            kind: session.subject.name.clone(),
            path: session.subject.path.clone(),
            fixture_seed: session.subject.fixture_seed,
            case,
        }
    }

    pub(crate) fn read(file: &Path) -> Outcome<Vec<Self>> {
        let text = fs::read_to_string(file).map_err(|e| format!("{}: {e}", file.display()))?;
        let cases: Result<Vec<Self>, _> = serde_json::Deserializer::from_str(&text)
            .into_iter()
            .collect();
        Ok(cases.map_err(|e| format!("{}: {e}; expected a file of --save", file.display()))?)
    }

    pub(crate) fn belongs_to(&self, subject: &Subject) -> bool {
        self.fixture_seed == subject.fixture_seed
            && (self.fixture_seed.is_some() || self.path == subject.path)
    }
}
