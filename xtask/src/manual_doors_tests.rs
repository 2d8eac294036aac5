//! Holds the README and the manual to the modules of the facade's front page.

use crate::{doors_tests::violations, process::root};
use luthier_lab::manual::{block, blocks, pages};
use std::fs;

/// Returns whether a page teaches the present API. The others may name the paths of a release.
fn teaches(page: &str) -> bool {
    page == "README.md" || (page.starts_with("docs/") && page != "docs/operate/upgrading.md")
}

#[test]
fn rust_blocks_use_only_the_front_page_of_the_facade() {
    let mut blocks = blocks();
    blocks.retain(|block| teaches(&block.page) && block.language.starts_with("rust"));
    assert!(blocks.len() > 50, "the pages' format has changed");

    let mut found = vec![];
    for block in blocks {
        for violation in violations(&block.text) {
            found.push(format!("{}: {violation}", block.page));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn paths_into_the_facade_in_prose_start_at_its_front_page() {
    let mut found = vec![];
    for page in pages().into_iter().filter(|page| teaches(page)) {
        let text = fs::read_to_string(root().join(&page)).unwrap();
        let prose: String = text.split("```").step_by(2).collect();
        let spans = prose.split('`').skip(1).step_by(2);

        for span in spans.filter(|span| span.starts_with("luthier::")) {
            found.extend(violations(span).iter().map(|it| format!("{page}: {it}")));
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn tutorial_depends_only_on_the_feature_of_its_door() {
    for (tutorial, door) in [
        ("orchestrator", "program"),
        ("operator", "operator"),
        ("embedding", "cluster"),
    ] {
        let lines = block(&format!("{tutorial}-dependencies")).lines();
        let facade = lines.iter().find(|line| line.starts_with("luthier = "));

        let expected = format!("default-features = false, features = [\"{door}\"] }}");
        assert!(facade.unwrap().ends_with(&expected), "{tutorial}");
    }
}
