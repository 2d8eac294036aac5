//! `cargo xtask readmes`: writes the README of each crate that can be published, from its manifest.

use crate::{Outcome, changes, process::root};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The start of the facade's front page.
const DOORS: &str = "\
| to | open | feature |
|---|---|---|
| build an orchestrator for work of your own, without Kubernetes | `luthier::fleet` | `fleet` |
| write a controller or an operator, for any Kubernetes | `luthier::operator` | `operator` |
| run a cluster inside your program, with parts of your own | `luthier::cluster` | `cluster` |

Set `default-features = false`, and name the one feature. Add `testing` for your tests, and `cli` for the whole command line as a library.
The five traits are in the modules `store`, `core`, `sched`, `runtime` and `net`. The other features select single parts.";

pub(crate) fn run(args: &[String]) -> Outcome {
    if !args.is_empty() {
        return Err("usage: cargo xtask readmes".to_owned());
    }
    changes::published(&root())?.iter().try_for_each(|package| {
        let file = directory(package).join("README.md");
        fs::write(&file, render(package)).map_err(|e| format!("{}: {e}", file.display()))
    })
}

fn directory(package: &Value) -> PathBuf {
    Path::new(package["manifest_path"].as_str().unwrap_or_default()).with_file_name("")
}

fn render(package: &Value) -> String {
    let field = |name: &str| package[name].as_str().unwrap_or_default();
    let name = field("name");
    let mut paragraphs = vec![
        "<!-- Written by `cargo xtask readmes`, from Cargo.toml. -->".to_owned(),
        format!("# {name}"),
        format!("{}.", field("description")),
        format!(
            "Luthier is a Rust SDK for building orchestrators, and a Kubernetes-compatible cluster \
             built from it.\nThe crate `luthier` has its parts as features. `cargo doc -p {name} \
             --open` shows this crate's guide and API."
        ),
    ];

    if name == "luthier" {
        paragraphs.push(DOORS.to_owned());
    }

    let features = package["features"].as_object().into_iter().flatten();
    let features = features.filter(|(name, _)| *name != "default");
    let features = Vec::from_iter(features.map(|(name, _)| format!("`{name}`")));
    if !features.is_empty() {
        paragraphs.push(format!("Features: {}.", features.join(", ")));
    }

    let mut dependencies = package["dependencies"].as_array().into_iter().flatten();
    if dependencies.any(|d| d["name"] == "k8s-openapi" && d["kind"].is_null()) {
        let advice = "A program that uses its Kubernetes types must enable one version feature of \
                      `k8s-openapi`, such as `v1_36`.";
        paragraphs.push(advice.to_owned());
    }

    paragraphs.push(format!(
        "It needs Rust {}, and is licensed under {}.\n",
        field("rust_version"),
        field("license")
    ));
    paragraphs.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_published_crate_has_a_current_readme_and_the_licence_files() {
        for package in changes::published(&root()).unwrap() {
            let name = &package["name"];
            let directory = directory(&package);
            let readme = fs::read_to_string(directory.join("README.md")).unwrap_or_default();
            assert_eq!(readme, render(&package), "run `cargo xtask readmes`");
            assert_eq!(package["readme"], "README.md", "{name}");

            for file in ["LICENSE", "NOTICE"] {
                assert!(directory.join(file).is_file(), "{name} lacks {file}");
            }
        }
    }

    /// Cargo drops a dev-dependency without a version, and needs all others in the registry.
    #[test]
    fn crates_can_be_published_in_some_order() {
        let mut waiting = changes::published(&root()).unwrap();
        let mut published = vec![];
        let is_ready = |package: &Value, published: &[Value]| {
            let mut dependencies = package["dependencies"].as_array().unwrap().iter();
            dependencies.all(|d| {
                if d["req"] == "*" {
                    d["kind"] == "dev"
                } else {
                    d["path"].is_null() || published.contains(&d["name"])
                }
            })
        };

        while let Some(next) = waiting.iter().position(|p| is_ready(p, &published)) {
            published.push(waiting.remove(next)["name"].clone());
        }
        let stuck = Vec::from_iter(waiting.iter().map(|package| &package["name"]));
        assert!(
            stuck.is_empty(),
            "these wait for a crate forever: {stuck:?}"
        );
    }
}
