//! Checks that the rules which several components apply are not written a second time.

use crate::process::root;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// A piece of code that a new copy of a rule would contain, and the function to call instead.
const TELLTALES: [(&str, &str); 8] = [
    (r#"restart_policy.as_deref()==Some("Always")"#, "is_sidecar"),
    (r#"&["restartPolicy"])=="Always""#, "is_sidecar"),
    (".overhead.as_ref()", "pod_totals"),
    (r#""Burstable""#, "qos_class"),
    (":&Toleration,taint:&Taint)->bool", "tolerates"),
    ("node_selector_terms.iter().any(", "selects_node"),
    ("namepartmust", "name::qualified"),
    (
        "b.is_ascii_lowercase()||b.is_ascii_digit()||b==b'-'",
        "name::is_label",
    ),
];

/// The directories that hold the rules.
const HOMES: [&str; 2] = ["core/apimachinery", "core/kube/src/rules"];

/// Returns the Rust files below `top`, apart from those of tests.
fn product_files(top: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(top).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if name.contains("tests") || name.starts_with("test_") {
            continue;
        }

        if entry.path().is_dir() {
            files.extend(product_files(&entry.path()));
        } else if name.ends_with(".rs") {
            files.push(entry.path());
        }
    }
    files
}

#[test]
fn shared_rules_have_no_second_copy() {
    let root = root();
    let folders = ["core", "net", "runtime", "sched"];
    let mut copies = Vec::new();
    for file in folders
        .iter()
        .flat_map(|top| product_files(&root.join(top)))
    {
        if HOMES.iter().any(|home| file.starts_with(root.join(home))) {
            continue;
        }

        let code: String = fs::read_to_string(&file)
            .unwrap()
            .split_whitespace()
            .collect();
        let product = code.split("#[cfg(test)]modtests{").next().unwrap();
        for (telltale, rule) in TELLTALES {
            if product.contains(telltale) {
                copies.push(format!("{}: call `{rule}`", file.display()));
            }
        }
    }
    assert!(copies.is_empty(), "see {HOMES:?}: {copies:#?}");
}
