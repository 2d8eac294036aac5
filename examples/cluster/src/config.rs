//! `config.yaml`: flags from a file, with k3s's rules.
//!
//! The file's entries are added to the command line, so that one parser checks both.

mod file;
#[cfg(test)]
mod tests;

use crate::{Context, Outcome};
use clap::{Arg, ArgAction, ArgMatches, Command, parser::ValueSource};
use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

/// The file that `luthier server` and `luthier agent` read if it exists.
pub(crate) const DEFAULT_FILE: &str = "/etc/luthier/config.yaml";
/// The clap ID of `--config`.
const FILE_ARG: &str = "config_file";

/// The entries of a file and its drop-ins, by flag name.
#[derive(Debug, Default)]
pub(crate) struct Config(BTreeMap<String, Entry>);

#[derive(Debug, Default)]
struct Entry {
    /// The file and line that last set it.
    origin: String,
    values: Vec<String>,
}

impl Config {
    /// Reads `given`, or else the default file, and then the files in `<file>.d` by name.
    pub(crate) fn load(given: Option<&Path>) -> Outcome<Self> {
        let main = given.unwrap_or(Path::new(DEFAULT_FILE));
        let mut config = Self::default();
        if given.is_some() || main.try_exists().context(main.display())? {
            config.merge(main)?;
        }
        let directory = main.with_added_extension("d");
        for path in drop_ins(&directory).context(directory.display())? {
            config.merge(&path)?;
        }
        Ok(config)
    }

    /// Loads the configuration of `command`, which is empty for a command that takes none.
    pub(crate) fn of(command: &Command, given: &ArgMatches) -> Outcome<Self> {
        if !command.get_arguments().any(|arg| arg.get_id() == FILE_ARG) {
            return Ok(Self::default());
        }
        match given.get_one::<PathBuf>(FILE_ARG) {
            // The default file belongs to the machine's service, not to a cluster in the foreground.
            None if command.get_name() == "up" => Ok(Self::default()),
            path => Self::load(path.map(PathBuf::as_path)),
        }
    }

    /// Adds a file. A key replaces its earlier values, and `key+` appends to them.
    fn merge(&mut self, path: &Path) -> Outcome {
        let text = fs::read(path).and_then(|bytes| luthier::env::decode_text(&bytes));
        for field in file::parse(&text.context(path.display())?).context(path.display())? {
            let appended = field.key.strip_suffix('+');
            let entry = self
                .0
                .entry(appended.unwrap_or(&field.key).to_owned())
                .or_default();
            if appended.is_none() {
                entry.values.clear();
            }
            entry.values.extend(field.values);
            entry.origin = format!("{}: line {}", path.display(), field.line);
        }
        Ok(())
    }

    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        self.0.get("data-dir")?.values.last().map(PathBuf::from)
    }

    /// Returns the entries as flags of `command`, without those that are `given` already.
    pub(crate) fn flags(&self, command: &Command, given: &ArgMatches) -> Outcome<Vec<OsString>> {
        let mut flags = Vec::new();
        for (key, Entry { origin, values }) in &self.0 {
            let name = command.get_name();
            let unknown = || {
                format!("{origin}: `{key}` is not a flag that `luthier {name}` reads from a file")
            };
            let arg = find(command, key).ok_or_else(unknown)?;
            if is_given(given, arg) {
                continue;
            }
            // A flag that cannot be repeated takes a list with commas.
            let is_joined = values.len() > 1 && matches!(arg.get_action(), ArgAction::Set);
            let joined = [values.join(",")];
            for value in if is_joined { &joined[..] } else { values } {
                match (arg.get_action().takes_values(), file::boolean(value)) {
                    (true, Some(on)) if has_value_name(arg, &["BOOL"]) => {
                        flags.push(format!("--{key}={on}"));
                    }
                    (true, _) => flags.push(format!("--{key}={value}")),
                    (false, Some(on)) => flags.extend(on.then(|| format!("--{key}"))),
                    (false, None) => {
                        return Err(format!("{origin}: `{key}`: expected true or false").into());
                    }
                }
            }
        }
        Ok(flags.into_iter().map(OsString::from).collect())
    }

    /// Returns a line with the origin of each entry whose flag an error message quotes.
    pub(crate) fn origins_in(&self, message: &str) -> String {
        let is_quoted = |key: &str| {
            [' ', '\'']
                .iter()
                .any(|end| message.contains(&format!("'--{key}{end}")))
        };
        let quoted = self.0.iter().filter(|(key, _)| is_quoted(key));
        quoted
            .map(|(key, entry)| format!("{} sets `{key}`\n", entry.origin))
            .collect()
    }
}

/// Returns whether the command line or the environment sets `arg`.
pub(crate) fn is_given(matches: &ArgMatches, arg: &Arg) -> bool {
    let source = matches.value_source(arg.get_id().as_str());
    source.is_some_and(|source| source != ValueSource::DefaultValue)
}

pub(crate) fn has_value_name(arg: &Arg, names: &[&str]) -> bool {
    let own = arg.get_value_names().unwrap_or_default();
    own.iter().any(|name| names.contains(&name.as_str()))
}

fn find<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    let has_name = |arg: &&Arg| {
        arg.get_long() == Some(key) || arg.get_all_aliases().is_some_and(|all| all.contains(&key))
    };
    let found = command.get_arguments().find(has_name);
    found.filter(|arg| ![FILE_ARG, "help"].contains(&arg.get_id().as_str()))
}

fn drop_ins(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| {
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        !name.starts_with('.') && (name.ends_with(".yaml") || name.ends_with(".yml"))
    });
    paths.sort();
    Ok(paths)
}
