//! Holds the examples to the modules of the facade's front page.

mod libraries;

use crate::{
    changes::metadata,
    cycles::source::{tokens, use_tree},
    process::root,
};
use libraries::Libraries;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// The modules that the facade's front page shows.
const FRONT_PAGE: [&str; 10] = [
    "fleet", "operator", "cluster", "store", "core", "sched", "runtime", "net", "env", "testing",
];
/// The examples that show a trait crate standing alone.
const WITHOUT_FACADE: [&str; 2] = ["own-loop", "redb-journal"];
/// The example whose tests are those of the whole command line, and no model for users.
const COMMAND_LINE: &str = "cluster";

static LIBRARIES: LazyLock<Libraries> = LazyLock::new(Libraries::read);

/// Returns each place where a Rust text bypasses the front page, or names a hidden or deprecated
/// item. The text need not be a whole program.
pub(crate) fn violations(text: &str) -> Vec<String> {
    let tokens = tokens(text);
    let mut found = BTreeSet::new();

    for path in paths(&tokens) {
        let shown = path.join("::");
        match path[..] {
            ["luthier", module, ..] if !FRONT_PAGE.contains(&module) => {
                found.insert(format!("`{shown}` is in no module of the front page"));
            }
            ["luthier", _, _, .., name] if LIBRARIES.is_hidden_method(name) => {
                found.insert(format!("the method `{name}` is hidden or deprecated"));
            }
            ["luthier", ..] if LIBRARIES.is_hidden(&path) => {
                found.insert(format!("`{shown}` is hidden or deprecated"));
            }
            [first, ..] if first != "luthier" && LIBRARIES.contains(first) => {
                found.insert(format!("`{shown}` bypasses the facade"));
            }
            _ => {}
        }
    }

    let defines = |name: &str| tokens.windows(2).any(|pair| pair == ["fn", name]);
    for call in tokens.windows(3) {
        if let [".", name, "("] = *call
            && LIBRARIES.is_hidden_method(name)
            && !defines(name)
        {
            found.insert(format!("the method `{name}` is hidden or deprecated"));
        }
    }
    Vec::from_iter(found)
}

/// Returns the paths in a text. One that may start with a name from the front page also has
/// its full form.
fn paths<'a>(mut rest: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut imports = vec![];
    let mut others = vec![];
    let mut previous = "";
    while let [first, after @ ..] = rest {
        if *first == "use" && after.first() != Some(&"<") {
            let tree = after.strip_prefix(&["::"]).unwrap_or(after);
            rest = use_tree(tree, vec![], &mut imports);
        } else if first.starts_with(char::is_alphabetic) && previous != "." {
            let mut path = vec![*first];
            rest = after;
            while let ["::", segment, after @ ..] = rest {
                path.push(segment);
                rest = after;
            }
            others.push(path);
        } else {
            rest = after;
        }
        previous = first;
    }

    let mut paths = vec![];
    for (import, name) in imports {
        // An import that bypasses the front page is reported once, and not at each use.
        let is_front_page = matches!(import[..], ["luthier", it, ..] if FRONT_PAGE.contains(&it));
        for other in others.iter().filter(|_| is_front_page) {
            if let [module @ .., "*"] = &import[..] {
                paths.push([module, other].concat());
            } else if other[0] == name && other.len() > 1 {
                paths.push([&import, &other[1..]].concat());
            }
        }
        paths.push(import);
    }
    paths.extend(others.into_iter().filter(|path| path.len() > 1));
    paths
}

/// Returns the crates of the workspace, other than the facade, that a package is built with.
fn inner_dependencies(package: &Value) -> Vec<&str> {
    let dependencies = package["dependencies"].as_array().unwrap().iter();
    dependencies
        .filter(|it| it["kind"] != "dev" && it["path"].is_string())
        .map(|it| it["name"].as_str().unwrap())
        .filter(|name| *name != "luthier")
        .collect()
}

fn rust_files(top: &Path) -> Vec<PathBuf> {
    let mut files = vec![];
    for entry in fs::read_dir(top).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|it| it == "rs") {
            files.push(path);
        }
    }
    files
}

#[test]
fn examples_use_only_the_front_page_of_the_facade() {
    let examples = root().join("examples");
    let metadata = metadata(&root()).unwrap();

    let mut files = rust_files(&root().join("core/cluster/examples"));
    let mut found = vec![];
    for package in metadata["packages"].as_array().unwrap() {
        let directory = Path::new(package["manifest_path"].as_str().unwrap()).with_file_name("");
        let Ok(name) = directory.strip_prefix(&examples) else {
            continue;
        };
        if WITHOUT_FACADE.iter().any(|it| name.ends_with(it)) {
            continue;
        }

        for dependency in inner_dependencies(package) {
            found.push(format!("{} depends on {dependency}", package["name"]));
        }
        if name.ends_with(COMMAND_LINE) {
            files.extend(rust_files(&directory.join("src")));
        } else {
            files.extend(rust_files(&directory));
        }
    }

    assert!(files.len() > 50, "the examples have moved");
    for file in files {
        for violation in violations(&fs::read_to_string(&file).unwrap()) {
            found.push(format!("{}: {violation}", file.display()));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn doors_export_each_item_by_name_and_nothing_hidden() {
    for door in &FRONT_PAGE[..3] {
        let file = root().join(format!("core/cluster/src/{door}.rs"));
        let text = fs::read_to_string(file).unwrap();

        for path in paths(&tokens(&text)) {
            assert!(!path.contains(&"*"), "{door}: {path:?}");
            assert!(!LIBRARIES.is_hidden(&path), "{door}: {path:?}");
        }
    }
}

#[test]
fn code_that_bypasses_the_front_page_or_names_a_hidden_item_is_rejected() {
    for (sample, fault) in [
        ("use luthier_sched::PodInfo;", "bypasses"),
        ("fn f() { ::luthier_fstree::remove(path) }", "bypasses"),
        ("use luthier::{env::Env, kube::Operator};", "no module"),
        ("fn main() { luthier::run_if_asked(); }", "no module"),
        ("use luthier::*;", "no module"),
        ("use luthier::env::{Env, lock};", "hidden"),
        ("use luthier::env as e; fn f() { e::hex(&[]); }", "hidden"),
        ("use luthier::env::*; fn f(_: CancelOnDrop) {}", "hidden"),
        ("type T = luthier::env::Mono;", "deprecated"),
        ("fn f() { worker.for_command_line(); }", "hidden"),
    ] {
        let found = violations(sample);
        let is_reported = found.iter().any(|it| it.contains(fault));
        assert!(is_reported, "{sample}: {found:?}");
    }
}

#[test]
fn code_that_keeps_to_the_front_page_is_accepted() {
    let sample = r#"
        use luthier::{env::*, fleet::{self, containers::Probe}, operator::kube::Api};
        use luthier::testing::Main;
        use luthier_example_job_pool::Job;
        // luthier_env::lock
        fn f(_: fleet::Work<Job>) { mutex.lock(); println!("luthier::kube"); }
    "#;
    assert_eq!(violations(sample), [""; 0]);
}

#[test]
fn normal_dependency_on_an_inner_crate_is_rejected() {
    let package = json!({ "dependencies": [
        { "name": "luthier", "path": "core/cluster" },
        { "name": "luthier-env", "path": "core/env" },
        { "name": "luthier-lab", "path": "xtask/lab", "kind": "dev" },
        { "name": "tokio" },
    ] });
    assert_eq!(inner_dependencies(&package), ["luthier-env"]);
}
