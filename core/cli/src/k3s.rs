//! The table of k3s's flags, and of those that it passes on to Kubernetes' programs.
//!
//! A line `= PROGRAM` begins the flags of a program, and a line `[TREATMENT] REASON` a section.
//! Its words are `NAME[?][=DETAIL]`. A name that ends in `*` is a prefix, and `?` marks a boolean.
//! The detail of an honoured flag is its name in Luthier. That of any other lists the values that
//! already hold, separated by `|`.

use std::sync::LazyLock;

/// The flags that both `k3s agent` and `k3s server` have.
pub(crate) const AGENT: &str = "agent";
/// The flags that only `k3s server` has.
pub(crate) const SERVER: &str = "server";

pub(crate) static FLAGS: LazyLock<Vec<Flag>> =
    LazyLock::new(|| parse(include_str!("k3s/flags.txt")));

#[derive(Debug)]
pub(crate) struct Flag {
    pub(crate) program: &'static str,
    pub(crate) name: &'static str,
    pub(crate) is_boolean: bool,
    pub(crate) treatment: Treatment,
    pub(crate) detail: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Treatment {
    /// The value goes to one of Luthier's flags.
    Honoured,
    /// A function translates the value.
    Special,
    /// The flag restricts nothing, and has no effect for this reason.
    Harmless(&'static str),
    /// The flag needs the feature that the text names.
    Refused(&'static str),
}

impl Flag {
    pub(crate) fn find(program: &str, name: &str) -> Option<&'static Self> {
        let mut of_program = FLAGS.iter().filter(|flag| flag.program == program);
        of_program.find(|flag| match flag.name.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => flag.name == name,
        })
    }

    /// Finds a flag of k3s itself.
    pub(crate) fn of_k3s(name: &str) -> Option<&'static Self> {
        Self::find(AGENT, name).or_else(|| Self::find(SERVER, name))
    }

    /// Returns whether Luthier behaves as `value` asks. Go takes an empty value as unset.
    pub(crate) fn holds(&self, value: &str) -> bool {
        let mut holding = self.detail.unwrap_or_default().split('|');
        value.is_empty() || holding.any(|one| one == value)
    }

    pub(crate) fn is_harmless(&self) -> bool {
        matches!(self.treatment, Treatment::Harmless(_))
    }
}

fn parse(table: &'static str) -> Vec<Flag> {
    let mut flags = Vec::new();
    let mut program = "";
    let mut treatment = Treatment::Special;
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("=", name) => program = name,
            ("[honoured]", _) => treatment = Treatment::Honoured,
            ("[special]", _) => treatment = Treatment::Special,
            ("[harmless]", reason) => treatment = Treatment::Harmless(reason),
            ("[refused]", reason) => treatment = Treatment::Refused(reason),
            _ => flags.extend(line.split_whitespace().map(|word| {
                let (name, detail) = word.split_once('=').unzip();
                let name = name.unwrap_or(word);
                Flag {
                    program,
                    name: name.trim_end_matches('?'),
                    is_boolean: name.ends_with('?'),
                    treatment,
                    detail,
                }
            })),
        }
    }
    flags
}
