//! The latencies of requests, grouped as for Kubernetes' service level of API calls.

use std::{collections::BTreeMap, time::Duration};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verb {
    Get,
    List,
    Create,
    Update,
    Patch,
    Delete,
}

/// The times of the requests of each verb and resource.
#[derive(Debug, Default)]
pub(super) struct Latencies {
    times: BTreeMap<(Verb, &'static str), Vec<Duration>>,
    /// The number of attempts that failed and were repeated.
    pub(super) retries: usize,
    pub(super) last_retry_cause: Option<String>,
}

/// The highest 99th percentile among some groups of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slowest {
    pub(super) p99: Duration,
    pub(super) verb: Verb,
    pub(super) resource: &'static str,
}

impl Latencies {
    pub(super) fn record(&mut self, verb: Verb, resource: &'static str, time: Duration) {
        self.times.entry((verb, resource)).or_default().push(time);
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (group, times) in other.times {
            self.times.entry(group).or_default().extend(times);
        }
        self.retries += other.retries;
    }

    pub(super) fn slowest_single(&self) -> Option<Slowest> {
        self.groups().filter(|group| group.verb != Verb::List).max()
    }

    pub(super) fn slowest_list(&self) -> Option<Slowest> {
        self.groups().filter(|group| group.verb == Verb::List).max()
    }

    fn groups(&self) -> impl Iterator<Item = Slowest> {
        self.times.iter().map(|(&(verb, resource), times)| Slowest {
            p99: p99(times.clone()),
            verb,
            resource,
        })
    }
}

/// Returns the 99th percentile by nearest rank. There must be a sample.
pub(super) fn p99(mut times: Vec<Duration>) -> Duration {
    let rank = (times.len() * 99).div_ceil(100);
    *times.select_nth_unstable(rank - 1).1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_fast_requests_do_not_hide_a_slow_kind_of_request() {
        let mut latencies = Latencies::default();
        for millis in 1..=1000 {
            latencies.record(Verb::Update, "leases", Duration::from_millis(millis));
        }
        assert_eq!(latencies.slowest_single().unwrap().p99.as_millis(), 990);
        assert_eq!(latencies.slowest_list(), None);

        latencies.record(Verb::Create, "jobs", Duration::from_secs(2));
        latencies.record(Verb::List, "pods", Duration::from_secs(9));
        assert_eq!(latencies.slowest_single().unwrap().resource, "jobs");
        assert_eq!(latencies.slowest_list().unwrap().p99.as_secs(), 9);
    }
}
