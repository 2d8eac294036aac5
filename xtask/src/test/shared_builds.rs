//! The check that `cargo run`, `cargo build` and all tests use one build of each library.
//!
//! The name of a library's file has a hash of its features, its profile and its dependencies. So
//! this compares names, which works whether or not the files exist already. It also reports a
//! library that is compiled again under the same name, as after a change of a build script's input.

use super::{Settings::Plain, package_flags, selection::Selection, system};
use crate::{Outcome, process::capture};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// The libraries of a command, by the ids of their packages.
type Libraries = BTreeMap<String, Library>;

#[derive(Debug, Default)]
struct Library {
    /// The paths of its files, without their extensions.
    stems: BTreeSet<String>,
    was_compiled: bool,
}

pub(super) fn check(packages: &Selection) -> Outcome {
    let test = ["test", "--no-run"];
    let commands = [
        ("cargo run", vec!["build", "--bin", "luthier"]),
        ("cargo build", vec!["build"]),
        (
            "the further crates' tests",
            [&test[..], &package_flags(&packages.tested)].concat(),
        ),
        (
            "the system tests",
            [&test[..], &system::targets(packages)].concat(),
        ),
    ];

    let tested = built_by(&test)?;
    let mut differences = vec![];
    for (name, args) in commands {
        let again = built_again(&tested, &built_by(&args)?);
        differences.extend(again.iter().map(|package| format!("{name}: {package}")));
    }
    if differences.is_empty() {
        println!("{} libraries", tested.len());
        return Ok(());
    }
    Err(format!(
        "these are built a second time beside `cargo test`, so the features or the profile of one \
         of them differ:\n  {}",
        differences.join("\n  ")
    ))
}

fn built_by(args: &[&str]) -> Result<Libraries, String> {
    let messages = capture(Plain.cargo(args).arg("--message-format=json"))?;
    let libraries = libraries(&messages);
    if libraries.is_empty() {
        return Err(format!("`cargo {}` reports no library", args.join(" ")));
    }
    Ok(libraries)
}

fn libraries(messages: &str) -> Libraries {
    let mut libraries = Libraries::new();
    for message in messages.lines().flat_map(serde_json::from_str::<Value>) {
        let Some(package) = message["package_id"].as_str() else {
            continue;
        };
        if !message["executable"].is_null() {
            continue;
        }

        // Outside `deps` are build scripts, and copies whose names have no hash.
        let files = message["filenames"].as_array().into_iter().flatten();
        for file in files.filter_map(Value::as_str) {
            if Path::new(file).with_file_name("").ends_with("deps") {
                let stem = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
                let library = libraries.entry(package.to_owned()).or_default();
                library.stems.insert(stem.to_owned());
                library.was_compiled |= message["fresh"] == false;
            }
        }
    }
    libraries
}

/// Returns the packages that both commands build, and `second` in a way of its own.
fn built_again(first: &Libraries, second: &Libraries) -> Vec<String> {
    let differing = second.iter().filter(|(package, library)| {
        first
            .get(*package)
            .is_some_and(|known| library.was_compiled || !library.stems.is_subset(&known.stems))
    });
    differing.map(|(package, _)| package.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_with_another_hash_counts_as_built_again() {
        let tested = libraries(
            r#"{"package_id": "a", "filenames": ["/t/deps/liba-1.rlib", "/t/deps/liba-1.rmeta"]}
               {"package_id": "b", "filenames": ["/t/deps/libb-1.rlib", "/t/deps/libb-1.rmeta"]}"#,
        );
        let built = libraries(
            r#"{"package_id": "a", "filenames": ["/t/liba.rlib", "/t/deps/liba-1.rmeta"]}
               {"package_id": "a", "filenames": ["/t/deps/a-2"], "executable": "/t/deps/a-2"}
               {"package_id": "b", "filenames": ["/t/libb.rlib", "/t/deps/libb-2.rmeta"]}
               {"package_id": "c", "filenames": ["/t/deps/libc-1.rlib"]}
               {"reason": "build-finished"}"#,
        );
        assert_eq!(built_again(&tested, &built), ["b"]);
    }

    #[test]
    fn library_that_is_compiled_under_the_same_name_counts_as_built_again() {
        let built = libraries(
            r#"{"package_id": "a", "filenames": ["/t/deps/liba-1.rlib"], "fresh": false}
               {"package_id": "b", "filenames": ["/t/deps/libb-1.rlib"], "fresh": true}"#,
        );
        assert_eq!(built_again(&built, &built), ["a"]);
    }
}
