//! Offsets to the counters and times of an undisturbed run, which reveal the values that an operator
//! derives from them. Another seed hardly changes a resource version, a generation or a duration,
//! but a disturbance does.

use super::{Trial, Variation};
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
const WRITE_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];

/// Resources by the prefix of their keys in the store.
type Prefixes = BTreeSet<String>;

/// The offsets of one run. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offsets {
    /// The number of revisions that the store skips before the cluster starts.
    pub(crate) revisions: u32,
    /// The delay of each write of a process, except those of Leases.
    pub(crate) write_delay: Duration,
    /// The generation of new objects of these resources.
    first_generation: Option<(u64, Prefixes)>,
}

/// A cache of the variations that runs with offsets have shown.
#[derive(Default)]
pub(crate) struct DerivedValues {
    of_durations: OnceLock<Variation>,
    of_generations: Mutex<BTreeMap<Prefixes, Arc<OnceLock<Variation>>>>,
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
    pub(crate) async fn skip_revisions(&self, store: &dyn Store) -> Result {
        for _ in 0..self.revisions / 2 {
            store.put(SCRATCH_KEY, "").await?;
            store.delete(SCRATCH_KEY).await?;
        }
        Ok(())
    }

    /// Replaces the generation 1 in the objects that `txn` stores. No request can set that field.
    pub(crate) fn shift_generations(&self, txn: &mut Txn) {
        let Some((generation, prefixes)) = &self.first_generation else {
            return;
        };
        for op in &mut txn.then {
            match op {
                Op::Txn(nested) => self.shift_generations(nested),
                Op::Put(put) if prefixes.iter().any(|it| put.key.starts_with(it.as_bytes())) => {
                    if let Some(shifted) = with_first_generation(&put.value, *generation) {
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
    /// Returns the variation for a comparison of two ends. It covers generations only for the
    /// resources in which those differ, so an outdated copy of any other generation still shows.
    pub(crate) fn variation<T: PartialEq + Debug>(
        &self,
        reference: &Reference<'_, T>,
        [one, other]: [&Trial<T>; 2],
    ) -> Variation {
        let known = self.of_durations.get_or_init(|| {
            // In real time the delays could outlast the run.
            if reference.builder.run.pace.is_real() {
                return reference.variation.clone();
            }
            let offsets = WRITE_DELAYS.map(|write_delay| Offsets {
                write_delay,
                ..Offsets::default()
            });
            reference.extend(reference.variation, offsets)
        });

        let mut prefixes = Prefixes::new();
        for (key, generation) in &one.state.generations {
            if other
                .state
                .generations
                .get(key)
                .is_some_and(|it| it != generation)
            {
                prefixes.insert(key.0.clone());
            }
        }
        if prefixes.is_empty() {
            return known.clone();
        }
        let offsets = FIRST_GENERATIONS.map(|generation| Offsets {
            first_generation: Some((generation, prefixes.clone())),
            ..Offsets::default()
        });
        let cell = lock(&self.of_generations)
            .entry(prefixes)
            .or_default()
            .clone();
        cell.get_or_init(|| reference.extend(known, offsets))
            .clone()
    }

    /// Returns one line for each place that varies.
    pub(crate) fn describe(&self) -> BTreeSet<String> {
        let cells = lock(&self.of_generations);
        let all = cells
            .values()
            .filter_map(|cell| cell.get())
            .chain(self.of_durations.get());
        all.flat_map(Variation::describe).collect()
    }
}

impl<T: PartialEq + Debug> Reference<'_, T> {
    /// Adds to `known` the values that follow the offsets.
    fn extend(&self, known: &Variation, [first, second]: [Offsets; 2]) -> Variation {
        let run = |offsets| {
            let mut builder = self.builder.clone();
            builder.run.offsets = offsets;
            (self.run)(&builder).filter(|end| self.end.compare(end, known).is_some())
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
