//! Flags of `luthier explore`.

use super::positive_duration;
use clap::{Args, ValueEnum};
use luthier_apimachinery::name::is_label;
use luthier_testing::{Disturbance, DisturbanceSet};
use std::{fmt, num::NonZero, path::PathBuf, time::Duration};

/// The flags for settings that `--write-scenarios` would lose.
const UNWRITTEN_FLAGS: [&str; 11] = [
    "install",
    "namespace",
    "nodes",
    "deployment",
    "container",
    "service_account",
    "env",
    "disturbance_set",
    "ignore",
    "fixed",
    "accept",
];

#[derive(Args, Debug)]
pub(crate) struct Explore {
    /// Folder of steps in kuttl's layout, a folder of such folders, a kuttl-test.yaml, or a
    /// kubebuilder project
    pub(crate) scenario: PathBuf,
    /// The operator's program, after `--`. Arguments that follow replace those of its Deployment
    #[arg(
        last = true,
        required_unless_present = "write_scenarios",
        value_name = "PROGRAM"
    )]
    pub(crate) program: Vec<String>,

    /// File, folder, kustomization or chart to apply before the first step; repeatable
    #[arg(short = 'f', long, value_name = "PATH", help_heading = "Scenario")]
    pub(crate) install: Vec<PathBuf>,
    /// Search only the scenario in the folder of this name; repeatable
    #[arg(long, value_name = "NAME", help_heading = "Scenario")]
    pub(crate) test: Vec<String>,
    /// Write the scenarios of a kubebuilder project into this new folder, and do not search
    #[arg(long, value_name = "DIR", help_heading = "Scenario", conflicts_with_all = UNWRITTEN_FLAGS)]
    pub(crate) write_scenarios: Option<PathBuf>,
    /// Namespace of the objects that name none [default: `default`]
    #[arg(short, long, value_name = "NAME", value_parser = namespace, help_heading = "Scenario")]
    pub(crate) namespace: Option<String>,
    /// Number of simulated nodes; 0 runs only the API server, without controllers [default: `1`]
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u16>,
    /// The operator's Deployment among several, as NAME or NAMESPACE/NAME, or `none`
    #[arg(long, value_name = "NAME", help_heading = "Scenario")]
    pub(crate) deployment: Option<String>,
    /// The operator's container among several
    #[arg(long, value_name = "NAME", help_heading = "Scenario")]
    pub(crate) container: Option<String>,
    /// ServiceAccount of the program, as NAME or NAMESPACE/NAME [default: that of the Deployment,
    /// or else an administrator]
    #[arg(long, value_name = "NAME", value_parser = account, help_heading = "Scenario")]
    pub(crate) service_account: Option<Account>,
    /// Variable for the steps' commands and for the program, in addition to those of its
    /// Deployment; repeatable
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable, help_heading = "Scenario")]
    pub(crate) env: Vec<(String, String)>,

    /// Start no more runs after this much real time, which several scenarios share [default: `3m`
    /// for a project, and otherwise none]
    #[arg(long, value_name = "TIME", value_parser = positive_duration, help_heading = "Search")]
    pub(crate) budget: Option<Duration>,
    /// End a scenario's search after this many disturbed runs; 0 only checks that the scenario
    /// passes [default: `2000`]
    #[arg(long, value_name = "N", help_heading = "Search")]
    pub(crate) max_runs: Option<usize>,
    /// End a scenario's search after this many findings
    #[arg(long, value_name = "N", help_heading = "Search")]
    pub(crate) max_findings: Option<NonZero<usize>>,
    /// Use only these kinds of disturbance, separated by commas and named as in the report
    #[arg(
        long,
        value_name = "KINDS",
        value_delimiter = ',',
        help_heading = "Search"
    )]
    pub(crate) disturbances: Vec<Disturbance>,
    /// Set of disturbances; v2 has more kinds, and also varies objects without a spec [default: `v1`, and `v2` for a project or with --disturbances]
    #[arg(long, value_name = "SET", help_heading = "Search")]
    pub(crate) disturbance_set: Option<DisturbanceSet>,
    /// Seed of all random choices
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Search")]
    pub(crate) seed: u64,
    /// Number of runs at once [default: one for each processor, and more in real time]
    #[arg(short, long, value_name = "N", help_heading = "Search")]
    pub(crate) jobs: Option<NonZero<usize>>,
    /// The clock of the program
    #[arg(long, value_enum, value_name = "CLOCK", default_value_t = Clock::Auto, help_heading = "Search")]
    pub(crate) time: Clock,
    /// Run without namespaces, as an unprivileged container requires. The program and the steps'
    /// commands can then read and change your files
    #[arg(long, help_heading = "Search")]
    pub(crate) no_sandbox: bool,
    /// In real time, how long the operator may take to recover from a disturbance [default: `20s`]
    #[arg(long, value_name = "TIME", value_parser = positive_duration, help_heading = "Search")]
    pub(crate) patience: Option<Duration>,
    /// Field that may differ between runs, such as Secret:/data/password, or a whole kind;
    /// repeatable
    #[arg(long, value_name = "KIND:POINTER", value_parser = ignored_field, help_heading = "Search")]
    pub(crate) ignore: Vec<KindField>,
    /// Field of a spec that the search must not vary, such as Database:/spec/storage; repeatable
    #[arg(long, value_name = "KIND:POINTER", value_parser = fixed_field, help_heading = "Search")]
    pub(crate) fixed: Vec<KindField>,
    /// Name of a known finding, which then does not fail the search; repeatable
    #[arg(long, value_name = "NAME", help_heading = "Search")]
    pub(crate) accept: Vec<String>,
    /// Replace the search by one run with this disturbance from a finding; repeatable
    #[arg(long, value_name = "STEP", help_heading = "Search")]
    pub(crate) replay: Vec<String>,
    /// Write the program's output and requests in the replay, or else the undisturbed run, to this file
    #[arg(long, value_name = "FILE", help_heading = "Search")]
    pub(crate) program_log: Option<PathBuf>,
    /// Also write the report to this file as JUnit XML
    #[arg(long, value_name = "FILE", help_heading = "Search")]
    pub(crate) junit: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Clock {
    /// Virtual time if the program allows it, and real time otherwise
    Auto,
    /// Waits take no time, and runs repeat exactly. The program must use glibc's shared library
    Virtual,
    /// The machine's clock, for any program
    Real,
}

/// A field of all objects of a kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KindField {
    pub(crate) kind: String,
    pub(crate) pointer: String,
}

/// The name of a ServiceAccount.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

impl fmt::Display for KindField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, self.pointer)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{namespace}/{}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

pub(crate) fn ignored_field(text: &str) -> Result<KindField, &'static str> {
    let (kind, pointer) = text.split_once(':').unwrap_or((text, ""));
    let is_kind = is_label(&kind.to_ascii_lowercase());
    if !is_kind || !(pointer.is_empty() || pointer.starts_with('/')) {
        return Err("expected a kind and a JSON pointer, such as Secret:/data/password");
    }
    Ok(KindField {
        kind: kind.to_owned(),
        pointer: pointer.to_owned(),
    })
}

pub(crate) fn fixed_field(text: &str) -> Result<KindField, &'static str> {
    let is_varied =
        |name: &str| !matches!(name, "" | "apiVersion" | "kind" | "metadata" | "status");
    match ignored_field(text) {
        Ok(field) if field.pointer.split('/').nth(1).is_some_and(is_varied) => Ok(field),
        _ => Err(
            "expected a kind and a pointer outside metadata and status, such as Database:/spec/storage",
        ),
    }
}

pub(crate) fn namespace(text: &str) -> Result<String, &'static str> {
    if !is_label(text) {
        return Err("expected a namespace of lower-case letters, digits and hyphens");
    }
    Ok(text.to_owned())
}

pub(crate) fn account(text: &str) -> Result<Account, &'static str> {
    let (namespace, name) = match text.split_once('/') {
        Some((first, name)) => (Some(namespace(first)?), name),
        None => (None, text),
    };
    if !name.split('.').all(is_label) {
        return Err("expected a ServiceAccount as NAME or NAMESPACE/NAME");
    }
    let name = name.to_owned();
    Ok(Account { namespace, name })
}

fn variable(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE"),
    }
}
