//! Finds for each item of a list the one that it was in an earlier version.
//!
//! The evidence, from the strongest: the item is unchanged; it has the same key, like the
//! `patchMergeKey` of Kubernetes' strategic merge patch; it has a value that no other item has; it
//! is in the same place between recognized items.

use super::unordered;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The fields that identify an item, if all items have one and no two share its value.
const KEYS: [&str; 4] = ["uid", "id", "name", "key"];

/// A relation between the positions of an old and a new list.
pub(super) struct Pairing {
    /// For each new item, the old one that it continues.
    pub(super) origins: Vec<Option<usize>>,
    /// The old items that may have been either changed or removed.
    pub(super) doubtful: Vec<usize>,
    /// Groups of equal old items, of which it is unclear which ones remain.
    pub(super) twins: Vec<Vec<usize>>,
    old: Vec<Value>,
    new: Vec<Value>,
    /// The old items about which nothing is decided yet.
    open: BTreeSet<usize>,
}

/// The positions of the old and the new items that have something in common.
#[derive(Default)]
struct Group {
    old: Vec<usize>,
    new: Vec<usize>,
}

/// Pairs stored items with their encodings. A set reorders its items, and drops repeated ones.
pub(super) fn decoded(stored: &[&str], before: &[&str]) -> Pairing {
    let mut pairing = Pairing::new(stored, before);
    let is_in_order = stored.len() == before.len()
        && pairing
            .old
            .iter()
            .zip(&pairing.new)
            .all(|(old, new)| agree(old, new));
    if !is_in_order {
        for group in pairing.groups(whole) {
            pairing.pair_in_order(&group);
        }
        for new in pairing.rest().new {
            let mut open = pairing.open.iter();
            if let Some(&old) = open.find(|old| agree(&pairing.old[**old], &pairing.new[new])) {
                pairing.pair(old, new);
            }
        }
    }

    let rest = pairing.rest();
    if rest.old.len() == rest.new.len() {
        pairing.pair_in_order(&rest);
    }
    pairing.doubtful = pairing.rest().old;
    pairing
}

/// Pairs the items of a list before and after the caller's change.
pub(super) fn changed(before: &[&str], after: &[&str]) -> Pairing {
    let mut pairing = Pairing::new(before, after);
    pairing.pair_unchanged();

    let key = KEYS
        .into_iter()
        .find(|key| is_key(key, &pairing.old) && is_key(key, &pairing.new));
    match key {
        Some(key) => {
            for group in pairing.groups(|item| vec![item[key].to_string()]) {
                pairing.pair_in_order(&group);
            }
        }
        None => pairing.pair_by_distinct_values(),
    }

    for gap in pairing.gaps() {
        match key {
            Some(key) => pairing.pair_renamed(&gap, key),
            None if gap.old.len() == gap.new.len() => pairing.pair_in_order(&gap),
            None if gap.new.is_empty() => {}
            None => pairing.doubtful.extend(gap.old),
        }
    }
    pairing
}

impl Pairing {
    fn new(old: &[&str], new: &[&str]) -> Self {
        // An item that is too deep for the parser equals only the same text.
        let parse = |item: &&str| {
            serde_json::from_str(item).map_or_else(|_| Value::from(*item), |it| unordered(&it))
        };
        Self {
            origins: vec![None; new.len()],
            doubtful: vec![],
            twins: vec![],
            old: old.iter().map(parse).collect(),
            new: new.iter().map(parse).collect(),
            open: (0..old.len()).collect(),
        }
    }

    fn pair_unchanged(&mut self) {
        // If items were only removed, their neighbours may tell equal ones apart.
        let from_front = self.embed(0..self.old.len(), 0..self.new.len());
        let from_back = self.embed((0..self.old.len()).rev(), (0..self.new.len()).rev());
        if let Some(pairs) = from_front.filter(|pairs| Some(pairs) == from_back.as_ref()) {
            return pairs.into_iter().for_each(|(old, new)| self.pair(old, new));
        }

        let has_same_length = self.old.len() == self.new.len();
        for group in self.groups(whole) {
            let in_place = group
                .new
                .iter()
                .filter(|at| group.old.binary_search(at).is_ok());
            if has_same_length && in_place.clone().count() == group.old.len().min(group.new.len()) {
                in_place.for_each(|at| self.pair(*at, *at));
                continue;
            }
            self.pair_in_order(&group);
            if (1..group.old.len()).contains(&group.new.len()) {
                self.twins.push(group.old);
            }
        }
    }

    /// Pairs each of `new` with the next equal item of `old`, if all have one.
    fn embed(
        &self,
        mut old: impl Iterator<Item = usize>,
        new: impl Iterator<Item = usize>,
    ) -> Option<BTreeMap<usize, usize>> {
        new.map(|new| Some((old.find(|old| self.old[*old] == self.new[new])?, new)))
            .collect()
    }

    fn pair_by_distinct_values(&mut self) {
        let mut links = BTreeSet::new();
        for group in self.groups(leaves) {
            if let (&[old], &[new]) = (&group.old[..], &group.new[..])
                && self.open.contains(&old)
                && self.origins[new].is_none()
            {
                links.insert((old, new));
            }
        }

        let mut links_of_old = vec![0; self.old.len()];
        let mut links_of_new = vec![0; self.new.len()];
        for &(old, new) in &links {
            links_of_old[old] += 1;
            links_of_new[new] += 1;
        }
        for (old, new) in links {
            if links_of_old[old] == 1 && links_of_new[new] == 1 {
                self.pair(old, new);
            } else {
                self.doubtful.push(old);
            }
        }
    }

    /// An item whose key is gone was renamed if one in its place has all its other values, and
    /// removed if none has any.
    fn pair_renamed(&mut self, gap: &Group, key: &str) {
        let without_key = |item: &Value| {
            let mut item = item.clone();
            item[key] = Value::Null;
            item
        };
        let values = BTreeSet::from_iter(gap.new.iter().flat_map(|new| leaves(&self.new[*new])));
        for (at, &old) in gap.old.iter().enumerate() {
            if gap.old.len() == gap.new.len()
                && without_key(&self.old[old]) == without_key(&self.new[gap.new[at]])
            {
                self.pair(old, gap.new[at]);
            } else if leaves(&self.old[old])
                .iter()
                .any(|leaf| values.contains(leaf))
            {
                self.doubtful.push(old);
            }
        }
    }

    /// Groups the undecided items by the recognized item before them. After a reordering, places
    /// mean nothing, so only a single old and a single new item can belong together.
    fn gaps(&mut self) -> Vec<Group> {
        let rest = self.rest();
        let anchors = Vec::from_iter(self.origins.iter().flatten().copied());
        if !anchors.is_sorted() {
            if rest.old.len() > 1 && !rest.new.is_empty() {
                self.doubtful.extend(&rest.old);
            }
            return vec![rest];
        }

        let mut gaps = BTreeMap::<usize, Group>::new();
        for old in rest.old {
            let anchors_before = anchors.partition_point(|anchor| *anchor < old);
            gaps.entry(anchors_before).or_default().old.push(old);
        }
        for (undecided_before, new) in rest.new.into_iter().enumerate() {
            gaps.entry(new - undecided_before)
                .or_default()
                .new
                .push(new);
        }
        gaps.into_values().collect()
    }

    /// Groups all items by each of their `traits`.
    fn groups(&self, traits: impl Fn(&Value) -> Vec<String>) -> Vec<Group> {
        let mut groups = BTreeMap::<String, Group>::new();
        for (at, item) in self.old.iter().enumerate() {
            for one in traits(item) {
                groups.entry(one).or_default().old.push(at);
            }
        }
        for (at, item) in self.new.iter().enumerate() {
            for one in traits(item) {
                groups.entry(one).or_default().new.push(at);
            }
        }
        groups.into_values().collect()
    }

    fn rest(&self) -> Group {
        Group {
            old: self.open.iter().copied().collect(),
            new: (0..self.new.len())
                .filter(|at| self.origins[*at].is_none())
                .collect(),
        }
    }

    fn pair_in_order(&mut self, group: &Group) {
        for (old, new) in group.old.iter().zip(&group.new) {
            self.pair(*old, *new);
        }
    }

    fn pair(&mut self, old: usize, new: usize) {
        self.open.remove(&old);
        self.origins[new] = Some(old);
    }
}

fn is_key(key: &str, items: &[Value]) -> bool {
    let values = items.iter().filter_map(|item| item.get(key));
    BTreeSet::from_iter(values.map(Value::to_string)).len() == items.len()
}

/// Returns whether two values are equal in the fields that both have.
fn agree(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => a
            .iter()
            .all(|(name, a)| b.get(name).is_none_or(|b| agree(a, b))),
        (Value::Array(a), Value::Array(b)) => {
            a == b || b.iter().all(|b| a.iter().any(|a| agree(a, b)))
        }
        (Value::Number(a), Value::Number(b)) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        _ => a == b,
    }
}

fn whole(item: &Value) -> Vec<String> {
    vec![item.to_string()]
}

/// Returns the strings and numbers of an item, each with its path. Flags identify nothing.
fn leaves(item: &Value) -> Vec<String> {
    match item {
        Value::Object(fields) => {
            let named = fields.iter().flat_map(|(name, value)| {
                leaves(value)
                    .into_iter()
                    .map(move |leaf| format!("{name:?}{leaf}"))
            });
            named.collect()
        }
        Value::Array(items) => items.iter().flat_map(leaves).collect(),
        Value::Null | Value::Bool(_) => vec![],
        scalar => whole(scalar),
    }
}
