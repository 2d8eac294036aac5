//! The results of the parts of `--full`, in `target/full/COMMIT/PART`.

use crate::{Outcome, process::capture};
use serde_json::{Value, json};
use std::{
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

/// The results on the commit that a checkout had when this was opened.
#[derive(Debug)]
pub(super) struct Record {
    checkout: PathBuf,
    /// The commit, or the reason why the files are not those of one.
    commit: Result<String, String>,
}

impl Record {
    pub(super) fn open(checkout: &Path) -> Self {
        Self {
            checkout: checkout.to_owned(),
            commit: clean_commit(checkout),
        }
    }

    /// Runs a part, and records its result if the checkout was at the commit before and after.
    #[expect(clippy::disallowed_methods, reason = "measures a real duration")]
    pub(super) fn run(&self, part: &str, work: impl FnOnce() -> Outcome) -> Outcome {
        let Some(file) = self.file(part) else {
            return work();
        };
        self.check_unchanged()?;
        // An interrupted run must not leave an earlier pass.
        write(&file, &json!({}))?;

        let started = Instant::now();
        let outcome = work();
        let seconds = started.elapsed().as_secs();

        let result = json!({ "passed": outcome.is_ok(), "seconds": seconds });
        let recorded = self.check_unchanged().and_then(|()| write(&file, &result));
        outcome.and(recorded)
    }

    pub(super) fn has_passed(&self, part: &str) -> bool {
        self.read(part)["passed"] == true
    }

    pub(super) fn describe(&self, part: &str) -> String {
        let result = self.read(part);
        match result["passed"].as_bool() {
            Some(true) => format!("passed in {} s", result["seconds"]),
            Some(false) => format!("FAILED after {} s", result["seconds"]),
            None => "no result".to_owned(),
        }
    }

    fn check_unchanged(&self) -> Outcome {
        if clean_commit(&self.checkout) == self.commit {
            return Ok(());
        }
        Err("the checkout has changed during the run, so no result counts".to_owned())
    }

    /// Returns null for a missing or damaged file, whose part then runs again.
    fn read(&self, part: &str) -> Value {
        let bytes = self.file(part).and_then(|file| fs::read(file).ok());
        serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
    }

    fn file(&self, part: &str) -> Option<PathBuf> {
        let commit = self.commit.as_ref().ok()?;
        Some(self.checkout.join("target/full").join(commit).join(part))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.commit {
            Ok(commit) => write!(f, "commit {commit}"),
            Err(why) => write!(f, "results are not recorded: {why}"),
        }
    }
}

fn clean_commit(checkout: &Path) -> Result<String, String> {
    if !checkout.join(".git").exists() {
        return Err("this is not a git checkout".to_owned());
    }
    if !git(
        checkout,
        &["status", "--porcelain", "--untracked-files=normal"],
    )?
    .is_empty()
    {
        return Err("the checkout has uncommitted changes".to_owned());
    }
    Ok(git(checkout, &["rev-parse", "HEAD"])?.trim().to_owned())
}

fn git(checkout: &Path, args: &[&str]) -> Result<String, String> {
    capture(Command::new("git").args(args).current_dir(checkout))
}

fn write(file: &Path, result: &Value) -> Outcome {
    fs::create_dir_all(file.with_file_name(""))
        .and_then(|()| fs::write(file, result.to_string()))
        .map_err(|e| format!("{}: {e}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_repository::Repository;

    fn has_passed(repository: &Repository) -> bool {
        Record::open(&repository.path()).has_passed("api")
    }

    fn run(repository: &Repository, work: impl FnOnce() -> Outcome) -> Outcome {
        Record::open(&repository.path()).run("api", work)
    }

    #[test]
    fn pass_holds_only_for_its_part_and_the_unchanged_commit() {
        let repository = Repository::new();
        run(&repository, || Ok(())).unwrap();
        assert!(has_passed(&repository));
        assert!(!Record::open(&repository.path()).has_passed("merge"));

        repository.write("new", "");
        run(&repository, || Ok(())).unwrap();
        assert!(!has_passed(&repository));
        repository.commit();
        assert!(!has_passed(&repository));
    }

    #[test]
    fn unfinished_or_failed_run_removes_an_earlier_pass() {
        let repository = Repository::new();
        run(&repository, || Ok(())).unwrap();

        let outcome = run(&repository, || {
            assert!(!has_passed(&repository));
            Err("broken".to_owned())
        });
        assert_eq!(outcome.unwrap_err(), "broken");
        assert!(!has_passed(&repository));
    }

    #[test]
    fn run_during_which_a_file_changes_does_not_pass() {
        let repository = Repository::new();
        let outcome = run(&repository, || {
            repository.write("new", "");
            Ok(())
        });
        assert!(outcome.unwrap_err().contains("has changed"));

        fs::remove_file(repository.path().join("new")).unwrap();
        assert!(!has_passed(&repository));
    }
}
