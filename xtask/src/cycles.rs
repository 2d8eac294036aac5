//! Tests that the top-level modules of each crate do not import each other in a cycle.
//!
//! An import is any path that starts with `crate` or `super`. A name that the crate root re-exports
//! counts for the module that defines it. Test-only code and re-exports from `compat` do not count.

pub(crate) mod source;

use source::{Source, Use};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

/// The one crate with cycles. Its modules add methods to `TestCluster` and its builder, which in
/// turn hold their state.
const TEST_KIT: &str = "core/testing/src/lib.rs";

/// For each module, the modules that it imports from, with the names.
type Graph = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

fn graph(source: &Source) -> Graph {
    let mut graph = Graph::new();
    let exports = root_names(source);
    for import in &source.uses {
        let Some(from) = import.module.first() else {
            continue;
        };
        let Some([first, rest @ ..]) = import.absolute() else {
            continue;
        };
        let names = match first.as_str() {
            "*" => source.words[from].iter().collect(),
            _ => vec![first],
        };
        for name in names {
            let to = exports.get(name.as_str()).filter(|to| *to != from);
            if let Some(to) = to.filter(|to| !(import.is_export && **to == "compat")) {
                let edges = graph.entry(from.clone()).or_default();
                let item = rest.first().filter(|_| name == to).unwrap_or(name);
                edges
                    .entry((*to).to_owned())
                    .or_default()
                    .insert(item.clone());
            }
        }
    }
    graph
}

/// Returns the top-level module behind each name in the crate root.
fn root_names(source: &Source) -> BTreeMap<&str, &str> {
    let mut names = BTreeMap::new();
    for import in source.uses.iter().filter(|import| import.module.is_empty()) {
        let Use { path, name, .. } = import;
        let first = path.iter().find(|part| *part != "crate" && *part != "self");
        let Some((module, items)) = first.and_then(|first| source.items.get_key_value(first))
        else {
            continue;
        };
        match name.as_deref() {
            Some("*") => {
                for item in items {
                    names.entry(&**item).or_insert(&**module);
                }
            }
            Some(name) => _ = names.insert(name, &**module),
            None => {}
        }
    }
    names.extend(source.items.keys().map(|module| (&**module, &**module)));
    names
}

fn reaches(graph: &Graph, from: &str, to: &str) -> bool {
    let (mut seen, mut pending) = (BTreeSet::new(), VecDeque::from([from]));
    while let Some(module) = pending.pop_front() {
        let next = graph.get(module).into_iter().flat_map(BTreeMap::keys);
        pending.extend(next.map(String::as_str).filter(|next| seen.insert(*next)));
    }
    seen.contains(to)
}

/// Returns a line for each import that is part of a cycle.
fn cyclic_imports(root: &Path) -> Vec<String> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    lines(&graph(&Source::read(root, &read)))
}

fn lines(graph: &Graph) -> Vec<String> {
    let mut lines = Vec::new();
    for (from, edges) in graph {
        for (to, names) in edges.iter().filter(|(to, _)| reaches(graph, to, from)) {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            lines.push(format!("{from} -> {to}: {}", names.join(", ")));
        }
    }
    lines
}

/// Returns the root file of each library and program in the workspace.
fn crate_roots() -> Vec<PathBuf> {
    let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1"];
    let output = crate::cargo().args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .flat_map(|package| package["targets"].as_array().unwrap())
        .filter(|target| target["kind"][0] == "lib" || target["kind"][0] == "bin")
        .map(|target| target["src_path"].as_str().unwrap().into())
        .collect()
}

#[test]
fn no_crate_has_an_import_cycle_between_top_level_modules() {
    let roots = crate_roots();
    assert!(
        roots
            .iter()
            .any(|root| root.ends_with("core/apiserver/src/lib.rs"))
    );
    let mut report = String::new();
    for root in roots {
        let imports = cyclic_imports(&root);
        if root.ends_with(TEST_KIT) {
            assert!(!imports.is_empty(), "{TEST_KIT} needs no exception");
        } else if !imports.is_empty() {
            report += &format!("{}\n  {}\n", root.display(), imports.join("\n  "));
        }
    }
    assert!(
        report.is_empty(),
        "these imports form cycles; move the shared items down:\n{report}"
    );
}

#[test]
fn cycle_is_found_through_every_form_of_import_and_nothing_else() {
    let root = "mod a; mod b; mod compat; pub use a::{A as Renamed}; pub use a::*;";
    for (b, is_cycle) in [
        ("use crate::a::A;", true),
        ("use crate::{b::{X, Y}, a};", true),
        ("fn f<'x>(c: &'x u8) { '\"'; super::a::f() }", true),
        ("mod inner { use super::super::a; }", true),
        ("mod file;", true),
        ("use crate::Renamed;", true),
        ("use crate::A;", true),
        ("use super::*; fn f(_: Renamed) {}", true),
        ("use crate::compat::Old;", true),
        ("#[cfg(test)] mod tests {} use crate::a;", true),
        ("struct S { #[cfg(test)] x: u8, y: crate::A }", true),
        ("#[cfg(any(test, feature = \"x\"))] use crate::a;", true),
        ("mod inner { use super::a; }", false),
        ("// crate::a\n/* /* */ crate::a */", false),
        ("const S: &str = r#\"\" crate::a \"#;", false),
        ("#[cfg(test)] mod file;", false),
        ("#[cfg(test)] fn f<T, U>() { crate::a::f(); }", false),
        ("pub use crate::compat::Old;", false),
    ] {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "lib.rs" => root,
                "a.rs" => "use crate::b; pub struct A;",
                "b.rs" => b,
                "b/file.rs" | "compat.rs" => "use crate::a;",
                _ => return None,
            };
            Some(text.to_owned())
        };
        let found = lines(&graph(&Source::read(Path::new("lib.rs"), &read)));
        assert_eq!(!found.is_empty(), is_cycle, "{b}: {found:?}");
    }
}
