//! Checks that the manual agrees with the repository.

use crate::process::root;
use luthier_lab::manual::pages;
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
    let is_test_name = |span: &&str| {
        let is_other = |c: char| c.is_ascii_uppercase() || matches!(c, '/' | ' ');
        span.matches('_').count() >= 2 && !span.contains(is_other)
    };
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
    let folders = ["core", "net", "runtime", "sched", "store"];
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

fn read(page: impl AsRef<Path>) -> String {
    fs::read_to_string(root().join(page)).unwrap()
}

/// Returns the pages of the book, without its table of contents.
fn chapters() -> Vec<String> {
    let mut chapters = pages();
    chapters.retain(|page| page.starts_with("docs/") && page != "docs/SUMMARY.md");
    chapters
}

/// Returns a page without its code blocks.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns the anchors of a page's headings, as mdBook and GitHub derive them.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).lines().filter(|line| line.starts_with('#')) {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase();
        anchor.retain(|c| c.is_alphanumeric() || " -_".contains(c));
        let anchor = anchor.replace(' ', "-");

        // A repeated heading gets a number.
        let mut unique = anchor.clone();
        let mut repeats = 0;
        while !anchors.insert(unique) {
            repeats += 1;
            unique = format!("{anchor}-{repeats}");
        }
    }
    anchors
}

#[test]
fn anchors_lose_punctuation_and_are_numbered_when_repeated() {
    let page = "# A pod's `life`\n```sh\n# comment\n```\n## Limits\n### Limits\n";
    let anchors = Vec::from_iter(anchors(page));
    assert_eq!(anchors, ["a-pods-life", "limits", "limits-1"]);
}

/// Returns the targets of the links in `text`, other than URLs.
fn local_links(text: &str) -> impl Iterator<Item = &str> {
    let links = text.split("](").skip(1).filter_map(|t| t.split(')').next());
    links.filter(|link| !link.contains("://"))
}

#[test]
fn every_link_leads_to_a_file_and_every_anchor_to_a_heading() {
    let mut broken = vec![];
    for page in pages() {
        for link in local_links(&prose(&read(&page))) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let mut target = root().join(&page);
            if !file.is_empty() {
                target.set_file_name(file);
            }

            let exists = target.exists();
            if !exists || (!anchor.is_empty() && !anchors(&read(target)).contains(anchor)) {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Returns whether a link that works in the repository is dead in the built book. That has only
/// the files of `docs`, and mdBook renames a `README.md` without changing the links to it.
fn is_dead_in_book(page: &str, link: &str) -> bool {
    let folders_below_docs = page.matches('/').count() - 1;
    link.matches("../").count() > folders_below_docs || link.contains("README.md")
}

#[test]
fn link_out_of_docs_or_to_a_readme_is_dead_in_the_book() {
    assert!(is_dead_in_book("docs/README.md", "../CHANGELOG.md"));
    assert!(is_dead_in_book("docs/sdk/traits.md", "../../examples"));
    assert!(is_dead_in_book("docs/sdk/traits.md", "../README.md#start"));
    assert!(!is_dead_in_book("docs/sdk/traits.md", "../operate/nat.md"));
}

#[test]
fn every_link_of_a_chapter_works_in_the_built_book() {
    let mut dead = vec![];
    for page in chapters() {
        for link in local_links(&prose(&read(&page))) {
            if is_dead_in_book(&page, link) {
                dead.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(
        dead.is_empty(),
        "name these files in backticks instead of linking to them: {dead:#?}"
    );
}

#[test]
fn every_page_that_the_code_names_exists() {
    let folders = ["core", "examples", "net", "runtime", "sched", "store"];
    let code = folders.map(|f| read_all(&root().join(f), "rs")).concat();
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"./-".contains(c);
    let missing: BTreeSet<_> = code
        .lines()
        .filter(|line| line.contains("docs/"))
        .flat_map(|line| line.split(is_separator))
        .map(|word| word.trim_matches(['.', '/']))
        .filter(|word| word.starts_with("docs/") && !root().join(word).exists())
        .collect();
    assert!(missing.is_empty(), "no such pages: {missing:?}");
}

#[test]
fn summary_lists_every_page() {
    let summary = read("docs/SUMMARY.md");
    let mut missing = chapters();
    missing.retain(|page| !summary.contains(&page.replacen("docs/", "](", 1)));
    assert!(missing.is_empty(), "docs/SUMMARY.md lacks {missing:?}");
}

/// `every_code_block_is_claimed_by_a_test` makes sure that a test takes the example.
#[test]
fn page_of_a_feature_opens_with_an_example() {
    let mut pages = chapters();
    pages.retain(|page| page.starts_with("docs/features/"));
    assert!(pages.len() > 10, "the pages have moved");

    pages.retain(|page| !read(page).split("\n## ").next().unwrap().contains("```"));
    assert!(
        pages.is_empty(),
        "no example before the first section: {pages:?}"
    );
}
