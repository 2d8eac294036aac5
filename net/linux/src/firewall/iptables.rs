//! Reads and edits the filter table of iptables, with either of its backends.

use super::{
    edits::Edit,
    ruleset::{Action, Hook, Rule, Ruleset, Scope},
};
use crate::{family::Family, program::Program};
use luthier_env::Env;
use luthier_net::Result;

/// Waits up to this many seconds for the lock that all iptables programs share.
const WAIT: [&str; 2] = ["-w", "10"];

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    Legacy,
    Nft,
}

/// The programs of one backend and IP family.
#[derive(Debug)]
pub(super) struct Iptables {
    list: Program,
    restore: Program,
}

fn plain_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables",
        Family::V6 => "ip6tables",
    }
}

pub(super) fn name(backend: Backend, family: Family) -> String {
    match backend {
        Backend::Legacy => format!("{}-legacy", plain_name(family)),
        Backend::Nft => format!("{}-nft", plain_name(family)),
    }
}

/// Returns whether the legacy filter table exists. Running the program would create it.
pub(super) fn has_legacy_table(family: Family) -> bool {
    let tables = std::fs::read_to_string(match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    });
    tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
}

impl Iptables {
    pub(super) async fn find(env: &Env, backend: Backend, family: Family) -> Option<Self> {
        if let Some(found) = Self::named(env, &name(backend, family)) {
            return Some(found);
        }

        // A system with only one backend may have it under the plain name alone.
        let plain = Self::named(env, plain_name(family))?;
        let version = plain.list.run(&["--version"], "").await.ok()?;
        (version.contains("nf_tables") == (backend == Backend::Nft)).then_some(plain)
    }

    fn named(env: &Env, name: &str) -> Option<Self> {
        Some(Self {
            list: Program::find(env, name)?,
            restore: Program::find(env, &format!("{name}-restore"))?,
        })
    }

    pub(super) async fn list(&self) -> Result<String> {
        self.list.run(&[WAIT[0], WAIT[1], "-S"], "").await
    }

    /// Makes the edits in one transaction.
    pub(super) async fn edit(&self, edits: &[Edit<'_>]) -> Result<()> {
        let lines = String::from_iter(edits.iter().map(|edit| line(edit) + "\n"));
        let script = format!("*filter\n{lines}COMMIT\n");
        let arguments = [WAIT[0], WAIT[1], "--noflush"];
        self.restore.run(&arguments, &script).await.map(drop)
    }
}

fn line(edit: &Edit<'_>) -> String {
    match edit {
        Edit::Reset(chain) => format!(":{chain} - [0:0]"),
        Edit::Append(chain, rule) => format!("-A {chain} {}", rule.for_iptables()),
        Edit::DeleteChain(chain) => format!("-X {chain}"),
        Edit::DeleteJump { chain, target, .. } => format!("-D {chain} -j {target}"),
        Edit::InsertJump {
            chain,
            target,
            before,
        } => match before {
            Some((index, _)) => format!("-I {chain} {} -j {target}", index + 1),
            None => format!("-A {chain} -j {target}"),
        },
    }
}

/// Parses the output of `iptables -S`, which declares all chains before the first rule.
pub(super) fn parse(listing: &str) -> Ruleset {
    let mut ruleset = Ruleset::default();
    for line in listing.lines() {
        match words(line)[..] {
            ["-P", name, policy] => {
                let chain = ruleset.chains.entry(name.to_owned()).or_default();
                chain.hook = Hook::of_built_in(name);
                chain.has_drop_policy = policy == "DROP";
            }
            ["-N", name] => {
                ruleset.chains.entry(name.to_owned()).or_default();
            }
            ["-A", name, ref rule @ ..] => {
                let rule = parse_rule(rule, &ruleset);
                let chain = ruleset.chains.entry(name.to_owned()).or_default();
                chain.rules.push(rule);
            }
            _ => {}
        }
    }
    ruleset
}

fn parse_rule(mut words: &[&str], ruleset: &Ruleset) -> Rule {
    let mut scope = Scope::All;
    let action = loop {
        let (of_match, rest) = match words {
            [] => break Action::None,
            ["-g", chain, ..] => break Action::Goto((*chain).to_owned()),
            ["-j", target, ..] => break action(target, ruleset),
            ["-m" | "--comment", _, rest @ ..] => (Scope::All, rest),
            ["-p", "tcp" | "udp", rest @ ..]
            | ["!", "-i" | "-o", "lo", rest @ ..]
            | ["--limit" | "--limit-burst", _, rest @ ..] => (Scope::Broad, rest),
            ["--state" | "--ctstate", states, rest @ ..] if states.contains("NEW") => {
                (Scope::Broad, rest)
            }
            [_, rest @ ..] => (Scope::Specific, rest),
        };
        scope = scope.max(of_match);
        words = rest;
    };
    Rule {
        scope,
        action,
        handle: 0,
    }
}

fn action(target: &str, ruleset: &Ruleset) -> Action {
    match target {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" => Action::Deny,
        "RETURN" => Action::Return,
        "LOG" | "NFLOG" => Action::Log,
        chain if ruleset.chains.contains_key(chain) => Action::Jump(chain.to_owned()),
        _ => Action::Unknown,
    }
}

/// Splits a line at the spaces outside double quotes.
fn words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == ' ' && !is_quoted
    };
    line.split(is_separator)
        .filter(|word| !word.is_empty())
        .collect()
}
