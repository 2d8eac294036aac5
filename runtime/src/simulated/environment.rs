//! The environment variables of simulated containers, which are stored once where they are equal.

use super::configs::ConfigPool;
use luthier_env::{Rng, lock};
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex},
};

/// The mean number of variables in a run.
const RUN_VARIABLES: u64 = 16;

type Variable = (String, String);
/// Consecutive variables.
type Run = Arc<[Variable]>;

/// A store for the environment variables of simulated containers, which any number of runtimes can
/// [share](super::Simulated::with_environment_pool).
///
/// Kubernetes gives a container seven variables or more for each Service in its namespace, which is
/// most of a simulated container's memory unless equal ones are shared. The pool also holds the
/// rest of the configuration once for the replicas of a workload.
#[derive(Clone, Default)]
pub struct EnvironmentPool {
    runs: Arc<Mutex<BTreeSet<Run>>>,
    pub(super) configs: ConfigPool,
}

/// The variables of one container.
#[derive(Clone, Debug)]
pub(super) struct Environment(Arc<Stored>);

#[derive(Debug)]
struct Stored {
    runs: Vec<Run>,
    pool: EnvironmentPool,
}

impl fmt::Debug for EnvironmentPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnvironmentPool").finish_non_exhaustive()
    }
}

impl EnvironmentPool {
    pub(super) fn store(&self, variables: &[Variable]) -> Environment {
        // A name decides where a run ends, so one more or another variable changes only its run.
        let ends_run = |(name, _): &Variable| Rng::new(0).fork(name).below(RUN_VARIABLES) == 0;
        let mut known = lock(&self.runs);
        let runs = variables.split_inclusive(ends_run).map(|run| {
            known.get(run).cloned().unwrap_or_else(|| {
                let run = Run::from(run);
                known.insert(run.clone());
                run
            })
        });
        let mut runs: Vec<_> = runs.collect();
        runs.shrink_to_fit();

        Environment(Arc::new(Stored {
            runs,
            pool: self.clone(),
        }))
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        let mut known = lock(&self.pool.runs);
        for run in self.runs.drain(..) {
            // The pool has the other reference.
            if Arc::strong_count(&run) == 2 {
                known.remove(&run);
            }
        }
    }
}

impl Environment {
    pub(super) fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.0.runs.iter().flat_map(|run| run.iter())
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
        lock(&pool.runs).iter().map(|run| run.len()).sum()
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
        let mut stored = Vec::from_iter((0..20).map(|pod| pool.store(&variables(pod))));

        stored.truncate(1);
        assert_eq!(stored_variables(&pool), 1001);
        stored.clear();
        assert_eq!(stored_variables(&pool), 0);
    }
}
