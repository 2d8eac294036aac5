//! `cargo xtask platforms`: checks what the manual's table claims for macOS and Windows.

mod table;
mod toolchain;
mod wine;

use crate::{Outcome, process::root};
use serde_json::Value;
use std::fs;
use table::{Cell, Claim};
use toolchain::Toolchain;

const PAGE: &str = "docs/reference/platforms.md";

/// Checks every cell, or those whose system or package contains the argument.
pub(crate) fn run(args: &[String]) -> Outcome {
    let filter = match args {
        [] => "",
        [text] if !text.starts_with('-') => text,
        _ => return Err("usage: cargo xtask platforms [TEXT]".to_owned()),
    };
    let mut cells = read_cells()?;
    cells.retain(|cell| cell.system.contains(filter) || cell.package.contains(filter));
    if cells.is_empty() {
        return Err(format!(
            "{PAGE} has no system or package with `{filter}` to check"
        ));
    }

    let toolchain = Toolchain::find()?;
    let mut failures = vec![];
    for cell in &cells {
        let outcome = check(&toolchain, cell);
        println!("{cell}: {}", if outcome.is_ok() { "ok" } else { "FAILED" });
        failures.extend(outcome.err().map(|why| format!("{cell}: {why}")));
    }

    if failures.is_empty() {
        Ok(())
    } else {
        Err(format!("{PAGE} does not hold:\n{}", failures.join("\n")))
    }
}

fn read_cells() -> Result<Vec<Cell>, String> {
    let page = fs::read_to_string(root().join(PAGE)).map_err(|e| e.to_string());
    let cells = page.and_then(|page| table::parse(&page));
    cells.map_err(|why| format!("{PAGE}: {why}"))
}

fn check(toolchain: &Toolchain, cell: &Cell) -> Outcome {
    for features in &cell.feature_sets {
        let mut cargo = toolchain.cargo("check", cell.target);
        cargo.args(["--locked", "--keep-going", "--message-format=json"]);
        cargo.args(["--package", &cell.package]);
        cargo.args(["--no-default-features", "--features", features]);
        // ring and psm compile C and assembly, which a type check does not link.
        for tool in ["CC", "AR"] {
            cargo.env(format!("{tool}_{}", cell.target), "true");
        }
        let output = cargo.output().map_err(|e| format!("cargo: {e}"))?;

        let diagnostics = diagnostics(&String::from_utf8_lossy(&output.stdout));
        if !holds(cell.claim, features, output.status.success(), &diagnostics) {
            return Err(format!(
                "with the features [{features}], the check ended with {}\n{}{}",
                output.status,
                diagnostics.concat(),
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }

    if cell.claim == Claim::TestedUnderWine {
        wine::test(toolchain, &cell.package)?;
    }
    Ok(())
}

/// Returns the text of each error and warning among cargo's JSON messages.
fn diagnostics(messages: &str) -> Vec<String> {
    let text_of = |line| {
        let message = &serde_json::from_str::<Value>(line).ok()?["message"];
        // A failure note only refers to the explanations of the errors.
        let text = message["rendered"].as_str()?;
        (message["level"] != "failure-note").then(|| text.to_owned())
    };
    messages.lines().filter_map(text_of).collect()
}

/// Returns whether the result of a type check with `features` agrees with a claim.
fn holds(claim: Claim, features: &str, has_compiled: bool, diagnostics: &[String]) -> bool {
    match claim {
        Claim::TypeChecked | Claim::TestedUnderWine => has_compiled && diagnostics.is_empty(),
        Claim::Refused => {
            let names_feature = |error: &str| error.contains(&format!("feature `{features}`"));
            !has_compiled && matches!(diagnostics, [only] if names_feature(only))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes;

    #[test]
    fn manuals_table_names_existing_packages_and_features() {
        let metadata = changes::metadata(&root()).unwrap();
        let packages = metadata["packages"].as_array().unwrap();

        for cell in read_cells().unwrap() {
            let package = packages.iter().find(|it| it["name"] == *cell.package);
            let known = &package.unwrap_or_else(|| panic!("{cell}"))["features"];
            let sets = cell.feature_sets.iter();
            for feature in sets.flat_map(|set| set.split_terminator(',')) {
                assert!(known[feature].is_array(), "{cell}: {feature}");
            }
        }
    }

    #[test]
    fn type_check_fails_on_a_warning_and_on_a_failure_without_diagnostics() {
        let warning = ["warning: unused import".to_owned()];

        assert!(holds(Claim::TypeChecked, "", true, &[]));
        assert!(!holds(Claim::TypeChecked, "", true, &warning));
        assert!(!holds(Claim::TypeChecked, "", false, &[]));
    }

    #[test]
    fn refusal_holds_only_with_one_error_that_names_the_feature() {
        let errors = ["the feature `a` needs Linux", "unresolved import"].map(str::to_owned);

        assert!(holds(Claim::Refused, "a", false, &errors[..1]));
        assert!(!holds(Claim::Refused, "a", false, &errors[1..]));
        assert!(!holds(Claim::Refused, "a", false, &errors));
        assert!(!holds(Claim::Refused, "a", true, &[]));
    }
}
