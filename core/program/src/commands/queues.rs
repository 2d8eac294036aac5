//! The flag `--queue` of `server` and `dev`.

use super::failure::{Failure, Result};
use clap::{Arg, ArgAction, ArgMatches};
use luthier_env::error_chain;
use luthier_orchestrator::fleet::{ServerBuilder, Spec, WorkQueue, kit::check_name};
use std::collections::BTreeSet;

const FLAG: &str = "queue";
/// No field of a program's own flags can have this name.
const ID: &str = "built-in-queue";
const HELP: &str = "A queue, with its weight and its limits, as in \
    vision,weight=3,cpu-millis=64000,example.com/gpu=8. The limits are cpu-millis, memory-mib, \
    storage-mib, works and counted resources. Give all servers the same.";

/// Each limit that has a name of its own, with its resource and the size of its unit.
const LIMITS: [(&str, &str, i64); 4] = [
    ("cpu-millis", "cpu", 1),
    ("memory-mib", "memory", 1 << 20),
    ("storage-mib", "storage", 1 << 20),
    ("works", "works", 1),
];

#[derive(Clone, Debug, Default, PartialEq)]
struct Declaration {
    name: String,
    weight: Option<u32>,
    limits: Vec<(String, i64)>,
}

/// Adds the flag, unless the program has one of this name. So it must come after all others.
pub(super) fn flag(command: clap::Command) -> clap::Command {
    let has_name = |flag: &Arg| {
        flag.get_long() == Some(FLAG) || flag.get_all_aliases().is_some_and(|it| it.contains(&FLAG))
    };
    if command.get_arguments().any(has_name) {
        return command;
    }
    let flag = Arg::new(ID).long(FLAG).help(HELP);
    let flag = flag.value_name("NAME[,weight=N][,RESOURCE=AMOUNT...]");
    command.arg(flag.action(ArgAction::Append).value_parser(parse))
}

/// Declares the queues that the flags name.
pub(super) fn configure<W: Spec>(
    mut builder: ServerBuilder<W>,
    matches: &ArgMatches,
) -> Result<ServerBuilder<W>> {
    let mut names = BTreeSet::new();
    for declaration in declarations(matches) {
        if !names.insert(&declaration.name) {
            return Err(Failure::RepeatedQueue(declaration.name.clone()).into());
        }
        let mut queue = WorkQueue::new();
        if let Some(weight) = declaration.weight {
            queue = queue.with_weight(weight);
        }
        for (resource, amount) in &declaration.limits {
            queue = queue.with_limit(resource, *amount);
        }
        builder = builder.with_queue(&declaration.name, queue);
    }
    Ok(builder)
}

fn declarations(matches: &ArgMatches) -> impl Iterator<Item = &Declaration> {
    // The ID is unknown if the program has its own flag.
    matches.try_get_many(ID).into_iter().flatten().flatten()
}

fn parse(text: &str) -> Result<Declaration> {
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default();
    check_name(name)
        .map_err(|error| format!("expected the queue's name first: {}", error_chain(&error)))?;
    let mut declaration = Declaration {
        name: name.to_owned(),
        ..Declaration::default()
    };

    let mut keys = BTreeSet::new();
    for part in parts {
        let (key, value) = part
            .split_once('=')
            .ok_or(format!("expected KEY=VALUE, not {part:?}"))?;
        if !keys.insert(key.trim_start_matches("resource:")) {
            return Err(format!("{key} is given twice").into());
        }
        let number = |least: u32| {
            let number = value.parse().ok().filter(|number| *number >= least);
            number.ok_or(format!(
                "expected a whole number from {least} to {} for {key}",
                u32::MAX
            ))
        };
        if key == "weight" {
            declaration.weight = Some(number(1)?);
        } else {
            let (resource, unit) = resource_of(key)?;
            declaration
                .limits
                .push((resource.to_owned(), i64::from(number(0)?) * unit));
        }
    }
    Ok(declaration)
}

/// Returns the resource that `key` limits, and the size of its unit.
fn resource_of(key: &str) -> Result<(&str, i64)> {
    let counted = key.strip_prefix("resource:");
    for (own_key, resource, unit) in LIMITS {
        if key == own_key {
            return Ok((resource, unit));
        }
        if counted.unwrap_or(key) == resource {
            return Err(format!("use {own_key} in place of {key}").into());
        }
    }

    // A misspelt key must not pass for a resource that no work requests, and so limit nothing.
    let name = counted.or(key.contains('/').then_some(key));
    let name = name.filter(|name| !name.is_empty()).ok_or(format!(
        "{key:?} is unknown; expected weight, cpu-millis, memory-mib, storage-mib, works, \
         a counted resource such as example.com/gpu, or resource:NAME for one without a slash"
    ))?;
    Ok((name, 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_converted_from_the_units_of_the_agents_flags() {
        let text = "a,weight=3,cpu-millis=500,memory-mib=2,storage-mib=1,works=0,x.io/gpu=8,resource:tpu=4";
        let limits = [
            ("cpu", 500),
            ("memory", 2 << 20),
            ("storage", 1 << 20),
            ("works", 0),
            ("x.io/gpu", 8),
            ("tpu", 4),
        ];
        let expected = Declaration {
            name: "a".to_owned(),
            weight: Some(3),
            limits: limits
                .map(|(resource, amount)| (resource.to_owned(), amount))
                .into(),
        };
        assert_eq!(parse(text).unwrap(), expected);
    }

    #[test]
    fn malformed_declaration_is_refused_with_the_expected_form() {
        for (text, expected) in [
            ("", "name first"),
            ("weight=2", "name first"),
            ("a,", "KEY=VALUE"),
            ("a,weight=0", "from 1 to"),
            ("a,works=-1", "from 0 to"),
            ("a,memory-mib=1Gi", "whole number"),
            ("a,works=1,works=2", "twice"),
            ("a,x.io/gpu=1,resource:x.io/gpu=2", "twice"),
            ("a,cpu=4", "use cpu-millis"),
            ("a,resource:memory=4", "use memory-mib"),
            ("a,wieght=2", "unknown"),
            ("a,resource:=2", "unknown"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn flag_of_the_program_with_the_same_name_or_id_keeps_its_value() {
        for (own, line, built_in) in [
            (Arg::new("queue").long("queue"), "server --queue Own", 0),
            (
                Arg::new("queue").long("line").alias("queue"),
                "server --queue Own",
                0,
            ),
            (
                Arg::new("queue").long("line"),
                "server --line Own --queue a",
                1,
            ),
        ] {
            let command = flag(clap::Command::new("server").arg(own));
            let matches = command.try_get_matches_from(line.split(' ')).unwrap();
            assert_eq!(matches.get_one::<String>("queue").unwrap(), "Own");
            assert_eq!(declarations(&matches).count(), built_in, "{line}");
        }
    }
}
