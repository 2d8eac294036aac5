//! Another program's table, reduced to what decides whether and where it denies by default.

use std::collections::BTreeMap;

/// The start of the names of the chains and tables of all nodes.
pub(super) const NODE_PREFIX: &str = "luthier-";
/// The depth to which nftables follows jumps.
const MAX_JUMP_DEPTH: usize = 16;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Hook {
    Input,
    Forward,
    Output,
}

impl Hook {
    pub(super) const ALL: [Self; 3] = [Self::Input, Self::Forward, Self::Output];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
        }
    }

    /// Returns the hook of one of the built-in chains of iptables.
    pub(super) fn of_built_in(chain: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|hook| hook.name().to_uppercase() == chain)
    }
}

#[derive(Debug, Default)]
pub(super) struct Ruleset {
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// `None` unless it is a base chain.
    pub(super) hook: Option<Hook>,
    pub(super) has_drop_policy: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) scope: Scope,
    pub(super) action: Action,
    /// The rule's handle in nftables. iptables has none.
    pub(super) handle: u64,
}

/// The packets that a rule matches, from most to fewest.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    All,
    /// Chosen by nothing but such properties as being TCP, new or not on loopback. Firewalls split
    /// their default this way to vary the response.
    Broad,
    /// Chosen by address, port, interface or anything else that expresses a decision about them.
    Specific,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Accept,
    Deny,
    Return,
    Jump(String),
    Goto(String),
    Log,
    /// No effect on the packet, as of a counter.
    None,
    Unknown,
}

impl Rule {
    /// Returns the chain of any node to which this rule jumps.
    pub(super) fn node_chain(&self) -> Option<&str> {
        match &self.action {
            Action::Jump(chain) if chain.starts_with(NODE_PREFIX) => Some(chain),
            _ => None,
        }
    }
}

impl Chain {
    /// Returns the rules that are not those of a node.
    pub(super) fn foreign_rules(&self) -> Vec<&Rule> {
        Vec::from_iter(self.rules.iter().filter(|rule| rule.node_chain().is_none()))
    }
}

impl Ruleset {
    /// Returns the base chains that drop or reject a packet for which they have no rule.
    pub(super) fn denying_chains(&self) -> impl Iterator<Item = (&String, &Chain)> {
        let all = self.chains.iter();
        all.filter(|(_, chain)| chain.hook.is_some() && self.default_position(chain).is_some())
    }

    /// Returns the number of a base chain's foreign rules that precede its default denial, or
    /// `None` if it has none. A jump at that position replaces the default and no other decision.
    pub(super) fn default_position(&self, chain: &Chain) -> Option<usize> {
        let rules = chain.foreign_rules();
        let is_last = |rule: &&Rule| {
            let leaves = matches!(
                rule.action,
                Action::Accept | Action::Return | Action::Goto(_)
            );
            (leaves && rule.scope == Scope::All) || self.denies(rule, 0)
        };
        let end = rules.iter().position(is_last).unwrap_or(rules.len());
        let denies = match rules.get(end) {
            Some(rule) if rule.action == Action::Accept => false,
            Some(rule) if self.denies(rule, 0) => true,
            _ => chain.has_drop_policy,
        };

        // A packet that is logged just before the default is reported as blocked.
        let mut position = end;
        for (index, rule) in rules[..end].iter().enumerate().rev() {
            match self.logs(rule, 0) {
                Some(true) => position = index,
                Some(false) => {}
                None => break,
            }
        }
        denies.then_some(position)
    }

    /// Returns whether a rule denies the packets that nothing was said about.
    fn denies(&self, rule: &Rule, depth: usize) -> bool {
        if rule.scope == Scope::Specific {
            return false;
        }
        for inner in self.target_rules(rule, depth) {
            if self.denies(inner, depth + 1) {
                return true;
            }
            // A chain that lets some packets go on is a check, and not the default.
            let accepts_all = inner.action == Action::Accept && inner.scope == Scope::All;
            if accepts_all || inner.action == Action::Return {
                return false;
            }
        }
        rule.action == Action::Deny
    }

    /// Returns whether a rule logs, or `None` if it may do more than that.
    fn logs(&self, rule: &Rule, depth: usize) -> Option<bool> {
        match rule.action {
            Action::Log => Some(true),
            Action::None => Some(false),
            Action::Jump(_) => {
                let mut inner = self.target_rules(rule, depth).iter();
                inner.try_fold(false, |logs, rule| {
                    Some(self.logs(rule, depth + 1)? || logs)
                })
            }
            _ => None,
        }
    }

    fn target_rules(&self, rule: &Rule, depth: usize) -> &[Rule] {
        match &rule.action {
            Action::Jump(name) | Action::Goto(name) if depth < MAX_JUMP_DEPTH => {
                self.chains.get(name).map_or(&[], |chain| &chain.rules)
            }
            _ => &[],
        }
    }
}
