//! The manual's table of parts and systems.

use std::fmt;

pub(super) const MACOS_TARGET: &str = "aarch64-apple-darwin";
pub(super) const WINDOWS_TARGET: &str = "x86_64-pc-windows-msvc";

const HEADER: &str = "| part | package | sets of features | Linux | macOS | Windows |";

/// A claim about one package on one system.
#[derive(Debug)]
pub(super) struct Cell {
    pub(super) package: String,
    /// Each is a value for `--features`.
    pub(super) feature_sets: Vec<String>,
    pub(super) system: &'static str,
    pub(super) target: &'static str,
    pub(super) claim: Claim,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Claim {
    TypeChecked,
    TestedUnderWine,
    Refused,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let claim = match self.claim {
            Claim::TypeChecked => "type-checked",
            Claim::TestedUnderWine => "tested under Wine",
            Claim::Refused => "refused",
        };
        write!(
            f,
            "{}: {} {:?} is {claim}",
            self.system, self.package, self.feature_sets
        )
    }
}

/// Returns the cells that claim something for macOS or Windows. The merge check tests Linux.
pub(super) fn parse(page: &str) -> Result<Vec<Cell>, String> {
    let (_, rest) = page
        .split_once(HEADER)
        .ok_or_else(|| format!("no table starts with `{HEADER}`"))?;
    // The rows follow the end of the header's line, and the line of dashes.
    let rows = rest.lines().skip(2).take_while(|line| !line.is_empty());

    let mut cells = vec![];
    for row in rows {
        let columns = Vec::from_iter(row.split('|').map(str::trim));
        let ["", _, package, features, "tested", macos, windows, ""] = columns[..] else {
            return Err(format!(
                "expected six columns, with `tested` for Linux: {row}"
            ));
        };

        for (system, target, text) in [
            ("macOS", MACOS_TARGET, macos),
            ("Windows", WINDOWS_TARGET, windows),
        ] {
            let claim = match text {
                "no" => continue,
                "type-checked" => Claim::TypeChecked,
                "tested under Wine" if target == WINDOWS_TARGET => Claim::TestedUnderWine,
                "refused" => Claim::Refused,
                _ => return Err(format!("nothing checks `{text}` for {system}: {row}")),
            };
            cells.push(Cell {
                package: package.trim_matches('`').to_owned(),
                feature_sets: features.split(", ").map(feature_set).collect(),
                system,
                target,
                claim,
            });
        }
    }
    Ok(cells)
}

fn feature_set(text: &str) -> String {
    match text {
        "none" => String::new(),
        list => list.trim_matches('`').to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_row(row: &str) -> Result<Vec<Cell>, String> {
        parse(&format!("Text.\n\n{HEADER}\n|---|\n{row}\n\n| other |\n"))
    }

    #[test]
    fn row_gives_a_cell_for_each_system_with_a_claim() {
        let cells = parse_row("| a part | `a` | none, `b,c` | tested | no | refused |").unwrap();

        let lines = Vec::from_iter(cells.iter().map(Cell::to_string));
        assert_eq!(lines, [r#"Windows: a ["", "b,c"] is refused"#]);
    }

    #[test]
    fn claim_that_nothing_checks_is_rejected() {
        for row in [
            "| a part | `a` | none | tested | tested | no |",
            "| a part | `a` | none | tested | tested under Wine | no |",
            "| a part | `a` | none | type-checked | no | no |",
            "| a part | `a` | none | tested | no |",
        ] {
            assert!(parse_row(row).is_err(), "{row}");
        }
    }
}
