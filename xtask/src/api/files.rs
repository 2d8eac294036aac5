//! The recorded listings: a directory with one file for each package.

use crate::Outcome;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
};

const HEADER: &str = "# Written by `cargo xtask api --write`.";
const EXTENSION: &str = ".txt";

/// The lines of each package, by its name.
pub(super) type Listings = BTreeMap<String, Vec<String>>;

/// Fails with the differences between the files and `listings`.
pub(super) fn compare(directory: &Path, listings: &Listings) -> Outcome {
    let recorded = read(directory).map_err(|e| format!("{}: {e}", directory.display()))?;
    let packages = BTreeSet::from_iter(recorded.keys().chain(listings.keys()));

    let mut report = String::new();
    for package in packages {
        let fault = match (recorded.get(package), listings.get(package)) {
            (Some(old), Some(new)) if *old == text(new) => continue,
            (Some(old), Some(new)) => format!("differs:\n{}", difference(old, &text(new))),
            (Some(_), None) => "belongs to no published crate\n".to_owned(),
            (None, _) => "is missing\n".to_owned(),
        };
        report += &format!("{}/{package}{EXTENSION} {fault}", directory.display());
    }

    if !report.is_empty() {
        return Err(format!(
            "the public API is not as recorded.\n{report}\
             If that is intended, run `cargo xtask api --write` and commit the files."
        ));
    }
    println!("{} crates have the recorded API", listings.len());
    Ok(())
}

/// Makes the files equal to `listings`.
pub(super) fn write(directory: &Path, listings: &Listings) -> Outcome {
    replace(directory, listings).map_err(|e| format!("{}: {e}", directory.display()))?;
    println!("recorded the API of {} crates", listings.len());
    Ok(())
}

fn replace(directory: &Path, listings: &Listings) -> io::Result<()> {
    let file = |package: &str| directory.join(format!("{package}{EXTENSION}"));

    fs::create_dir_all(directory)?;
    for package in read(directory)?.keys() {
        if !listings.contains_key(package) {
            fs::remove_file(file(package))?;
        }
    }
    for (package, lines) in listings {
        fs::write(file(package), text(lines))?;
    }
    Ok(())
}

/// Returns the text of each file, by the name of its package.
fn read(directory: &Path) -> io::Result<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    if !directory.try_exists()? {
        return Ok(texts);
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(package) = entry.file_name().to_string_lossy().strip_suffix(EXTENSION) {
            texts.insert(package.to_owned(), fs::read_to_string(entry.path())?);
        }
    }
    Ok(texts)
}

fn text(lines: &[String]) -> String {
    let lines = [HEADER].into_iter().chain(lines.iter().map(String::as_str));
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the lines that only `old` has after a `-`, and those that only `new` has after a `+`.
pub(super) fn difference(old: &str, new: &str) -> String {
    let mut report = String::new();
    for (sign, text, other) in [('-', old, new), ('+', new, old)] {
        let common = BTreeSet::from_iter(other.lines());
        for line in text.lines().filter(|line| !common.contains(line)) {
            report += &format!("  {sign} {line}\n");
        }
    }
    if report.is_empty() {
        report += "  only in the order, the repetition or the ends of its lines\n";
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listings(package: &str, lines: &[&str]) -> Listings {
        let lines = lines.iter().map(|line| (*line).to_owned());
        Listings::from([(package.to_owned(), lines.collect())])
    }

    #[test]
    fn changed_line_fails_with_both_forms_and_the_command() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &listings("a", &["fn f()", "fn g()"])).unwrap();

        let changed = listings("a", &["fn f()", "fn g(u8)"]);
        let error = compare(directory.path(), &changed).unwrap_err();
        assert!(error.contains("a.txt differs:\n  - fn g()\n  + fn g(u8)\nIf"));
        assert!(error.contains("`cargo xtask api --write`"));
    }

    #[test]
    fn stale_and_missing_files_fail_until_they_are_written() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &listings("old", &[])).unwrap();

        let renamed = listings("new", &[]);
        let error = compare(directory.path(), &renamed).unwrap_err();
        assert!(error.contains("new.txt is missing"));
        assert!(error.contains("old.txt belongs to no published crate"));

        write(directory.path(), &renamed).unwrap();
        assert_eq!(compare(directory.path(), &renamed), Ok(()));
    }

    #[test]
    fn missing_directory_or_unsorted_file_fails() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("api");
        let sorted = listings("a", &["fn f()", "fn g()"]);
        assert!(compare(&directory, &sorted).is_err());

        write(&directory, &listings("a", &["fn g()", "fn f()"])).unwrap();
        assert!(compare(&directory, &sorted).unwrap_err().contains("order"));
    }
}
