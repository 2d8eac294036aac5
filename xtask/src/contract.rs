//! `cargo xtask contract`: runs the contract tests of every trait implementation and prints the
//! results as tables.
//!
//! A test reports a result on stderr as `CLAUSE trait | implementation | result | test case`. The
//! implementation `liar` is deliberately faulty: it violates exactly that test case, which shows
//! that the case can fail.

use crate::{
    Outcome,
    process::{is_root, root},
    tools,
};
use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

/// Crates that run contract tests. These tests have `contract` in their names.
const PACKAGES: &[&str] = &[
    "luthier-core",
    "luthier-store",
    "luthier-store-raft",
    "luthier-store-etcd",
    "luthier-store-postgres",
    "luthier-sched",
    "luthier-runtime",
    "luthier-runtime-oci",
    "luthier-runtime-cri",
    "luthier-runtime-docker",
    "luthier-net",
    "luthier-net-cni",
    "luthier-net-linux",
    "luthier-net-wireguard",
    "luthier-example-own-loop",
    "luthier-example-redb-journal",
    "luthier-example-custom-orchestrator",
];
/// The implementation name under which tests report a deliberately faulty implementation.
const FAULTY: &str = "liar";
const TABLE_COLUMNS: usize = 80;
/// Minimum width of the column of test case names, even if the table then exceeds its width.
const MIN_NAME_COLUMNS: usize = 40;

pub(crate) fn run(args: &[String]) -> Outcome {
    if !matches!(args, [] | [_]) || args.iter().any(|a| a != "--table") {
        return Err("usage: cargo xtask contract [--table]".to_owned());
    }
    let mut skipped = vec![];
    let mut command = crate::cargo();
    command.args(["test", "--no-fail-fast"]);
    if is_root() {
        tools::install();
        // Unlike `--tests`, a pattern also selects the system tests.
        command.args(["--lib", "--test=*"]);
    } else {
        skipped.push("the implementations in system tests: they need root".to_owned());
        command.arg("--tests");
    }
    for package in PACKAGES {
        command.args(["--package", package]);
    }
    command.args(["--", "--nocapture", "contract"]);
    let mut child = command
        .current_dir(root())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| e.to_string())?;
    let lines = BufReader::new(child.stderr.take().expect("stderr should be piped")).lines();
    let mut contracts = vec![];
    for line in lines.map_while(Result::ok) {
        if let Some(case) = line.strip_prefix("CLAUSE ") {
            record(&mut contracts, case).ok_or_else(|| format!("malformed CLAUSE line: {line}"))?;
        } else if let Some(what) = line.strip_prefix("SKIPPED ") {
            skipped.push(what.to_owned());
        } else {
            eprintln!("{line}");
        }
    }
    let status = child.wait().map_err(|e| e.to_string())?;
    skipped.sort_unstable();
    skipped.dedup();

    let mut unproven = vec![];
    for contract in &contracts {
        println!("{}", contract.table());
        let without_fault = contract
            .cases
            .iter()
            .filter(|c| c.result_of(FAULTY).is_none());
        unproven.extend(without_fault.map(|c| format!("{}: {}", contract.name, c.name)));
    }
    println!("yes: passed   -: not supported   NO: failed");
    println!("liar: a deliberately faulty implementation, which this test case must catch");
    for what in skipped {
        println!("skipped: {what}");
    }
    let cases: usize = contracts.iter().map(|c| c.cases.len()).sum();
    println!("{} contracts, {cases} test cases", contracts.len());
    if !unproven.is_empty() {
        let list = unproven.join("\n  ");
        return Err(format!("no faulty implementation was caught by\n  {list}"));
    }
    if !status.success() || cases == 0 {
        return Err("contract tests failed or did not run; see the output above".to_owned());
    }
    Ok(())
}

/// The test cases of one trait, and the implementations that ran them.
#[derive(Debug)]
struct Contract {
    name: String,
    implementations: Vec<String>,
    cases: Vec<TestCase>,
}

#[derive(Debug)]
struct TestCase {
    name: String,
    /// Pairs of implementation and result.
    results: Vec<(String, String)>,
}

impl TestCase {
    fn result_of(&self, implementation: &str) -> Option<&str> {
        let mut all = self.results.iter();
        let (_, result) = all.find(|(i, _)| i == implementation)?;
        Some(result)
    }
}

/// Records the result in a `CLAUSE` line. Returns `None` if the line is malformed.
fn record(contracts: &mut Vec<Contract>, line: &str) -> Option<()> {
    let mut parts = line.splitn(4, " | ");
    let (name, implementation) = (parts.next()?, parts.next()?.to_owned());
    let (result, case) = (parts.next()?.to_owned(), parts.next()?.replace('_', " "));
    let at = contracts.iter().position(|c| c.name == name);
    let at = at.unwrap_or_else(|| {
        contracts.push(Contract {
            name: name.to_owned(),
            implementations: vec![],
            cases: vec![],
        });
        contracts.len() - 1
    });
    let contract = &mut contracts[at];
    if !contract.implementations.contains(&implementation) {
        contract.implementations.push(implementation.clone());
        contract.implementations.sort_by_key(|i| i == FAULTY); // The faulty one goes last.
    }
    let at = contract.cases.iter().position(|c| c.name == case);
    let at = at.unwrap_or_else(|| {
        contract.cases.push(TestCase {
            name: case,
            results: vec![],
        });
        contract.cases.len() - 1
    });
    let results = &mut contract.cases[at].results;
    match results.iter_mut().find(|(i, _)| *i == implementation) {
        None => results.push((implementation, result)),
        // A case that runs in two settings, such as on two disks, must pass in both.
        Some((_, before)) if before == "yes" => *before = result,
        Some(_) => {}
    }
    Some(())
}

impl Contract {
    /// Formats a table with a row for each test case and a column for each implementation.
    fn table(&self) -> String {
        let columns: Vec<usize> = self
            .implementations
            .iter()
            .map(|i| i.len().max(6))
            .collect();
        let room = TABLE_COLUMNS
            .saturating_sub(columns.iter().map(|c| c + 2).sum())
            .max(MIN_NAME_COLUMNS);
        let row = |first: &str, cells: &mut dyn Iterator<Item = &str>| {
            let cells = cells.zip(&columns).map(|(cell, w)| format!("  {cell:w$}"));
            let row = format!("{first:room$}{}", cells.collect::<String>());
            format!("{}\n", row.trim_end())
        };
        let heads = &mut self.implementations.iter().map(String::as_str);
        let mut text = row(&self.name, heads);
        for case in &self.cases {
            let mut lines = wrap(&case.name, room - 2);
            let cells = self.implementations.iter();
            let mut cells = cells.map(|i| case.result_of(i).unwrap_or(""));
            text += &row(&format!("  {}", lines.remove(0)), &mut cells);
            lines.iter().for_each(|l| text += &format!("    {l}\n"));
        }
        text
    }
}

/// Breaks `text` into lines of at most `width` bytes. Lines after the first leave room for an
/// indent of two.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let room = if lines.len() == 1 { width } else { width - 2 };
        let line = lines.last_mut().expect("`lines` starts with one line");
        if line.is_empty() {
            *line += word;
        } else if line.len() + 1 + word.len() <= room {
            *line += &format!(" {word}");
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_with_many_implementations_keeps_every_column() {
        let mut contracts = vec![];
        for n in 0..20 {
            record(
                &mut contracts,
                &format!("Store | store {n} | yes | keys_end"),
            )
            .unwrap();
        }
        assert_eq!(contracts[0].table().matches("yes").count(), 20);
    }

    #[test]
    fn table_wraps_long_names_and_puts_the_faulty_implementation_last() {
        let mut contracts = vec![];
        for line in [
            "Store | liar | caught | a_key_that_is_written_twice_in_one_transaction_is_refused_at_once",
            "Store | memory | yes | a_key_that_is_written_twice_in_one_transaction_is_refused_at_once",
            "Store | raft, somewhere | yes | keys_end",
            "Store | raft, somewhere | - | keys_end",
        ] {
            record(&mut contracts, line).expect("the line should parse");
        }
        let want = "\
Store                                            memory  raft, somewhere  liar
  a key that is written twice in one             yes                      caught
    transaction is refused at once
  keys end                                               -
";
        assert_eq!(contracts[0].table(), want);
    }
}
