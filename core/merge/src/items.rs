//! Recognizes the items of a list after an edit: by their key, or else by their whole known value.

use crate::{index::Index, json::Json, origin::Item, probe::Probe};
use std::collections::BTreeMap;

/// The fields that identify an item, like a `patchMergeKey` of Kubernetes, in order of preference.
const KEYS: [&str; 4] = ["uid", "id", "name", "key"];

/// Returns for each item of `after` the position that it had in `before`, if that is certain.
/// `stored` has the origins of `before`.
pub(crate) fn recognize(
    stored: &[Item],
    before: &[Json],
    after: &[Json],
    probe: &Probe,
) -> Vec<Option<usize>> {
    let mut lists = Lists {
        stored,
        before,
        after,
        unpaired: (0..before.len()).collect(),
        origins: vec![None; after.len()],
    };
    lists.pair_by_key();
    let is_keyless = Vec::from_iter(lists.origins.iter().map(Option::is_none));
    let twins = lists.pair_equal();
    lists.pair_with_reordered_sets();
    lists.pair_extended(&is_keyless, probe);

    // The order identifies equal items with different unknown fields only if no item has moved.
    if !lists.origins.iter().flatten().is_sorted() {
        for new in twins {
            lists.origins[new] = None;
        }
    }
    lists.origins
}

/// Returns an object with only the key of `value`, if it has one.
pub(crate) fn key_of(value: &Json) -> Option<Json> {
    let (name, key) = keys(value).next()?;
    let key = Json::Scalar(key.into());
    Some(Json::Object([(name.into(), key)].into()))
}

struct Lists<'a> {
    stored: &'a [Item<'a>],
    before: &'a [Json],
    after: &'a [Json],
    /// The old items that may still be recognized.
    unpaired: Vec<usize>,
    origins: Vec<Option<usize>>,
}

/// The positions of the items that have each key.
type Holders<'a> = BTreeMap<(&'a str, &'a str), Vec<usize>>;

/// The positions of old and new items with the same value.
#[derive(Default)]
struct Group {
    old: Vec<usize>,
    new: Vec<usize>,
}

impl Lists<'_> {
    fn pair_by_key(&mut self) {
        let old_holders = holders_of_keys(self.before);
        let new_holders = holders_of_keys(self.after);
        let mut claims = vec![];
        self.unpaired.retain(|old| {
            let Some(key) = keys(&self.before[*old]).find(|key| old_holders[key].len() == 1) else {
                return true;
            };
            match new_holders.get(&key).map(Vec::as_slice) {
                None => {}
                Some([new]) => claims.push((*old, *new)),
                Some(_) => return true,
            }
            false
        });
        self.pair_uncontested(&claims);
    }

    /// Returns the new items that are paired with one of several equal ones by their order alone.
    fn pair_equal(&mut self) -> Vec<usize> {
        let mut pairs = vec![];
        let mut twins = vec![];
        for group in self.groups(Json::ordered_key) {
            let origins = Vec::from_iter(group.old.iter().map(|old| &self.stored[*old].origin));
            let has_unknown = origins.iter().any(|origin| origin.unknown.is_some());
            let are_alike = origins.iter().all(|it| it.stored == origins[0].stored);

            let are_interchangeable =
                !has_unknown || (are_alike && group.new.len() <= group.old.len());
            if !are_interchangeable {
                if group.new.len() != group.old.len() {
                    continue;
                }
                twins.extend(&group.new);
            }
            pairs.extend(group.old.into_iter().zip(group.new));
        }
        self.pair_uncontested(&pairs);
        twins
    }

    /// Pairs items that differ only in the order of a set, as two encodings of a hash set do.
    fn pair_with_reordered_sets(&mut self) {
        let pair = |group: Group| {
            let (&[old], &[new]) = (&group.old[..], &group.new[..]) else {
                return None;
            };
            let place = self.stored[old].place.as_ref()?;
            let is_same = place.is_same(&self.before[old], &self.after[new]);
            is_same.then_some((old, new))
        };
        let groups = self.groups(Json::unordered_key);
        let pairs = Vec::from_iter(groups.into_iter().filter_map(pair));
        self.pair_uncontested(&pairs);
    }

    /// Pairs each old item with the only keyless one that has all of its fields.
    fn pair_extended(&mut self, is_keyless: &[bool], probe: &Probe) {
        if self.unpaired.is_empty() {
            return;
        }
        let keyless = self.after.iter().enumerate();
        let keyless = Index::new(keyless.filter(|(new, _)| is_keyless[*new]));
        let extensions = |index: &Index, items: &[Json], old: usize| {
            let item = &self.before[old];
            let candidates = index.candidates(item).iter().copied();
            let candidates = candidates.take_while(|_| probe.may_compare());
            Vec::from_iter(candidates.filter(|at| items[*at].extends(item)).take(2))
        };

        let mut claims = vec![];
        let mut lost = vec![];
        for &old in &self.unpaired {
            match extensions(&keyless, self.after, old)[..] {
                [new] => claims.push((old, new)),
                _ => lost.push((old, &self.before[old])),
            }
        }
        // The new item may instead be an edit of a lost one that had the same fields.
        let lost = Index::new(lost);
        claims.retain(|(old, _)| extensions(&lost, self.before, *old).is_empty());
        self.pair_uncontested(&claims);
    }

    /// Groups the unpaired items of both lists.
    fn groups(&self, key: fn(&Json) -> String) -> Vec<Group> {
        let mut groups = BTreeMap::<String, Group>::new();
        for &old in &self.unpaired {
            let group = groups.entry(key(&self.before[old])).or_default();
            group.old.push(old);
        }
        for new in (0..self.after.len()).filter(|new| self.origins[*new].is_none()) {
            let group = groups.entry(key(&self.after[new])).or_default();
            group.new.push(new);
        }
        groups.into_values().collect()
    }

    /// Pairs each new item that is still free with the old one that claims it, if only one does.
    fn pair_uncontested(&mut self, claims: &[(usize, usize)]) {
        let mut claimants = vec![0; self.after.len()];
        for (_, new) in claims {
            claimants[*new] += 1;
        }
        let mut is_paired = vec![false; self.before.len()];
        for &(old, new) in claims {
            if claimants[new] == 1 && self.origins[new].is_none() {
                self.origins[new] = Some(old);
                is_paired[old] = true;
            }
        }
        self.unpaired.retain(|old| !is_paired[*old]);
    }
}

fn keys(item: &Json) -> impl Iterator<Item = (&str, &str)> {
    let field = |key| item.scalar_fields().find(|(name, _)| *name == key);
    KEYS.into_iter().filter_map(field)
}

fn holders_of_keys(items: &[Json]) -> Holders<'_> {
    let mut holders = Holders::new();
    for (at, item) in items.iter().enumerate() {
        for key in keys(item) {
            holders.entry(key).or_default().push(at);
        }
    }
    holders
}
