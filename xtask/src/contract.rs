//! `cargo xtask contract`: which implementation keeps which clause of its trait's contract, as their own tests find it.
//!
//! A test that holds an implementation to a clause says so on a line `CLAUSE trait | implementation | verdict | clause`.
//! `liar` is the implementation that breaks just this clause, to show that it is noticed.

use crate::{Outcome, test::root};
use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

/// The crates whose tests hold something to a contract; the tests have `contract` in their names.
const PACKAGES: &[&str] = &[
    "luthier-core",
    "luthier-store",
    "luthier-store-raft",
    "luthier-store-etcd",
    "luthier-sched",
    "luthier-runtime",
    "luthier-runtime-oci",
    "luthier-net",
    "luthier-net-linux",
    "luthier-example-own-store",
    "luthier-example-redb-journal",
    "luthier-example-custom-orchestrator",
];
const LIAR: &str = "liar";
const WIDTH: usize = 80;
/// For the names of clauses, even if the table is wider then.
const LEAST_ROOM: usize = 40;

pub(crate) fn run(args: &[String]) -> Outcome {
    if !matches!(args, [] | [_]) || args.iter().any(|a| a != "--table") {
        return Err("usage: cargo xtask contract [--table]".to_owned());
    }
    let mut command = crate::cargo();
    command.args(["test", "--tests", "--no-fail-fast"]);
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
    let lines = BufReader::new(child.stderr.take().expect("it is piped")).lines();
    let (mut contracts, mut skipped) = (vec![], vec![]);
    for line in lines.map_while(Result::ok) {
        if let Some(clause) = line.strip_prefix("CLAUSE ") {
            note(&mut contracts, clause).ok_or_else(|| format!("what is this? {line}"))?;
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
        let mine = contract.clauses.iter().filter(|c| c.of(LIAR).is_none());
        unproven.extend(mine.map(|c| format!("{}: {}", contract.name, c.name)));
    }
    println!("yes: it holds   -: not offered   NO: broken");
    println!("liar: an implementation made to break this one clause, and caught at it");
    for what in skipped {
        println!("skipped: {what}");
    }
    let clauses: usize = contracts.iter().map(|c| c.clauses.len()).sum();
    println!("{} contracts, {clauses} clauses", contracts.len());
    if !unproven.is_empty() {
        let list = unproven.join("\n  ");
        return Err(format!("no liar was caught at\n  {list}"));
    }
    if !status.success() || clauses == 0 {
        return Err("a contract is broken, see above".to_owned());
    }
    Ok(())
}

/// A trait's contract, and who was held to it.
#[derive(Debug)]
struct Contract {
    name: String,
    implementations: Vec<String>,
    clauses: Vec<Clause>,
}

#[derive(Debug)]
struct Clause {
    name: String,
    /// By implementation.
    verdicts: Vec<(String, String)>,
}

impl Clause {
    fn of(&self, implementation: &str) -> Option<&str> {
        let mut all = self.verdicts.iter();
        let (_, verdict) = all.find(|(i, _)| i == implementation)?;
        Some(verdict)
    }
}

/// Adds what a line says. `None`: it says nothing.
fn note(contracts: &mut Vec<Contract>, line: &str) -> Option<()> {
    let mut parts = line.splitn(4, " | ");
    let (name, implementation) = (parts.next()?, parts.next()?.to_owned());
    let (verdict, clause) = (parts.next()?.to_owned(), parts.next()?.replace('_', " "));
    let at = contracts.iter().position(|c| c.name == name);
    let at = at.unwrap_or_else(|| {
        contracts.push(Contract {
            name: name.to_owned(),
            implementations: vec![],
            clauses: vec![],
        });
        contracts.len() - 1
    });
    let contract = &mut contracts[at];
    if !contract.implementations.contains(&implementation) {
        contract.implementations.push(implementation.clone());
        contract.implementations.sort_by_key(|i| i == LIAR); // last
    }
    let at = contract.clauses.iter().position(|c| c.name == clause);
    let at = at.unwrap_or_else(|| {
        contract.clauses.push(Clause {
            name: clause,
            verdicts: vec![],
        });
        contract.clauses.len() - 1
    });
    let verdicts = &mut contract.clauses[at].verdicts;
    match verdicts.iter_mut().find(|(i, _)| *i == implementation) {
        None => verdicts.push((implementation, verdict)),
        // Tried in two settings, as on two disks: it has to hold in both
        Some((_, before)) if before == "yes" => *before = verdict,
        Some(_) => {}
    }
    Some(())
}

impl Contract {
    /// A row for each clause, a column for each implementation.
    fn table(&self) -> String {
        let columns: Vec<usize> = self
            .implementations
            .iter()
            .map(|i| i.len().max(6))
            .collect();
        let room = WIDTH
            .saturating_sub(columns.iter().map(|c| c + 2).sum())
            .max(LEAST_ROOM);
        let row = |first: &str, cells: &mut dyn Iterator<Item = &str>| {
            let cells = cells.zip(&columns).map(|(cell, w)| format!("  {cell:w$}"));
            let row = format!("{first:room$}{}", cells.collect::<String>());
            format!("{}\n", row.trim_end())
        };
        let heads = &mut self.implementations.iter().map(String::as_str);
        let mut text = row(&self.name, heads);
        for clause in &self.clauses {
            let mut lines = wrap(&clause.name, room - 2);
            let cells = self.implementations.iter();
            let mut cells = cells.map(|i| clause.of(i).unwrap_or(""));
            text += &row(&format!("  {}", lines.remove(0)), &mut cells);
            lines.iter().for_each(|l| text += &format!("    {l}\n"));
        }
        text
    }
}

/// Breaks `text` into lines of at most `width`; those after the first are to be set in by two more.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let room = if lines.len() == 1 { width } else { width - 2 };
        let line = lines.last_mut().expect("there is one");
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
    fn a_table_with_many_implementations_grows_wider() {
        let mut contracts = vec![];
        for n in 0..20 {
            note(
                &mut contracts,
                &format!("Store | store {n} | yes | keys_end"),
            )
            .unwrap();
        }
        assert_eq!(contracts[0].table().matches("yes").count(), 20);
    }

    #[test]
    fn a_table_fits_a_terminal_and_has_the_liar_last() {
        let mut contracts = vec![];
        for line in [
            "Store | liar | caught | a_key_that_is_written_twice_in_one_transaction_is_refused_at_once",
            "Store | memory | yes | a_key_that_is_written_twice_in_one_transaction_is_refused_at_once",
            "Store | raft, somewhere | yes | keys_end",
            "Store | raft, somewhere | - | keys_end",
        ] {
            note(&mut contracts, line).expect("it is well formed");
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
