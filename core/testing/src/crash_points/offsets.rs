//! Offsets to the counters and times of an undisturbed run, which reveal the values that an operator
//! derives from them. Another seed hardly changes a resource version, a generation or a duration,
//! but a disturbance does.

use super::{Difference, Objects, Trial, Variation, diff};
use crate::{Builder, Result};
use luthier_env::lock;
use luthier_store::{Op, Store, StoreExt, Txn};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

const SCRATCH_KEY: &str = "/testing/revision-offset";
const GENERATION_FIELD: &str = "\"generation\":";
/// Each pair differs from the usual value and within itself. A value that only depends on whether
/// an object was ever updated is the same in both runs, and so is still compared.
const FIRST_GENERATIONS: [u64; 2] = [12, 25];
const SKIPPED_REVISIONS: [u32; 2] = [74, 148];
const WRITE_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// The generation with which each object is created, by its key in the store.
type FirstGenerations = BTreeMap<String, u64>;

/// The offsets of one run. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offsets {
    /// The number of revisions that the store skips before the cluster starts.
    revisions: u32,
    /// The delay of each write of a process, except those of Leases.
    pub(crate) write_delay: Duration,
    first_generations: FirstGenerations,
}

/// A cache of the variations that runs with offsets have shown.
#[derive(Default)]
pub(crate) struct DerivedValues {
    of_durations: OnceLock<Variation>,
    of_versions: OnceLock<Variation>,
    of_generations: Mutex<BTreeMap<FirstGenerations, Arc<OnceLock<GenerationValues>>>>,
}

struct GenerationValues {
    variation: Variation,
    /// The end of an undisturbed run that reaches the generations of the disturbed one.
    expected: Option<Objects>,
}

/// An undisturbed run, and the means to repeat it with offsets.
pub(crate) struct Reference<'a, T> {
    pub(crate) builder: &'a Builder,
    pub(crate) end: &'a Trial<T>,
    /// The variation between seeds.
    pub(crate) variation: &'a Variation,
    /// Makes a run that leaves a slow process time to finish. It returns `None` for a failure.
    pub(crate) run: &'a dyn Fn(&Builder) -> Option<Trial<T>>,
}

impl Offsets {
    pub(crate) fn is_empty(&self) -> bool {
        self.revisions == 0 && self.write_delay.is_zero() && self.first_generations.is_empty()
    }

    pub(crate) async fn skip_revisions(&self, store: &dyn Store) -> Result {
        for _ in 0..self.revisions / 2 {
            store.put(SCRATCH_KEY, "").await?;
            store.delete(SCRATCH_KEY).await?;
        }
        Ok(())
    }

    /// Replaces the generation 1 in the objects that `txn` stores. No request can set that field.
    pub(crate) fn shift_generations(&self, txn: &mut Txn) {
        if self.first_generations.is_empty() {
            return;
        }
        for op in &mut txn.then {
            match op {
                Op::Txn(nested) => self.shift_generations(nested),
                Op::Put(put) => {
                    if let Ok(key) = str::from_utf8(&put.key)
                        && let Some(&generation) = self.first_generations.get(key)
                        && let Some(shifted) = with_first_generation(&put.value, generation)
                    {
                        put.value = shifted.into();
                    }
                }
                _ => {}
            }
        }
    }
}

/// Edits the text, since the API server compares stored objects byte by byte.
fn with_first_generation(stored: &[u8], generation: u64) -> Option<String> {
    let (before, after) = str::from_utf8(stored).ok()?.split_once(GENERATION_FIELD)?;
    let rest = after
        .strip_prefix('1')
        .filter(|rest| rest.starts_with([',', '}']))?;
    Some(format!("{before}{GENERATION_FIELD}{generation}{rest}"))
}

impl DerivedValues {
    /// Returns the variation for a comparison of two ends. It leaves out the derived values that
    /// are outdated in the second, so those still count as differences.
    pub(crate) fn variation<T: PartialEq + Debug>(
        &self,
        reference: &Reference<'_, T>,
        [one, other]: [&Trial<T>; 2],
    ) -> Variation {
        let of_versions = self.of_versions.get_or_init(|| {
            let offsets = SKIPPED_REVISIONS.map(|revisions| Offsets {
                revisions,
                ..Offsets::default()
            });
            reference.extend(reference.variation, offsets)
        });
        let known = self.of_durations.get_or_init(|| {
            // In real time the delays could outlast the run.
            if reference.builder.run.pace.is_real() {
                return of_versions.clone();
            }
            let offsets = WRITE_DELAYS.map(|write_delay| Offsets {
                write_delay,
                ..Offsets::default()
            });
            reference.extend(of_versions, offsets)
        });

        let mut variation = self.with_generations(reference, known, [one, other]);
        variation.retain_new(reference.variation, |place| {
            !of_versions.has_value(place)
                || !other
                    .revisions
                    .ends_with_shared_value(&one.revisions, place)
        });
        variation
    }

    /// Adds to `known` the values that follow the generations in which two ends differ.
    fn with_generations<T: PartialEq + Debug>(
        &self,
        reference: &Reference<'_, T>,
        known: &Variation,
        [one, other]: [&Trial<T>; 2],
    ) -> Variation {
        let mut firsts = FirstGenerations::new();
        for (key, &usual) in &one.state.generations {
            if let Some(&reached) = other.state.generations.get(key)
                && reached != usual
            {
                firsts.insert(key.clone(), (reached + 1).saturating_sub(usual));
            }
        }
        if firsts.is_empty() {
            return known.clone();
        }
        let cell = lock(&self.of_generations)
            .entry(firsts.clone())
            .or_default()
            .clone();
        let learned = cell.get_or_init(|| reference.generation_values(known, firsts));

        let mut variation = learned.variation.clone();
        if let Some(expected) = &learned.expected
            && one.state.generations == reference.end.state.generations
        {
            let wrong = diff::objects(
                &variation.rename(expected),
                &variation.rename(other.objects()),
            );
            let wrong = BTreeSet::from_iter(wrong.iter().map(Difference::place));
            variation.retain_new(known, |place| !wrong.contains(place));
        }
        variation
    }

    /// Returns one line for each place that varies.
    pub(crate) fn describe(&self) -> BTreeSet<String> {
        let cells = lock(&self.of_generations);
        let all = cells
            .values()
            .filter_map(|cell| Some(&cell.get()?.variation))
            .chain(self.of_durations.get());
        all.flat_map(Variation::describe).collect()
    }
}

impl<T: PartialEq + Debug> Reference<'_, T> {
    fn generation_values(&self, known: &Variation, firsts: FirstGenerations) -> GenerationValues {
        let offsets = FIRST_GENERATIONS.map(|generation| Offsets {
            first_generations: firsts.keys().map(|key| (key.clone(), generation)).collect(),
            ..Offsets::default()
        });
        let variation = self.extend(known, offsets);

        let mut expected = None;
        // No offset leads to a lower generation than the usual one.
        if variation != *known && firsts.values().all(|first| *first > 0) {
            let end = self.run_with(Offsets {
                first_generations: firsts,
                ..Offsets::default()
            });
            expected = end.map(|end| end.state.objects);
        }
        GenerationValues {
            variation,
            expected,
        }
    }

    fn run_with(&self, offsets: Offsets) -> Option<Trial<T>> {
        let mut builder = self.builder.clone();
        builder.run.offsets = offsets;
        (self.run)(&builder)
    }

    /// Adds to `known` the values that follow the offsets.
    fn extend(&self, known: &Variation, [first, second]: [Offsets; 2]) -> Variation {
        let run = |offsets| {
            self.run_with(offsets)
                .filter(|end| self.end.compare(end, known).is_some())
        };
        let mut variation = known.clone();
        if let Some(one) = run(first)
            && let Some(other) = run(second)
        {
            variation.learn_derived(self.end, [&one, &other]);
        }
        variation
    }
}
