//! The record of the flags with which a data directory last started. It holds no secret.
//!
//! The kept flags are stored only where 0.1.2 stores them, and in its format, so a rollback and the
//! next upgrade both find them. The others are in a field which that release ignores and drops.

mod earlier;

use super::scope::Scope;
use crate::{Context, Outcome, shell};
use luthier_assembly::DataDir;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::Path};

/// The file in the data directory.
pub(crate) const FILE: &str = "node-flags.json";
const VERSION: u64 = 1;
/// The file with an agent's last `--server`, also of a start that has not succeeded.
const SERVERS_FILE: &str = "given-servers";

/// The values of flags, by name. A switch and a secret have none, and paths are absolute.
pub(crate) type Flags = BTreeMap<String, Vec<String>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) flags: Flags,
    /// Whether a flag that is absent was not given. Earlier releases recorded only some.
    pub(crate) is_complete: bool,
    /// The name of the program, if it has parts of its own.
    pub(crate) program: Option<String>,
}

impl Record {
    /// Reads the record in `data_dir`, with what the other files of an earlier release add.
    pub(crate) fn read(data_dir: &Path) -> Outcome<Self> {
        let mut record = if DataDir::has_own(data_dir, FILE) {
            Self::read_file(data_dir)?
        } else {
            earlier::pull_flags(data_dir)?
        };
        if !record.is_complete {
            record.flags.extend(earlier::snapshot_dir(data_dir)?);
        }
        Ok(record)
    }

    /// Fails if `program` would lose all parts of the last start's, such as its admission rules.
    pub(crate) fn check_program(&self, program: Option<&str>, data_dir: &Path) -> Outcome {
        match (&self.program, program) {
            (Some(last), None) => Err(format!(
                "{} was last run by {last}, which has parts of its own: use that program, or \
                 remove \"program\" from its {FILE} to do without them",
                data_dir.display()
            )
            .into()),
            _ => Ok(()),
        }
    }

    /// Returns the value of a flag that takes one.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.flags.get(name)?.first().map(String::as_str)
    }

    /// Saves the record of a start that has succeeded. `data_dir` is canonical.
    pub(crate) fn save(&self, data_dir: &Path) {
        let all = self.flags.clone().into_iter();
        let (kept, others): (Flags, Flags) = all.partition(|(name, _)| Scope::is_kept(name));
        let record = json!({
            "version": VERSION,
            "directory": data_dir.to_string_lossy(),
            "flags": kept,
            "others": others,
            "program": self.program,
        });

        // Not fatal: on a full disk, only a running node can free space.
        if let Err(error) = DataDir::write_own(data_dir, FILE, &format!("{record:#}\n")) {
            warn!("cannot record the flags: {error}");
        }
    }

    fn read_file(data_dir: &Path) -> Outcome<Self> {
        let file = data_dir.join(FILE);
        let bytes = fs::read(&file).context(file.display())?;
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let origin = json["directory"]
            .as_str()
            .filter(|_| json["version"] == VERSION);
        let kept = serde_json::from_value(json["flags"].clone());
        let others = serde_json::from_value::<Option<Flags>>(json["others"].clone());
        let (Some(origin), Ok(flags), Ok(others)) = (origin, kept, others) else {
            return Err(format!(
                "{} is damaged, or a later release wrote it: start once with all of the node's \
                 flags and --forget-flags all",
                file.display()
            )
            .into());
        };

        let mut record = Self {
            flags,
            is_complete: others.is_some(),
            program: json["program"].as_str().map(str::to_owned),
        };
        record.flags.extend(others.unwrap_or_default());
        let here = data_dir.canonicalize().context(data_dir.display())?;
        record.relocate(Path::new(origin), &here);
        Ok(record)
    }

    /// Adapts the paths to a directory that was moved or copied from `origin`.
    fn relocate(&mut self, origin: &Path, here: &Path) {
        if origin.canonicalize().is_ok_and(|origin| origin == here) {
            return;
        }
        for value in self.flags.values_mut().flatten() {
            if let Ok(inner) = Path::new(value.as_str()).strip_prefix(origin) {
                *value = here.join(inner).display().to_string();
            }
        }
    }
}

/// Returns the value of an agent's `--server` at its last start that had one.
pub(crate) fn servers(data_dir: &Path) -> Outcome<Option<String>> {
    let text = text_of(data_dir, SERVERS_FILE)?;
    Ok(Some(text.trim().to_owned()).filter(|urls| !urls.is_empty()))
}

/// Saves an agent's `--server` at once, because it may be stopped while it waits for that server.
pub(crate) fn save_servers(data_dir: &Path, urls: &str) {
    if urls.trim_start().starts_with("https://")
        && let Err(error) = DataDir::write_own(data_dir, SERVERS_FILE, urls)
    {
        warn!("cannot record --server for the next start: {error}");
    }
}

/// Returns the content of a file, which is empty unless Luthier wrote it.
fn text_of(data_dir: &Path, name: &str) -> Outcome<String> {
    if !DataDir::has_own(data_dir, name) {
        return Ok(String::new());
    }
    let file = data_dir.join(name);
    let bytes = fs::read(&file).context(file.display())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns flags as the arguments of a program.
pub(crate) fn words(flags: &Flags) -> Vec<String> {
    let of_flag = |(name, values): (&String, &Vec<String>)| words_of(name, values, str::to_owned);
    flags.iter().flat_map(of_flag).collect()
}

/// Returns each flag as it is typed in a shell.
pub(crate) fn all_shown(flags: &Flags) -> Vec<String> {
    Vec::from_iter(flags.iter().map(|(name, values)| shown(name, values)))
}

/// Returns a flag as it is typed in a shell.
pub(crate) fn shown(name: &str, values: &[String]) -> String {
    words_of(name, values, shell::quoted).join(" ")
}

fn words_of(name: &str, values: &[String], format: fn(&str) -> String) -> Vec<String> {
    if values.is_empty() {
        return vec![format!("--{name}")];
    }
    let word = |value: &String| format!("--{name}={}", format(value));
    Vec::from_iter(values.iter().map(word))
}
