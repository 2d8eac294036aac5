//! Edits the sample, and lists it with the real rustdoc.

use super::sample;
use crate::release_checks::runs_oldest_rust;

/// Returns the differences after each first text of `edits` is replaced by the second.
///
/// Returns `None` with a later toolchain that cannot list the sample at all. The merge check reports
/// that as a skip, which a test cannot.
fn differences(edits: &[(&str, &str)]) -> Option<String> {
    if !runs_oldest_rust() && sample::probe().is_err() {
        return None;
    }
    let sources = [
        include_str!("sample/facade.rs"),
        include_str!("sample/part.rs"),
    ];
    for (old, _) in edits {
        assert!(sources.iter().any(|source| source.contains(old)), "{old}");
    }

    let edit = |source: &str| {
        let edits = edits.iter();
        edits.fold(source.to_owned(), |text, (old, new)| text.replace(old, new))
    };
    Some(sample::differences(edit).unwrap())
}

/// Asserts that the edits change exactly the `expected` lines, each after its `-` or `+`.
fn assert_differences(edits: &[(&str, &str)], expected: &[&str]) {
    if let Some(report) = differences(edits) {
        assert_eq!(Vec::from_iter(report.lines().map(str::trim)), expected);
    }
}

#[test]
fn sample_has_its_known_listing() {
    assert_differences(&[], &[]);
}

#[test]
fn private_changes_leave_the_listing_of_the_crate_and_its_dependents_unchanged() {
    let moved = "pub use moved::Id;\nmod moved { pub struct Id(pub u64); }\nmod compat {";
    let edits = [
        ("detail", "inner"),
        ("pub struct Id(pub u64);", ""),
        ("mod compat {", moved),
        ("A value with its key.", "Other words."),
        ("Unreachable", "Unused"),
        ("1024", "2048"),
        ("pub(crate) cached: bool", "other: String, more: u8"),
        ("Unnamed(pub u8, u8)", "Unnamed(pub u8, u16, u32)"),
        ("fn helper(&self) {}", "pub(crate) fn other(self) {}"),
        ("new(value: T) -> Self", "new(other: T) -> Entry<T>"),
        ("by: Duration", "by: core::time::Duration"),
        ("{ $($field:ident),* }", "{\n$( $field:ident ),*\n}"),
    ];
    assert_differences(&edits, &[]);
}

#[test]
fn new_and_removed_items_are_differences_even_if_hidden_or_generated() {
    let edits = [
        ("pub mod kit {", "pub mod kit { pub fn extra() {}"),
        ("Generated { field }", "Generated { field, other }"),
        ("pub const RETRIES: u32 = 3;", ""),
    ];
    let expected = [
        "- const Error::RETRIES: u32",
        "+ field Generated::other: u8",
        "+ fn kit::extra() #[hidden]",
    ];
    assert_differences(&edits, &expected);
}

#[test]
fn changed_signature_default_or_mark_is_a_difference() {
    let edits = [
        ("source: std::io::Error", "source: std::fmt::Error"),
        ("fn close(self: Arc<Self>) {}", "fn close(&self) {}"),
        ("pub static", "#[doc(hidden)] pub static"),
    ];
    let expected = [
        "- static NAMES: [&str; 2]",
        "- fn Store::close(self: std::Arc<Self>) #[provided]",
        "- field journal::Error::source: std::io::Error",
        "+ static NAMES: [&str; 2] #[hidden]",
        "+ fn Store::close(&self) #[provided]",
        "+ field journal::Error::source: std::Error",
    ];
    assert_differences(&edits, &expected);
}

#[test]
fn reexport_that_leads_to_a_namesake_is_a_difference() {
    let expected = [
        "- use door::JournalError = part::journal::Error",
        "+ use door::JournalError = part::Error",
    ];
    assert_differences(&[("journal::Error as", "Error as")], &expected);
}
