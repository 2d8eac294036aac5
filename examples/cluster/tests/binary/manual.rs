//! The `luthier` commands that the README and `docs/` show.

use crate::workdir::Workdir;
use luthier_lab::{manual::invocations, output};
use std::collections::BTreeMap;

#[test]
fn luthier_commands_in_the_manual_name_existing_subcommands_and_flags() {
    let commands = invocations("luthier");
    assert!(commands.len() > 100, "the pages' format has changed");

    let dir = Workdir::new();
    let mut helps = BTreeMap::new();
    for command in commands {
        let words = command.words.iter().map(String::as_str);
        // The words after `--` are another program's.
        let words = words.take_while(|word| *word != "--");
        let is_name = |word: &&str| {
            !word.starts_with('-') && word.chars().all(|c| matches!(c, 'a'..='z' | '|' | '-'))
        };
        let path: Vec<&str> = words.clone().take_while(is_name).collect();
        // `member list|remove` stands for two commands.
        let (last, parents) = path.split_last().unwrap_or((&"", &[]));
        for last in last.split('|') {
            let line = format!("{} {last} --help", parents.join(" "));
            let help: &String = helps
                .entry(line)
                .or_insert_with_key(|line| output(&mut dir.luthier(line)).unwrap());
            for flag in words.clone().filter(|word| word.starts_with("--")) {
                let flag = flag.split('=').next().unwrap();
                let exists = help.split_whitespace().any(|word| word == flag);
                assert!(exists, "{flag} in {command:?}");
            }
        }
    }
}
