//! One rule: the requests that it selects, its effect and its counters.

use crate::requests::path_of;
use luthier_apiserver::{extend::Kind, request::Info};
use std::{fmt, sync::Arc, time::Duration};

const VERBS: [&str; 9] = [
    "get",
    "list",
    "watch",
    "create",
    "update",
    "patch",
    "delete",
    "deletecollection",
    "*",
];

/// The sender of a request.
#[derive(Clone, Debug)]
pub(super) struct Actor {
    pub(super) name: String,
    pub(super) is_process: bool,
}

/// A set of requests. An empty list selects everything, but of the actors only processes.
#[derive(Debug)]
pub(super) struct Selector {
    pub(super) verb: String,
    /// The resource as the test wrote it.
    text: String,
    plural: String,
    group: Option<String>,
    subresource: String,
    pub(super) names: Vec<String>,
    pub(super) namespaces: Vec<String>,
    pub(super) actors: Vec<String>,
    /// Whether a search has made it, and not the test.
    pub(super) is_planned: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Fail(u16),
    LoseResponse,
    Delay(Duration),
    LagWatch(Duration),
    ExpireWatch,
    MissEvents(Duration),
}

impl Effect {
    pub(super) fn is_for_events(self) -> bool {
        matches!(
            self,
            Self::LagWatch(_) | Self::ExpireWatch | Self::MissEvents(_)
        )
    }
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) selector: Selector,
    pub(super) effect: Effect,
    pub(super) after: usize,
    pub(super) times: Option<usize>,
    pub(super) is_optional: bool,
    pub(super) is_removed: bool,
    /// The number of requests or events that it has selected.
    pub(super) seen: usize,
    pub(super) hits: usize,
    pub(super) first_target: Option<String>,
}

impl Selector {
    /// Parses a verb and a resource, and rejects those that `kinds` does not serve.
    pub(super) fn parse(verb: &str, text: &str, kinds: &[Arc<Kind>]) -> Result<Self, String> {
        if !VERBS.contains(&verb) {
            let verbs = VERBS.join(", ");
            return Err(format!(
                "the verb must be one of {verbs}; an apply is a patch"
            ));
        }
        let default = if text == "*" { "*" } else { "" };
        let (resource, subresource) = text.split_once('/').unwrap_or((text, default));
        let (plural, group) = match resource.split_once('.') {
            Some((plural, group)) => (plural, Some(group.to_owned())),
            None => (resource, None),
        };
        let selector = Self {
            verb: verb.to_owned(),
            text: text.to_owned(),
            plural: plural.to_owned(),
            group,
            subresource: subresource.to_owned(),
            names: vec![],
            namespaces: vec![],
            actors: vec![],
            is_planned: false,
        };
        selector.check(kinds).map(|()| selector)
    }

    /// Marks it as that of a search, where a resource without a group is one of the core group.
    pub(super) fn planned(mut self) -> Self {
        self.group.get_or_insert_default();
        self.is_planned = true;
        self
    }

    fn check(&self, kinds: &[Arc<Kind>]) -> Result<(), String> {
        let named = kinds
            .iter()
            .filter(|kind| self.has_resource(&kind.group, &kind.plural));
        let named: Vec<_> = named.collect();
        if named.is_empty() {
            return self.check_unserved(kinds);
        }
        let mut verbs = vec![];
        for kind in named {
            let parts = kind.subresources.iter().map(|sub| (&*sub.name, sub.verbs));
            let parts = parts.chain([("", kind.verbs)]);
            let selected = parts.filter(|(name, _)| fits(&self.subresource, name));
            verbs.extend(selected.flat_map(|(_, verbs)| verbs.iter()));
        }
        verbs.sort_unstable();
        verbs.dedup();
        if verbs.is_empty() {
            return Err(format!(
                "{} has no subresource {:?}",
                self.plural, self.subresource
            ));
        }
        if verbs.iter().any(|verb| fits(&self.verb, verb)) {
            Ok(())
        } else {
            Err(format!(
                "{} has only the verbs {}",
                self.text,
                verbs.join(", ")
            ))
        }
    }

    /// Accepts only a resource that a CustomResourceDefinition may add later.
    fn check_unserved(&self, kinds: &[Arc<Kind>]) -> Result<(), String> {
        let is_custom = |group: &String| {
            group.contains('.')
                && !kinds
                    .iter()
                    .any(|kind| !kind.custom && kind.group == *group)
        };
        if kinds.is_empty() || self.group.as_ref().is_some_and(is_custom) {
            return Ok(());
        }
        let similar = kinds.iter().find(|kind| {
            let mut names = [&kind.kind, &kind.plural]
                .into_iter()
                .chain(&kind.short_names);
            names.any(|name| name.eq_ignore_ascii_case(&self.plural))
        });
        Err(match similar {
            Some(kind) => format!("unknown resource; did you mean {:?}?", kind.qualified()),
            None => "unknown resource. Give the plural, such as \"configmaps\". For a custom \
                resource that is not installed yet, add its group: \"sites.example.com\""
                .to_owned(),
        })
    }

    pub(super) fn matches(&self, actor: &Actor, info: &Info) -> bool {
        let allows = |list: &[String], value: &String| list.is_empty() || list.contains(value);
        info.is_resource
            && (actor.is_process || !self.actors.is_empty())
            && allows(&self.actors, &actor.name)
            && fits(&self.verb, &info.verb)
            && self.has_resource(&info.group, &info.resource)
            && fits(&self.subresource, &info.subresource)
            && allows(&self.namespaces, &info.namespace)
            && allows(&self.names, &info.name)
    }

    fn has_resource(&self, group: &str, plural: &str) -> bool {
        fits(&self.plural, plural) && self.group.as_ref().is_none_or(|own| own == group)
    }
}

fn fits(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

impl Rule {
    pub(super) fn new(selector: Selector, effect: Effect) -> Self {
        Self {
            selector,
            effect,
            after: 0,
            times: None,
            is_optional: false,
            is_removed: false,
            seen: 0,
            hits: 0,
            first_target: None,
        }
    }

    pub(super) fn hit(&mut self, info: &Info) {
        self.hits += 1;
        self.first_target.get_or_insert_with(|| path_of(info));
    }

    /// Counts a request or an event if the rule selects it, and returns whether the rule is due.
    pub(super) fn observe(&mut self, actor: &Actor, info: &Info) -> bool {
        if !self.applies(actor, info) {
            return false;
        }
        self.seen += 1;
        self.seen > self.after
    }

    pub(super) fn applies(&self, actor: &Actor, info: &Info) -> bool {
        !self.is_removed
            && self.times.is_none_or(|times| self.hits < times)
            && self.selector.matches(actor, info)
    }
}

/// Writes the rule as the test did.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let selector = &self.selector;
        write!(f, "on({:?}, {:?})", selector.verb, selector.text)?;
        for (method, values) in [
            ("named", &selector.names),
            ("in_namespace", &selector.namespaces),
            ("by", &selector.actors),
        ] {
            values
                .iter()
                .try_for_each(|value| write!(f, ".{method}({value:?})"))?;
        }
        match self.effect {
            Effect::Fail(code) => write!(f, ".fail({code})"),
            Effect::LoseResponse => write!(f, ".lose_response()"),
            Effect::Delay(delay) => write!(f, ".delay({delay:?})"),
            Effect::LagWatch(lag) => write!(f, ".lag_watch({lag:?})"),
            Effect::ExpireWatch => write!(f, ".expire_watch()"),
            Effect::MissEvents(gap) => write!(f, ".miss_events({gap:?})"),
        }?;
        match self.after {
            0 => Ok(()),
            after => write!(f, ".after({after})"),
        }
    }
}
