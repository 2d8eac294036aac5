//! The order of the plans that have the same rank.

use luthier_env::Rng;

/// The default seeds of the library and of the command. A limited search with one of them makes
/// the same runs in every release.
const DEFAULT_SEEDS: [u64; 2] = [0, 1];

/// The seed's choice among plans of equal rank, by which a limited search covers new ground.
pub(super) struct Order(Option<Rng>);

impl Order {
    pub(super) fn new(seed: u64) -> Self {
        Self((!DEFAULT_SEEDS.contains(&seed)).then(|| Rng::new(seed).fork("order")))
    }

    /// Returns whether plans of equal rank are in the order of the undisturbed run.
    pub(super) fn is_default(&self) -> bool {
        self.0.is_none()
    }

    /// Orders `items`, which all have the same rank.
    pub(super) fn shuffle<T>(&mut self, items: &mut [T]) {
        let Some(rng) = &mut self.0 else {
            return;
        };
        for last in (1..items.len()).rev() {
            items.swap(last, rng.below(last as u64 + 1) as usize);
        }
    }

    /// Returns the items without their ranks, the lowest rank first.
    pub(super) fn by_rank<R: Ord, T>(&mut self, mut ranked: Vec<(R, T)>) -> Vec<T> {
        self.shuffle(&mut ranked);
        ranked.sort_by(|(one, _), (other, _)| one.cmp(other));
        ranked.into_iter().map(|(_, item)| item).collect()
    }
}
