//! `cargo xtask test --full`: the checks of a release, in parts that run one at a time.

mod parts;
mod record;

use super::report::Report;
use crate::{Outcome, process::root};
use parts::{PARTS, Part};
use record::Record;

/// Runs the named parts, or without any name, those that have not passed on this commit.
pub(super) fn run(names: &[&str]) -> Outcome {
    let record = Record::open(&root());
    let mut parts = select(names)?;
    if names.is_empty() {
        parts.retain(|part| !record.has_passed(part.name));
    }
    println!("{record}");

    let mut failures = vec![];
    for part in parts {
        println!("\n==== part {}", part.name);
        let outcome = record.run(part.name, || {
            let mut report = Report::default();
            part.run(&mut report)?;
            report.summarize(true)
        });
        failures.extend(outcome.err().map(|why| format!("{}: {why}", part.name)));
    }

    println!();
    list()?;
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("\nxtask test: "))
    }
}

/// Prints each part with its result on this commit.
pub(super) fn list() -> Outcome {
    let record = Record::open(&root());
    println!("{record}");
    for part in PARTS {
        println!("  {:20} {}", part.name, record.describe(part.name));
    }
    Ok(())
}

/// Returns the parts with these names, or all for no name. `seeds` stands for each `seeds-*`.
fn select(names: &[&str]) -> Result<Vec<&'static Part>, String> {
    let is_named = |part: &Part, name: &str| {
        let rest = part.name.strip_prefix(name);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    for name in names {
        if !PARTS.iter().any(|part| is_named(part, name)) {
            let known = Vec::from_iter(PARTS.iter().map(|part| part.name)).join(", ");
            return Err(format!("--full has no part `{name}`; expected {known}"));
        }
    }

    let mut parts = Vec::from_iter(PARTS);
    parts.retain(|part| names.is_empty() || names.iter().any(|name| is_named(part, name)));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_selects_its_part_or_its_group_and_an_unknown_one_is_rejected() {
        let parts = select(&["api", "assertions"]).unwrap();
        let names = Vec::from_iter(parts.iter().map(|part| part.name));
        assert_eq!(names, ["api", "assertions-tests", "assertions-system"]);

        assert_eq!(select(&[]).unwrap().len(), PARTS.len());
        let error = select(&["api", "seed"]).unwrap_err();
        assert!(error.contains("no part `seed`"), "{error}");
    }

    #[test]
    fn nightly_workflow_runs_every_part() {
        let workflow = root().join(".github/workflows/nightly.yml");
        let workflow = std::fs::read_to_string(workflow).unwrap();
        let (_, list) = workflow.split_once("part: [").unwrap();
        let (list, _) = list.split_once(']').unwrap();
        let names = Vec::from_iter(list.split(", "));
        assert_eq!(select(&names).unwrap().len(), PARTS.len());
    }
}
