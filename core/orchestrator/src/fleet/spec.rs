//! A spec as its client sent it. Another version of the user's type may not decode it, or only a
//! part of it, so it is never encoded again.

use super::{
    error::{Error, ErrorKind},
    policy::PolicyError,
    unknown::Unknown,
    work::Spec,
};
use crate::{
    panics::{Panicked, guarded},
    scheduling::cover,
};
use luthier_sched::{PodInfo, Resources};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::{collections::BTreeMap, fmt};

/// JSON that is passed on unchanged.
pub(super) type Json = Box<RawValue>;

pub(super) fn json(value: impl Serialize) -> Result<Json, Error> {
    serde_json::value::to_raw_value(&value)
        .map_err(|e| Error::new(ErrorKind::Failed, "encode", "a value", e))
}

/// The demands of a spec when it was stored, for the servers that cannot read them from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Needs {
    cpu: i64,
    memory: i64,
    storage: i64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    others: BTreeMap<String, i64>,
    pub(super) is_exclusive: bool,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Needs {
    pub(super) fn of(name: &str, spec: &impl Spec) -> Self {
        let requests = spec.describe(PodInfo::new(name)).requests;
        Self::new(&requests, spec.is_exclusive())
    }

    fn new(requests: &Resources, is_exclusive: bool) -> Self {
        let others = requests.others.iter();
        Self {
            cpu: requests.cpu,
            memory: requests.memory,
            storage: requests.ephemeral_storage,
            others: others.map(|(name, n)| (name.to_string(), *n)).collect(),
            is_exclusive,
            unknown: Unknown::default(),
        }
    }

    /// Raises each amount to at least that of `other`.
    pub(super) fn cover(&mut self, other: &Self) {
        let mut requests = self.requests();
        cover(&mut requests, &other.requests());
        *self = Self::new(&requests, self.is_exclusive);
    }

    pub(super) fn requests(&self) -> Resources {
        let mut requests =
            Resources::new(self.cpu, self.memory).with_ephemeral_storage(self.storage);
        for (name, amount) in &self.others {
            requests = requests.with(name.as_str(), *amount);
        }
        requests
    }
}

/// The reason why a spec cannot be used. Its text is a work's message, so it includes the cause.
#[derive(Debug)]
pub(super) enum SpecError {
    Undecodable(serde_json::Error),
    Panicked(Panicked),
    Policy(PolicyError),
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undecodable(cause) => write!(
                f,
                "this version of the program cannot decode the spec: {cause}"
            ),
            Self::Panicked(panic) => panic.fmt(f),
            Self::Policy(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SpecError {}

/// Decodes `spec` and applies `read`.
pub(super) fn read<W: Spec, T>(spec: &RawValue, read: impl FnOnce(W) -> T) -> Result<T, SpecError> {
    let result = guarded("the spec's code", || {
        serde_json::from_str(spec.get()).map(read)
    })
    .map_err(SpecError::Panicked)?;
    result.map_err(SpecError::Undecodable)
}

pub(super) fn decode<W: Spec>(spec: &RawValue) -> Result<W, SpecError> {
    read(spec, |spec| spec)
}

/// Returns whether two specs differ at most in omitted defaults and in the order of sets.
pub(super) fn is_same<W: Spec>(a: &RawValue, b: &RawValue) -> bool {
    a.get() == b.get() || luthier_merge::is_same(a.get(), b.get(), &luthier_merge::reencode::<W>)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Job {
        tags: BTreeSet<u8>,
        args: Vec<u8>,
    }

    impl Spec for Job {
        fn describe(&self, pod: PodInfo) -> PodInfo {
            pod
        }
    }

    #[test]
    fn specs_are_the_same_apart_from_defaults_and_the_order_of_sets() {
        for (a, b, expected) in [
            (r#"{"tags":[1,2]}"#, r#"{"tags":[2,1]}"#, true),
            (r#"{"args":[]}"#, "{}", true),
            (r#"{"tags":[1,2]}"#, r#"{"tags":[1]}"#, false),
            (r#"{"args":[1,2]}"#, r#"{"args":[2,1]}"#, false),
            (r#"{"new":1}"#, r#"{"new":2}"#, false),
        ] {
            let [a, b] = [a, b].map(|text| serde_json::from_str(text).unwrap());
            assert_eq!(is_same::<Job>(a, b), expected, "{a} and {b}");
        }
    }
}
