//! Checks that the manual agrees with the repository.

use crate::process::root;
use std::{collections::BTreeSet, fs, path::Path};

/// Returns the text of every file below `directory` whose name ends in `extension`.
pub(crate) fn read_all(directory: &Path, extension: &str) -> String {
    let mut text = String::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            text += &read_all(&path, extension);
        } else if path.extension().is_some_and(|e| e == extension) {
            text += &fs::read_to_string(path).unwrap();
        }
    }
    text
}

#[test]
fn every_test_that_the_threat_model_cites_exists() {
    let folders = ["core", "examples", "net", "runtime", "sched", "store"];
    let code = folders.map(|f| read_all(&root().join(f), "rs")).concat();
    let page = fs::read_to_string(root().join("docs/operate/security.md")).unwrap();
    let is_test_name = |span: &&str| span.matches('_').count() >= 2 && !span.contains(['/', ' ']);
    let cited: Vec<_> = page
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(is_test_name)
        .collect();
    assert!(cited.len() > 50, "the page's format has changed");
    let is_missing = |name: &&&str| !code.contains(&format!("fn {name}("));
    let missing: Vec<_> = cited.iter().filter(is_missing).collect();
    assert!(missing.is_empty(), "no such tests: {missing:?}");
}

/// Returns the words of `text` that have the form of an annotation or a label of Luthier. A key
/// whose name is computed ends at its `/`.
fn own_keys(text: &str) -> BTreeSet<&str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"./-_".contains(c);
    let lines = text.lines().filter(|line| line.contains("luthier"));
    lines
        .flat_map(|line| line.split(is_separator))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| is_own_key(word))
        .collect()
}

fn is_own_key(word: &str) -> bool {
    let Some((domain, name)) = word.split_once('/') else {
        return false;
    };
    let is_path_or_version = name.contains('/') || name.starts_with("v1");
    let is_own = match domain {
        "luthier" => name.starts_with(char::is_lowercase),
        "example.luthier.dev" => false,
        _ => domain.ends_with("luthier.dev"),
    };
    is_own && !is_path_or_version
}

#[test]
fn every_annotation_and_label_of_luthier_is_in_the_table() {
    const STORE_KEYS: [&str; 3] = [
        "luthier/masterleases",
        "luthier/nodeports",
        "luthier/timelines",
    ];
    const CACHE_INDEXES: [&str; 4] = [
        "luthier/claim",
        "luthier/label",
        "luthier/selector",
        "luthier/uid",
    ];
    let folders = [
        "core",
        "examples/cluster/src",
        "net",
        "runtime",
        "sched",
        "store",
    ];
    let code = folders.map(|f| read_all(&root().join(f), "rs")).concat();
    let page = fs::read_to_string(root().join("docs/reference/annotations.md")).unwrap();
    let listed = own_keys(&page);
    let mut used = own_keys(&code);

    let outdated = Vec::from_iter(listed.difference(&used));
    assert!(outdated.is_empty(), "no such keys: {outdated:?}");

    used.retain(|key| {
        let prefix = key.split_inclusive('/').next().unwrap();
        let is_other_name = STORE_KEYS.contains(key) || CACHE_INDEXES.contains(key);
        !listed.contains(key) && !listed.contains(prefix) && !is_other_name
    });
    assert!(
        used.is_empty(),
        "decide who may set {used:?} and what that can cause, and add it to docs/reference/annotations.md"
    );
}

#[test]
fn readme_links_every_page_and_no_link_is_broken() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    for page in luthier_lab::manual::pages() {
        let is_linked = page == "README.md" || readme.contains(&format!("({page})"));
        assert!(is_linked, "the README lacks ({page})");
        let page = root().join(page);
        let text = fs::read_to_string(&page).unwrap();
        let targets = text
            .split("](")
            .skip(1)
            .filter_map(|t| t.split([')', '#']).next());
        for target in targets.filter(|target| !target.contains("://")) {
            let exists = page.with_file_name("").join(target).exists();
            assert!(exists, "{} links to {target}", page.display());
        }
    }
}
