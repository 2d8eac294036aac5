//! Decides how another program's table must change to have, or not to have, a node's chains.

use super::{
    rules::{self, Chains, Rule},
    ruleset::{self, Chain, Ruleset},
};
use crate::NodeId;

/// One step of a transaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Edit<'a> {
    /// Creates a chain, or empties it.
    Reset(&'a str),
    Append(&'a str, &'a Rule),
    DeleteChain(&'a str),
    DeleteJump {
        chain: &'a str,
        target: &'a str,
        handle: u64,
    },
    InsertJump {
        chain: &'a str,
        target: String,
        /// The index and the handle of the rule that is to follow. `None`: at the end.
        before: Option<(usize, u64)>,
    },
}

/// Returns the edits after which the table has `wanted`, and each base chain that denies by default
/// jumps to it. Returns none if that is so already.
pub(super) fn open<'a>(ruleset: &'a Ruleset, id: NodeId, wanted: &'a Chains) -> Vec<Edit<'a>> {
    let prefix = rules::prefix(id);
    let present = Vec::from_iter(own_chains(ruleset, &prefix));
    // A firewall that reloads accepts everything for a moment, so chains stay once they exist.
    if present.is_empty() && ruleset.denying_chains().next().is_none() {
        return vec![];
    }

    let mut edits = vec![];
    let sizes = present
        .iter()
        .map(|(name, chain)| (*name, chain.rules.len()));
    if !sizes.eq(wanted
        .iter()
        .map(|(name, rules)| (name.as_str(), rules.len())))
    {
        let names = present.iter().map(|(name, _)| *name);
        let stale = names.filter(|name| !wanted.contains_key(*name));
        edits.extend(wanted.keys().map(|name| Edit::Reset(name)));
        edits.extend(stale.clone().map(Edit::Reset));
        for (name, rules) in wanted {
            edits.extend(rules.iter().map(|rule| Edit::Append(name, rule)));
        }
        edits.extend(stale.map(Edit::DeleteChain));
    }

    for (name, chain) in &ruleset.chains {
        let (Some(hook), Some(position)) = (chain.hook, ruleset.default_position(chain)) else {
            continue;
        };
        if jump_positions(chain, &prefix) == [position] {
            continue;
        }
        edits.extend(delete_jumps(name, chain, &prefix));
        let remaining = chain.rules.iter().filter(|rule| !is_own(rule, &prefix));
        let mut foreign = remaining
            .enumerate()
            .filter(|(_, rule)| rule.node_chain().is_none());
        edits.push(Edit::InsertJump {
            chain: name,
            target: rules::entry(id, hook),
            before: foreign
                .nth(position)
                .map(|(index, rule)| (index, rule.handle)),
        });
    }
    edits
}

/// Returns the edits that remove everything of the node.
pub(super) fn close(ruleset: &Ruleset, id: NodeId) -> Vec<Edit<'_>> {
    let prefix = rules::prefix(id);
    let own = Vec::from_iter(own_chains(ruleset, &prefix).map(|(name, _)| name));
    let mut edits = Vec::from_iter(own.iter().copied().map(Edit::Reset));
    for (name, chain) in &ruleset.chains {
        if !name.starts_with(&prefix) {
            edits.extend(delete_jumps(name, chain, &prefix));
        }
    }
    edits.extend(own.into_iter().map(Edit::DeleteChain));
    edits
}

fn own_chains<'a>(
    ruleset: &'a Ruleset,
    prefix: &str,
) -> impl Iterator<Item = (&'a str, &'a Chain)> {
    let all = ruleset
        .chains
        .iter()
        .map(|(name, chain)| (name.as_str(), chain));
    all.filter(move |(name, _)| name.starts_with(prefix))
}

fn is_own(rule: &ruleset::Rule, prefix: &str) -> bool {
    rule.node_chain()
        .is_some_and(|name| name.starts_with(prefix))
}

/// Returns the number of foreign rules before each of the node's jumps. The jumps of other nodes
/// do not count, or two nodes would keep overtaking each other.
fn jump_positions(chain: &Chain, prefix: &str) -> Vec<usize> {
    let mut positions = vec![];
    let mut foreign = 0;
    for rule in &chain.rules {
        if is_own(rule, prefix) {
            positions.push(foreign);
        } else if rule.node_chain().is_none() {
            foreign += 1;
        }
    }
    positions
}

fn delete_jumps<'a>(name: &'a str, chain: &'a Chain, prefix: &str) -> Vec<Edit<'a>> {
    let own = chain.rules.iter().filter(|rule| is_own(rule, prefix));
    let delete = |rule: &'a ruleset::Rule| {
        Some(Edit::DeleteJump {
            chain: name,
            target: rule.node_chain()?,
            handle: rule.handle,
        })
    };
    own.filter_map(delete).collect()
}
