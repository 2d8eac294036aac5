//! `config.yaml` and its drop-ins: flags from files, with the rules of k3s's `pkg/configfilearg`.

mod file;
mod setting;

pub(crate) use file::boolean;
pub(crate) use setting::{Origin, Remark, Setting};

use crate::{Context, Outcome, text_file};
use clap::{Arg, ArgMatches, Command, parser::ValueSource};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The file that `luthier server` and `luthier agent` read if it exists.
pub(crate) const DEFAULT_FILE: &str = "/etc/luthier/config.yaml";
/// The clap ID of `--config`.
const FILE_ARG: &str = "config_file";

/// The content of a file and its drop-ins.
#[derive(Debug, Default)]
pub(crate) struct Config {
    /// A setting for each value that no later key has replaced.
    pub(crate) settings: Vec<Setting>,
    /// The keys without a value, which may be unset variables of a template.
    pub(crate) nulls: Vec<Setting>,
    /// The parts that could not be read.
    pub(crate) faults: Vec<Remark>,
    /// The keys that may be in those parts.
    pub(crate) unread: Vec<String>,
    /// A sentence for the user, if the given file is missing and has drop-ins.
    pub(crate) note: Option<String>,
}

impl Config {
    /// Reads `given`, or else the default file, and then the files in `<file>.d` by name. Fails
    /// unless all of them could be read.
    pub(crate) fn load(given: Option<&Path>) -> Outcome<Self> {
        let config = Self::read(given);
        match config.faults.first() {
            Some(fault) => Err(fault.to_string().into()),
            None => Ok(config),
        }
    }

    /// Reads the configuration of `command` with its faults. It is empty if the command takes none.
    pub(crate) fn of(command: &Command, given: &ArgMatches) -> Self {
        if !is_read_by(command) {
            return Self::default();
        }
        match given.get_one::<PathBuf>(FILE_ARG) {
            // The default file belongs to the machine's service, not to a cluster in the foreground.
            None if command.get_name() == "up" => Self::default(),
            path => Self::read(path.map(PathBuf::as_path)),
        }
    }

    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        let setting = self.settings.iter().rfind(|one| one.name == "data-dir")?;
        (!setting.value.is_empty()).then(|| PathBuf::from(&setting.value))
    }

    fn read(given: Option<&Path>) -> Self {
        let mut config = Self::default();
        let main = given.unwrap_or(Path::new(DEFAULT_FILE));
        let directory = main.with_added_extension("d");
        let listed = drop_ins(&directory).context(directory.display());
        let mut paths = config.or_fault(listed).unwrap_or_default();

        let is_required = given.is_some() && paths.is_empty();
        if is_required || main.try_exists().unwrap_or(true) {
            paths.insert(0, main.to_owned());
        } else if given.is_some() {
            let file = main.display();
            config.note = Some(format!("{file} does not exist, so only {file}.d applies"));
        }
        for path in paths {
            let merged = config.merge(&path);
            config.or_fault(merged);
        }
        config
    }

    fn or_fault<T>(&mut self, read: Outcome<T>) -> Option<T> {
        if let Err(why) = &read {
            self.faults.push(Remark {
                origin: Origin::Unreadable,
                text: why.to_string(),
            });
        }
        read.ok()
    }

    /// Adds a file. A key replaces its earlier values, and `key+` appends to them.
    fn merge(&mut self, path: &Path) -> Outcome {
        let file = file::parse(&text_file::read(path)?);
        let origin = |line| Origin::Line(path.to_owned(), line);

        for (line, text) in file.faults {
            self.faults.push(Remark {
                origin: origin(line),
                text,
            });
        }
        self.unread.extend(file.unread);
        for field in file.fields {
            let name = field.key.strip_suffix('+').unwrap_or(&field.key);
            if name == field.key {
                self.settings.retain(|earlier| earlier.name != name);
            }
            self.nulls.retain(|earlier| earlier.name != name);
            if field.values.is_empty() && !field.is_list && name == field.key {
                self.nulls.push(Setting::new(origin(field.line), name, ""));
            }
            for (line, value) in &field.values {
                self.settings.push(Setting::new(origin(*line), name, value));
            }
        }
        Ok(())
    }
}

/// Returns whether `command` takes a configuration file.
pub(crate) fn is_read_by(command: &Command) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == FILE_ARG)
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

pub(crate) fn has_name(arg: &Arg, name: &str) -> bool {
    arg.get_long() == Some(name) || arg.get_all_aliases().is_some_and(|all| all.contains(&name))
}

/// Finds a flag that a file may set, by its name or an alias.
pub(crate) fn find<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    let found = command.get_arguments().find(|arg| has_name(arg, key));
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
        let is_yaml = name.ends_with(".yaml") || name.ends_with(".yml");
        is_yaml && !name.starts_with('.') && !path.is_dir()
    });
    paths.sort();
    Ok(paths)
}
