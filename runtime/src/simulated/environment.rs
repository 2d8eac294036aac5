//! The environment variables of simulated containers, which are stored once where they are equal.

use crate::sync::lock;
use luthier_env::Rng;
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex},
};

/// The mean number of variables in a run.
const RUN_VARIABLES: u64 = 16;

type Variable = (String, String);

/// A store for the environment variables of simulated containers, which any number of runtimes can
/// [share](super::Simulated::with_environment_pool).
///
/// Kubernetes gives a container seven variables or more for each Service in its namespace, which is
/// most of a simulated container's memory unless equal ones are shared.
#[derive(Clone, Default)]
pub struct EnvironmentPool(Arc<Mutex<Runs>>);

#[derive(Default)]
struct Runs {
    all: BTreeSet<Arc<[Variable]>>,
    /// The size of `all` above which unused runs are dropped.
    limit: usize,
}

/// The variables of one container, as runs of consecutive variables.
#[derive(Clone, Debug)]
pub(super) struct Environment(Arc<[Arc<[Variable]>]>);

impl fmt::Debug for EnvironmentPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnvironmentPool").finish_non_exhaustive()
    }
}

impl EnvironmentPool {
    pub(super) fn store(&self, variables: &[Variable]) -> Environment {
        // A name decides where a run ends, so one more or another variable changes only its run.
        let ends_run = |(name, _): &Variable| Rng::new(0).fork(name).below(RUN_VARIABLES) == 0;
        let mut runs = lock(&self.0);
        let stored = variables.split_inclusive(ends_run);
        Environment(stored.map(|run| runs.share(run)).collect())
    }
}

impl Runs {
    fn share(&mut self, run: &[Variable]) -> Arc<[Variable]> {
        if let Some(known) = self.all.get(run) {
            return known.clone();
        }
        if self.all.len() > self.limit {
            self.all.retain(|run| Arc::strong_count(run) > 1);
            self.limit = 2 * self.all.len();
        }

        let run = Arc::<[Variable]>::from(run);
        self.all.insert(run.clone());
        run
    }
}

impl Environment {
    pub(super) fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.0.iter().flat_map(|run| run.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a variable that no other pod has, and 1,000 that all have.
    fn variables(pod: usize) -> Vec<Variable> {
        let common = (0..1000).map(|n| (format!("SERVICE_{n}"), n.to_string()));
        let own = ("POD".to_owned(), pod.to_string());
        [own].into_iter().chain(common).collect()
    }

    fn stored_variables(pool: &EnvironmentPool) -> usize {
        lock(&pool.0).all.iter().map(|run| run.len()).sum()
    }

    #[test]
    fn environments_that_differ_in_one_variable_share_the_others() {
        let pool = EnvironmentPool::default();
        let stored = Vec::from_iter((0..20).map(|pod| pool.store(&variables(pod))));
        for (pod, environment) in stored.iter().enumerate() {
            assert!(environment.variables().eq(&variables(pod)));
        }
        assert!(stored_variables(&pool) < 3000);
    }

    #[test]
    fn variables_of_removed_containers_are_dropped() {
        let pool = EnvironmentPool::default();
        for pod in 0..1000 {
            pool.store(&[("POD".to_owned(), pod.to_string())]);
        }
        assert!(stored_variables(&pool) < 10);
    }
}
