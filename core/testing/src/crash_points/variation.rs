//! The values that differ between undisturbed runs, such as a generated password, and that
//! therefore prove nothing about a disturbed one.
//!
//! The outcome of a race must not be among them. In virtual time, the runs from which they are
//! learned have the same timing. In real time none do, so a value that repeats is not random.

use super::{
    Rollouts, Trial,
    diff::{self, Change, Difference},
    end_state::Objects,
};
use serde_json::Value;
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

/// A shorter word in the scenario's result is a count or a state, and is never taken for random.
const MIN_RANDOM_CHARS: usize = 6;
const MAX_FOLLOWED_VALUES: usize = 10_000;

/// An object of an end state, and a JSON pointer.
pub(crate) type Place = (String, String);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Variation {
    /// Fields whose value varies, with the lines that do, or `None` for all.
    values: BTreeMap<Place, Option<BTreeSet<usize>>>,
    /// Maps whose keys vary.
    maps: BTreeSet<Place>,
    /// The fixed part of each name that a process draws itself.
    stems: BTreeSet<String>,
    /// For the objects that have such a stem, whether every run has had their name.
    is_name_fixed: BTreeMap<String, bool>,
    /// The values of Secrets that are replaced even without a disturbance.
    rotated: BTreeSet<Place>,
    /// The places whose value varies but also repeats, with the values that were seen there.
    repeating: BTreeMap<Place, Vec<Value>>,
}

/// The values that processes have written to Secrets. A password may be any value, but a
/// disturbance must not replace it.
#[derive(Debug, Default)]
pub(crate) struct SecretValues {
    /// The UID of the Secret, and its first value.
    first: BTreeMap<Place, (Value, Value)>,
    pub(super) replaced: BTreeSet<Place>,
}

impl Variation {
    /// Learns from two undisturbed runs. Whether an object or a field exists is never learned.
    pub(crate) fn learn<T: PartialEq + Debug>(&mut self, one: &Trial<T>, other: &Trial<T>) {
        self.rotated
            .extend(one.replaced.union(&other.replaced).cloned());
        self.learn_names(one.objects(), other.objects());

        // The record of a rollout repeats the random parts of its workload, such as the name.
        for rollouts in [Rollouts::Ignored, Rollouts::Compared] {
            let found = one.all_differences(other, rollouts, self);
            self.learn_values([one, other], &found);
        }
    }

    fn learn_values<T: PartialEq + Debug>(
        &mut self,
        [one, other]: [&Trial<T>; 2],
        found: &[Difference],
    ) {
        for difference in found {
            self.maps.extend(rekeyed_map(difference, found));
            let is_random = if difference.is_of_result() {
                difference.lines.is_some() && differ_randomly(&one.result(), &other.result())
            } else {
                difference.change == Change::Value
            };
            if !is_random {
                continue;
            }

            let known = self.values.entry(difference.place());
            match (known.or_insert(Some(BTreeSet::new())), &difference.lines) {
                (Some(known), Some(lines)) => known.extend(lines),
                (known, _) => *known = None,
            }
        }
    }

    /// Forgets the values that are equal in two runs of different `batches`. The runs of one batch
    /// have the same seed or were made at once, so they may share a UID or a time.
    pub(crate) fn forget_repeating<T: PartialEq + Debug>(&mut self, batches: &[Vec<&Trial<T>>]) {
        for place in Vec::from_iter(self.values.keys().cloned()) {
            let mut seen = vec![];
            let mut repeats = false;
            for batch in batches {
                let values = Vec::from_iter(batch.iter().map(|end| self.value_at(end, &place)));
                repeats |= values.iter().any(|value| seen.contains(value));
                seen.extend(values);
            }
            if repeats {
                self.values.remove(&place);
                self.repeating.insert(place, seen);
            }
        }
    }

    fn value_at<T: PartialEq + Debug>(&self, end: &Trial<T>, (key, pointer): &Place) -> Value {
        if key == diff::RESULT {
            return end.result().into();
        }
        let objects = self.rename(end.objects());
        let alike = objects.get(key).into_iter().flatten();
        alike
            .filter_map(|it| it.pointer(pointer))
            .cloned()
            .collect()
    }

    /// Learns the values that differ between all of three runs: `usual`, and two with offsets.
    pub(super) fn learn_derived<T: PartialEq + Debug>(
        &mut self,
        usual: &Trial<T>,
        shifted: [&Trial<T>; 2],
    ) {
        let known = self.clone();
        self.learn(shifted[0], shifted[1]);
        for end in shifted {
            let found = usual.all_differences(end, Rollouts::Ignored, self);
            let mut places = BTreeSet::from_iter(found.iter().map(Difference::place));
            // A value that a run without offsets has had does not come from them.
            places.retain(|place| {
                let seen = known.repeating.get(place);
                seen.is_none_or(|seen| !seen.contains(&self.value_at(end, place)))
            });
            self.retain_new(&known, |place| places.contains(place));
        }
        // A slow write is no reason to replace a password.
        self.rotated = known.rotated;
    }

    /// Keeps, of the values that `known` lacks, those at the places that `keeps` accepts.
    pub(super) fn retain_new(&mut self, known: &Self, keeps: impl Fn(&Place) -> bool) {
        self.values
            .retain(|place, _| known.has_value(place) || keeps(place));
    }

    pub(super) fn has_value(&self, place: &Place) -> bool {
        self.values.contains_key(place)
    }

    fn learn_names(&mut self, one: &Objects, other: &Objects) {
        let only_in_other = || other.keys().filter(|key| !one.contains_key(*key));
        for key in one.keys().filter(|key| !other.contains_key(*key)) {
            let stems = only_in_other().filter_map(|other| common_stem(key, other));
            self.stems.extend(stems.max_by_key(String::len));
        }
        // Two runs with one seed also share the names that are random.
        for key in one.keys().chain(other.keys()) {
            if self.stems.iter().any(|stem| key.starts_with(stem)) {
                let is_fixed = self.is_name_fixed.entry(key.clone()).or_insert(true);
                *is_fixed &= one.contains_key(key) && other.contains_key(key);
            }
        }
    }

    /// Gives the objects with random names a common key, as those with generated names have.
    pub(super) fn rename<'a>(&self, objects: &'a Objects) -> Cow<'a, Objects> {
        if self.stems.is_empty() {
            return Cow::Borrowed(objects);
        }
        let mut renamed = Objects::new();
        for (key, alike) in objects {
            let stem = self.stems.iter().find(|stem| key.starts_with(*stem));
            let stem = stem.filter(|_| self.is_name_fixed.get(key) != Some(&true));
            let key = stem.map_or(key.clone(), |stem| format!("{stem}*****"));
            renamed.entry(key).or_default().extend_from_slice(alike);
        }
        Cow::Owned(renamed)
    }

    /// Returns those of `found` that undisturbed runs do not show among themselves.
    pub(super) fn unexplained(
        &self,
        found: &[Difference],
        replaced: &BTreeSet<Place>,
    ) -> Vec<Difference> {
        let mut kept = vec![];
        for difference in found {
            let place = difference.place();
            if !self.explains(difference, found) {
                kept.push(difference.clone());
            } else if replaced.contains(&place) && !self.rotated.contains(&place) {
                let (object, pointer) = place;
                kept.push(Difference {
                    text: format!("{object}: {pointer}: generated once -> replaced by a new value"),
                    ..difference.clone()
                });
            }
        }
        kept
    }

    fn explains(&self, difference: &Difference, all: &[Difference]) -> bool {
        if difference.change != Change::Value {
            return rekeyed_map(difference, all).is_some_and(|map| self.maps.contains(&map));
        }
        match (self.values.get(&difference.place()), &difference.lines) {
            (Some(None), _) => true,
            (Some(Some(varying)), Some(lines)) => lines.is_subset(varying),
            _ => false,
        }
    }

    /// Returns one line for each place that varies.
    pub(crate) fn describe(&self) -> Vec<String> {
        let places = self.values.keys().chain(&self.maps);
        let lines = places.map(|(object, pointer)| match &**object {
            diff::RESULT => format!("a part of {object}"),
            _ => format!("{object}: {pointer}"),
        });
        lines.collect()
    }
}

impl SecretValues {
    /// Records the object that a write of a process has left, if that is a Secret.
    pub(crate) fn record(&mut self, object: &Value) {
        if object["kind"] != "Secret" || self.first.len() >= MAX_FOLLOWED_VALUES {
            return;
        }
        let metadata = &object["metadata"];
        let namespace = metadata["namespace"].as_str().unwrap_or_default();
        let name = metadata["name"].as_str().unwrap_or_default();
        for (key, value) in object["data"].as_object().into_iter().flatten() {
            let place = (format!("Secret {namespace}/{name}"), format!("/data/{key}"));
            match self.first.get(&place) {
                Some((uid, first)) if *uid == metadata["uid"] => {
                    self.replaced.extend((first != value).then_some(place));
                }
                _ => drop(
                    self.first
                        .insert(place, (metadata["uid"].clone(), value.clone())),
                ),
            }
        }
    }
}

/// Returns whether a varying value or name could explain any of `found`.
pub(crate) fn may_be_variation(found: &[Difference]) -> bool {
    let has = |change| found.iter().any(|difference| difference.change == change);
    has(Change::Value) || has(Change::Missing) && has(Change::Extra)
}

/// Returns the map that has lost or gained this key, if it has gained as many as it has lost.
fn rekeyed_map(difference: &Difference, all: &[Difference]) -> Option<Place> {
    let map = difference
        .parent()
        .filter(|_| difference.change != Change::Value)?;
    let count = |change| {
        let alike = all.iter().filter(|other| other.change == change);
        alike.filter(|other| other.parent() == Some(map)).count()
    };
    (count(Change::Missing) == count(Change::Extra)).then(|| (map.0.into(), map.1.into()))
}

/// Returns the whole words with which two keys of one kind start.
fn common_stem(one: &str, other: &str) -> Option<String> {
    let common = one.chars().zip(other.chars()).take_while(|(a, b)| a == b);
    let common: String = common.map(|(c, _)| c).collect();
    let stem = common.trim_end_matches(char::is_alphanumeric);
    stem.contains(' ').then(|| stem.to_owned())
}

/// Returns whether each line that differs does so in a long word.
fn differ_randomly(one: &str, other: &str) -> bool {
    let mut lines = one.lines().zip(other.lines());
    lines.all(|(one, other)| {
        let mut words = one.split(|c: char| !c.is_alphanumeric());
        one == other || words.any(|word| word.len() >= MIN_RANDOM_CHARS && !other.contains(word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods(names: &[&str]) -> Objects {
        Objects::from_iter(
            names
                .iter()
                .map(|name| (format!("Pod {name}"), vec![Value::Null])),
        )
    }

    #[test]
    fn name_stays_random_although_two_runs_with_one_seed_share_it() {
        let usual = pods(&["web-a1", "web-main"]);
        let mut variation = Variation::default();
        variation.learn_names(&usual, &pods(&["web-b2", "web-main"]));
        variation.learn_names(&usual, &usual);

        let renamed = variation.rename(&usual);
        assert_eq!(
            Vec::from_iter(renamed.keys()),
            ["Pod web-*****", "Pod web-main"]
        );
    }
}
