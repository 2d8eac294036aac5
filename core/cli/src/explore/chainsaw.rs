//! Recognizes the tests of Chainsaw, whose numbered files would be misread as kuttl's steps.

use super::{
    document::{self, Field, Problems, entries},
    object::group_of,
    steps::is_manifest,
};
use serde_json::Value;
use std::{fs, path::Path};

pub(super) const GROUP: &str = "chainsaw.kyverno.io";
pub(super) const REFUSAL: &str = "Chainsaw's tests are not supported; write the steps in kuttl's \
    layout, in a folder of their own";
/// The names by which Chainsaw finds a test and its configuration, whatever they hold.
const FILE_NAMES: [&str; 4] = [
    "chainsaw-test.yaml",
    "chainsaw-test.yml",
    ".chainsaw.yaml",
    ".chainsaw.yml",
];
/// Chainsaw looks for tests in all folders below the one that it is given.
const MAX_FOLDER_DEPTH: usize = 8;

/// Returns the file and line of the first object of Chainsaw in `folder` or below it.
pub(super) fn find_below(folder: &Path) -> Option<String> {
    find(folder, MAX_FOLDER_DEPTH)
}

/// Returns the file and line of the first object of Chainsaw directly in `folder`.
pub(super) fn find_in(folder: &Path) -> Option<String> {
    find(folder, 0)
}

/// Refuses the expressions in an expected object, which would be compared as text. Chainsaw also
/// runs folders of numbered files, where nothing else gives it away.
pub(super) fn refuse_expressions(field: &Field<'_>) {
    match field.value {
        Value::String(text) if text.starts_with("($") && text.ends_with(')') => {
            field.refuse(REFUSAL);
        }
        Value::Array(_) => field.items().iter().for_each(refuse_expressions),
        Value::Object(fields) => {
            for key in fields.keys() {
                if key.starts_with(['(', '~']) {
                    field.get(key).refuse(REFUSAL);
                } else {
                    refuse_expressions(&field.get(key));
                }
            }
        }
        _ => {}
    }
}

fn find(folder: &Path, depth: usize) -> Option<String> {
    let mut named = FILE_NAMES.iter().map(|name| folder.join(name));
    if let Some(file) = named.find(|file| file.is_file()) {
        return place_in(&file).or_else(|| Some(format!("{}:1", file.display())));
    }

    // The reader of the steps reports what it needs and cannot read.
    let entries = entries(folder, &Problems::default());
    let mut files = entries.iter().filter(|path| is_manifest(path));
    files.find_map(|file| place_in(file)).or_else(|| {
        let depth = depth.checked_sub(1)?;
        let is_folder = |path: &Path| path.symlink_metadata().is_ok_and(|it| it.is_dir());
        let mut folders = entries.iter().filter(|path| is_folder(path));
        folders.find_map(|folder| find(folder, depth))
    })
}

fn place_in(file: &Path) -> Option<String> {
    let text = fs::read(file).and_then(|bytes| luthier_env::decode_text(&bytes));
    if !text.is_ok_and(|text| text.contains(GROUP)) {
        return None;
    }
    let problems = Problems::default();
    let documents = document::read(file, &problems);
    let mut roots = documents.iter().map(|it| it.root(&problems));
    let object = roots.find(|root| group_of(root.value) == GROUP)?;
    Some(object.get("apiVersion").place())
}
