//! Reads the `commands` of kuttl's TestSuite, TestStep and TestAssert.
//!
//! Sources: kuttl's `internal/utils/commands.go`, and `Command` and `TestAssertCommand` in
//! `pkg/apis/testharness/v1beta1/test_types.go`.

use super::{document::Field, steps::timeout, words};
use std::{
    collections::BTreeMap,
    env, fmt,
    os::unix::fs::PermissionsExt,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

const ASSERTION_FIELDS: [&str; 4] = ["command", "script", "namespaced", "skipLogOutput"];
const ACTION_FIELDS: [&str; 3] = ["ignoreFailure", "timeout", "background"];
const NO_BACKGROUND: &str = "not supported; name the operator after `--`, and run other commands \
    in the foreground";
/// The limit of a command whose `timeout` is negative. That of the run ends it earlier.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
const MAX_LABEL_CHARS: usize = 60;

/// A program to run, with all that it gets from the scenario.
#[derive(Clone, Debug)]
pub(super) struct Command {
    pub(super) place: String,
    /// The text as it was written.
    text: String,
    pub(super) words: Vec<String>,
    pub(super) context: Context,
    pub(super) timeout: Option<Duration>,
    pub(super) ignores_failure: bool,
    pub(super) is_quiet: bool,
    /// Its effect in the first undisturbed run.
    pub(super) usual_effect: Arc<Mutex<Option<Effect>>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Effect {
    pub(super) has_failed: bool,
    pub(super) writes: usize,
}

/// The working directory and the variables of commands.
#[derive(Clone, Debug)]
pub(super) struct Context {
    pub(super) folder: PathBuf,
    pub(super) variables: BTreeMap<String, String>,
}

impl Command {
    pub(super) fn mentions(&self, file_name: &str) -> bool {
        self.text.contains(file_name)
    }
}

impl Context {
    /// `given` are the variables of `--env`. Of the user's own, a command gets only `PATH`.
    pub(super) fn new(folder: &Path, namespace: &str, given: &[(String, String)]) -> Self {
        let absolute = |path: &Path| path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let programs = absolute(Path::new("bin"));
        let inherited = env::var("PATH").unwrap_or_default();

        let mut variables = BTreeMap::from_iter(given.iter().cloned());
        // The run sets it to a path that is not known yet.
        variables.remove("KUBECONFIG");
        variables.insert("NAMESPACE".to_owned(), namespace.to_owned());
        variables.insert(
            "PATH".to_owned(),
            format!("{}:{inherited}", programs.display()),
        );
        Self {
            folder: absolute(folder),
            variables,
        }
    }

    /// Reads the commands of a TestStep or a TestSuite.
    pub(super) fn read_actions(&self, list: &Field<'_>) -> Vec<Command> {
        self.read_list(list, &[&ASSERTION_FIELDS[..], &ACTION_FIELDS].concat())
    }

    /// Reads the commands of a TestAssert.
    pub(super) fn read_assertions(&self, list: &Field<'_>) -> Vec<Command> {
        self.read_list(list, &ASSERTION_FIELDS)
    }

    fn read_list(&self, list: &Field<'_>, known: &[&str]) -> Vec<Command> {
        let items = list.items();
        let commands = items.iter().filter_map(|item| self.read(item, known));
        commands.collect()
    }

    fn read(&self, item: &Field<'_>, known: &[&str]) -> Option<Command> {
        item.allow_only(known);
        if item.get("background").flag() {
            item.get("background").refuse(NO_BACKGROUND);
        }
        let limit = item.get("timeout");
        let is_unlimited = limit.value.as_i64().is_some_and(i64::is_negative);
        let limit = is_unlimited
            .then_some(NO_TIMEOUT)
            .or_else(|| timeout(&limit));

        let [line, script] = ["command", "script"].map(|key| item.get(key));
        let is_namespaced = item.get("namespaced").flag();
        let (source, words) = match (line.is_set(), script.is_set()) {
            (true, false) => (&line, self.words_of(&line, is_namespaced)?),
            (false, true) if is_namespaced => {
                let why = "not allowed with `script`; use $NAMESPACE in it";
                item.get("namespaced").refuse(why);
                return None;
            }
            (false, true) => (&script, vec!["sh".into(), "-c".into(), script.text()?]),
            _ => {
                item.refuse("expected either `command` or `script`");
                return None;
            }
        };
        Some(Command {
            place: source.place(),
            text: source.text()?,
            words,
            context: self.clone(),
            timeout: limit,
            ignores_failure: item.get("ignoreFailure").flag(),
            is_quiet: item.get("skipLogOutput").flag(),
            usual_effect: Arc::default(),
        })
    }

    fn words_of(&self, line: &Field<'_>, is_namespaced: bool) -> Option<Vec<String>> {
        let mut words = line.parse(|text| words::split(&words::expand(text, &self.variables)?))?;
        // `ignoreFailure` must not hide a missing program.
        let program = words.first().map_or("", String::as_str);
        if !self.has_program(program) {
            line.refuse(format!(
                "cannot find an executable {program:?}; install it, or correct its path"
            ));
        }
        if is_namespaced && !names_namespace(&words) {
            words.extend(["--namespace".into(), self.variables["NAMESPACE"].clone()]);
        }
        Some(words)
    }

    fn has_program(&self, name: &str) -> bool {
        let is_executable = |path: PathBuf| {
            let file = self.folder.join(path).metadata();
            file.is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
        };
        if name.contains('/') {
            return is_executable(name.into());
        }
        env::split_paths(&self.variables["PATH"]).any(|folder| is_executable(folder.join(name)))
    }
}

fn names_namespace(words: &[String]) -> bool {
    let mut flags = words.iter().take_while(|word| *word != "--");
    flags.any(|word| word.starts_with("-n") || word.split('=').next() == Some("--namespace"))
}

/// Shows the start of the text. Findings are named after it, so it has no path and no line.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = Vec::from_iter(self.text.split_whitespace()).join(" ");
        let start = String::from_iter(text.chars().take(MAX_LABEL_CHARS));
        let rest = if start == text { "" } else { "..." };
        write!(f, "`{start}{rest}`")
    }
}
