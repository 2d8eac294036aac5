//! Finds for each item of a list the one that it was in an earlier version.
//!
//! The evidence, from the strongest: the item is unchanged; it has the same key, like the
//! `patchMergeKey` of Kubernetes' strategic merge patch; it keeps values that no other item has. A
//! place alone counts only on request, since another item may have taken it.

use super::unordered;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The fields that identify an item, if all items have one and no two share its value.
const KEYS: [&str; 4] = ["uid", "id", "name", "key"];

/// A relation between the positions of an old and a new list.
pub(super) struct Pairing {
    /// For each new item, the old one that it continues.
    pub(super) origins: Vec<Option<usize>>,
    /// The old items that may have become another new item than the one in `origins`, or than none.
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

/// The positions of the items that have each [value](leaves).
type Holders = BTreeMap<String, Group>;

/// Pairs stored items with their encodings. A set reorders its items, and drops repeated ones.
///
/// Defaults, aliases and skipped fields can make an item agree with another's encoding.
/// `is_encoding` asks the type about two positions, which is slow and may have no answer. Only
/// then does it matter whether the list `is_set`, in which places prove nothing.
pub(super) fn decoded(
    stored: &[&str],
    before: &[&str],
    is_encoding: impl Fn(usize, usize) -> Option<bool>,
    is_set: impl Fn() -> bool,
) -> Pairing {
    let mut pairing = Pairing::new(stored, before);
    let mut places = pairing.old.iter().zip(&pairing.new).enumerate();
    let has_only_written_fields = places.clone().all(|(_, (old, new))| covers(new, old));
    let is_in_place = |(at, (old, new))| {
        covers(old, new) || is_encoding(at, at).unwrap_or_else(|| !is_set() && agree(old, new))
    };
    if stored.len() == before.len() && (has_only_written_fields || places.all(is_in_place)) {
        pairing.pair_in_order(&pairing.rest());
        return pairing;
    }

    for group in pairing.groups(whole).values() {
        pairing.pair_in_order(group);
    }
    // A value that only one item has saves the search among all.
    for (old, new) in pairing.links(&pairing.groups(leaves)) {
        if pairing.open.contains(&old)
            && pairing.origins[new].is_none()
            && agree(&pairing.old[old], &pairing.new[new])
            && is_encoding(old, new) != Some(false)
        {
            pairing.pair(old, new);
        }
    }
    for new in pairing.rest().new {
        if let Some(old) = pairing.find_source(new, &is_encoding, &is_set) {
            pairing.pair(old, new);
        }
    }

    let rest = pairing.rest();
    if rest.old.len() == rest.new.len() && (rest.old.len() <= 1 || !is_set()) {
        pairing.pair_in_order(&rest);
    }
    pairing.doubtful = pairing.rest().old;
    pairing
}

/// Pairs the items of a list before and after the caller's change. If it `trusts_places`, items
/// without a key keep their identity in a list in which none was added, removed or moved.
pub(super) fn changed(before: &[&str], after: &[&str], trusts_places: bool) -> Pairing {
    let mut pairing = Pairing::new(before, after);
    if pairing.pair_subsequence() {
        return pairing;
    }
    let equals = pairing.groups(whole);
    for group in equals.values() {
        pairing.pair_in_order(group);
    }

    let key = KEYS
        .into_iter()
        .find(|key| is_key(key, &pairing.old) && is_key(key, &pairing.new));
    match key {
        Some(key) => pairing.pair_by_key(key),
        None if trusts_places && pairing.keeps_places() => {
            let rest = pairing.rest();
            pairing.pair_in_order(&rest);
        }
        None => pairing.pair_by_values(),
    }
    pairing.doubt_equals(equals.into_values());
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

    /// Returns the undecided stored item that is encoded as `new`. Without an answer from the type,
    /// that is the first which agrees with it, and in a set the only one.
    fn find_source(
        &self,
        new: usize,
        is_encoding: impl Fn(usize, usize) -> Option<bool>,
        is_set: impl Fn() -> bool,
    ) -> Option<usize> {
        let open = || self.open.iter().copied();
        let mut candidates = open()
            .filter(|old| agree(&self.old[*old], &self.new[new]))
            .map(|old| (old, is_encoding(old, new)))
            .filter(|(_, answer)| *answer != Some(false));
        let Some((first, answer)) = candidates.next() else {
            return open().find(|old| is_encoding(*old, new) == Some(true));
        };

        let is_certain = answer.is_some()
            || !is_set()
            || candidates.all(|(other, _)| self.old[other] == self.old[first]);
        is_certain.then_some(first)
    }

    /// Pairs the items and returns `true`, if they were only added or only removed in one way.
    fn pair_subsequence(&mut self) -> bool {
        let is_shorter = self.new.len() <= self.old.len();
        let places = if is_shorter {
            embed(&self.new, &self.old)
        } else {
            embed(&self.old, &self.new)
        };
        let Some(places) = places else {
            return false;
        };
        for (short, long) in places.into_iter().enumerate() {
            if is_shorter {
                self.pair(long, short);
            } else {
                self.pair(short, long);
            }
        }
        true
    }

    /// Notes the groups of equal items that their places do not tell apart.
    fn doubt_equals(&mut self, groups: impl Iterator<Item = Group>) {
        let keeps_order = self.origins.iter().flatten().is_sorted();
        for group in groups {
            let is_intact = keeps_order && group.old.len() == group.new.len();
            if is_intact || group.old == group.new || group.new.is_empty() {
                continue;
            }
            if group.new.len() > group.old.len() {
                self.doubtful.extend(group.old);
            } else {
                self.twins.push(group.old);
            }
        }
    }

    fn pair_by_key(&mut self, key: &str) {
        for group in self.groups(|item| [item[key].to_string()].into()).values() {
            self.pair_in_order(group);
        }
        let holders = self.groups(leaves);
        for gap in self.gaps() {
            self.pair_renamed(&gap, key, &holders);
        }
        // Such an item may have been renamed and moved.
        let linked = self.links(&holders).into_iter().map(|(old, _)| old);
        self.doubtful.extend(linked);
    }

    fn pair_by_values(&mut self) {
        let holders = self.groups(leaves);
        let links = self.links(&holders);
        let mut links_of_old = vec![0; self.old.len()];
        let mut links_of_new = vec![0; self.new.len()];
        for &(old, new) in &links {
            links_of_old[old] += 1;
            links_of_new[new] += 1;
        }
        for (old, new) in links {
            let is_only_link = links_of_old[old] == 1 && links_of_new[new] == 1;
            if is_only_link && self.continues(old, new, &holders) {
                self.pair(old, new);
            } else {
                self.doubtful.push(old);
            }
        }

        // Several values together may identify an item, as a row and a column do.
        if self.old.len() == self.new.len() && self.moved().is_empty() {
            for at in self.rest().old {
                if self.continues(at, at, &holders) {
                    self.pair(at, at);
                }
            }
        }

        // Any of the rest may have changed, and into the likeness of an item that seems to have moved.
        let rest = self.rest();
        if !rest.old.is_empty() && !rest.new.is_empty() {
            let moved = self.moved();
            self.doubtful.extend(rest.old.into_iter().chain(moved));
        }
    }

    /// Returns whether the lists have one length, no item or distinct value has moved, and no item
    /// has lost all of several values.
    fn keeps_places(&self) -> bool {
        let links = self.links(&self.groups(leaves));
        let is_replaced = |(old, new)| {
            let values = leaves(old);
            values.len() > 1 && values.is_disjoint(&leaves(new))
        };
        self.old.len() == self.new.len()
            && self.moved().is_empty()
            && links.iter().all(|(old, new)| old == new)
            && !self.old.iter().zip(&self.new).any(is_replaced)
    }

    /// Returns the undecided old and new items that share a value which no others have.
    fn links(&self, holders: &Holders) -> BTreeSet<(usize, usize)> {
        let link = |group: &Group| match (&group.old[..], &group.new[..]) {
            (&[old], &[new]) => Some((old, new)),
            _ => None,
        };
        let links = holders.values().filter_map(link);
        links
            .filter(|(old, new)| self.open.contains(old) && self.origins[*new].is_none())
            .collect()
    }

    /// Returns whether `new` keeps at least half of the values of `old`, and no other item in either
    /// list has all of those.
    fn continues(&self, old: usize, new: usize, holders: &Holders) -> bool {
        let values = leaves(&self.old[old]);
        let later = leaves(&self.new[new]);
        let kept = Vec::from_iter(values.intersection(&later).map(|value| &holders[value]));
        if 2 * kept.len() < values.len() {
            return false;
        }
        let Some(rarest) = kept.iter().min_by_key(|it| it.old.len() + it.new.len()) else {
            return self.old.len() == 1 && self.new.len() == 1;
        };
        let old_has_all = |at: &usize| kept.iter().all(|it| it.old.binary_search(at).is_ok());
        let new_has_all = |at: &usize| kept.iter().all(|it| it.new.binary_search(at).is_ok());
        !rarest.old.iter().any(|at| *at != old && old_has_all(at))
            && !rarest.new.iter().any(|at| *at != new && new_has_all(at))
    }

    /// Returns the old items that are paired with one in another place.
    fn moved(&self) -> Vec<usize> {
        let pairs = self.origins.iter().enumerate();
        pairs
            .filter_map(|(new, old)| old.filter(|old| *old != new))
            .collect()
    }

    /// An item whose key is gone was renamed if one in its place has all its other values and these
    /// identify it, and removed if none has any.
    fn pair_renamed(&mut self, gap: &Group, key: &str, holders: &Holders) {
        let without_key = |item: &Value| {
            let mut item = item.clone();
            item[key] = Value::Null;
            item
        };
        let values = BTreeSet::from_iter(gap.new.iter().flat_map(|new| leaves(&self.new[*new])));
        for (at, &old) in gap.old.iter().enumerate() {
            let is_alike = gap.old.len() == gap.new.len()
                && without_key(&self.old[old]) == without_key(&self.new[gap.new[at]]);
            if is_alike && self.continues(old, gap.new[at], holders) {
                self.pair(old, gap.new[at]);
            } else if is_alike || !leaves(&self.old[old]).is_disjoint(&values) {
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
    fn groups(&self, traits: impl Fn(&Value) -> BTreeSet<String>) -> BTreeMap<String, Group> {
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
        groups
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

/// Returns the places of the items of `short` in `long`, if they keep their order in only one way.
fn embed(short: &[Value], long: &[Value]) -> Option<Vec<usize>> {
    let mut places = 0..long.len();
    let find_first = |item: &Value| places.find(|at| long[*at] == *item);
    let first: Vec<_> = short.iter().map(find_first).collect::<Option<_>>()?;

    let mut places = 0..long.len();
    let find_last = |item: &Value| places.rfind(|at| long[*at] == *item);
    let last = short.iter().rev().filter_map(find_last);
    last.eq(first.iter().rev().copied()).then_some(first)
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

/// Returns whether `a` has all fields of `b`, with the same values.
fn covers(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => b
            .iter()
            .all(|(name, b)| a.get(name).is_some_and(|a| covers(a, b))),
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| covers(a, b))
        }
        _ => agree(a, b),
    }
}

fn whole(item: &Value) -> BTreeSet<String> {
    [item.to_string()].into()
}

/// Returns the strings and numbers of an item, each with its path. Flags identify nothing.
fn leaves(item: &Value) -> BTreeSet<String> {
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
        Value::Null | Value::Bool(_) => BTreeSet::new(),
        scalar => whole(scalar),
    }
}
