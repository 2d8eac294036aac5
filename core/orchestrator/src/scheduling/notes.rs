//! The keys in which a fleet's scheduler leaves its successor what no workload or host records.

use super::overtaking::Timers;
use luthier_env::MonotonicTime;
use luthier_sched::{LabelMap, PodUid};
use luthier_store::{Delete, KeyRange, KeyValue, Put, RangeRequest, Result, Store, Txn};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, time::Duration};

const PREFIX: &str = "fleet/scheduler/";
const TIMERS: &str = "fleet/scheduler/timers";
/// The prefix of the labels of each host that is live or has runs.
const LABELS: &str = "fleet/scheduler/labels/";
/// The prefix of the last firm claim of each waiting workload.
const CLAIMS: &str = "fleet/scheduler/claims/";
/// The number of keys in one request. The labels of a host can have 32 KiB.
const MAX_REQUEST_KEYS: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The notes that the last leader has left.
#[derive(Default)]
pub(super) struct Notes {
    pub(super) timers: Timers,
    pub(super) labels: BTreeMap<String, LabelMap>,
    pub(super) claims: BTreeMap<PodUid, FirmClaim>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct FirmClaim {
    pub(super) host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) yields_to: Option<ReservedFor>,
    /// Whether it keeps no room at present.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_given_up: bool,
}

/// The identity of a reservation, which a renewal keeps.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ReservedFor {
    pub(super) holder: String,
    pub(super) hosts: Vec<String>,
}

impl Notes {
    pub(super) async fn load(store: &dyn Store) -> Result<Self> {
        let mut notes = Self::default();
        let mut rest = Some(KeyRange::prefix(PREFIX));
        while let Some(keys) = rest {
            let request = RangeRequest::new(keys.clone()).with_limit(MAX_REQUEST_KEYS);
            let page = store.range(request).await?;
            let last = page.kvs.last().filter(|_| page.more);
            rest = last.map(|last| keys.after(&last.key));

            for kv in &page.kvs {
                let key = String::from_utf8_lossy(&kv.key);
                if let Some(host) = key.strip_prefix(LABELS) {
                    let labels: BTreeMap<String, String> = decode(kv);
                    let labels = LabelMap::from_iter(labels);
                    notes.labels.insert(host.to_owned(), labels);
                } else if let Some(name) = key.strip_prefix(CLAIMS) {
                    notes.claims.insert(PodUid(name.into()), decode(kv));
                } else if key == TIMERS {
                    notes.timers = decode(kv);
                }
            }
        }
        Ok(notes)
    }
}

/// Decodes a note. A damaged one must not stop all scheduling, and counts as empty.
fn decode<T: DeserializeOwned + Default>(kv: &KeyValue) -> T {
    serde_json::from_slice(&kv.value).unwrap_or_else(|cause| {
        let key = String::from_utf8_lossy(&kv.key);
        tracing::warn!(%key, %cause, "the scheduler ignores a value that it cannot decode");
        T::default()
    })
}

/// The changes of the notes that are not stored yet.
#[derive(Default)]
pub(super) struct Unsaved {
    /// The value of each key, or `None` to delete it.
    values: BTreeMap<String, Option<String>>,
    not_before: MonotonicTime,
}

impl Unsaved {
    pub(super) fn set_timers(&mut self, timers: &Timers) {
        let value = serde_json::json!(timers).to_string();
        self.values.insert(TIMERS.to_owned(), Some(value));
    }

    pub(super) fn set_labels(&mut self, host: &str, labels: Option<&LabelMap>) {
        let value = labels.map(|labels| {
            let pairs = labels.iter().map(|(key, value)| (&**key, &**value));
            serde_json::json!(BTreeMap::from_iter(pairs)).to_string()
        });
        self.values.insert(format!("{LABELS}{host}"), value);
    }

    pub(super) fn set_claim(&mut self, workload: &str, claim: Option<&FirmClaim>) {
        let value = claim.map(|claim| serde_json::json!(claim).to_string());
        self.values.insert(format!("{CLAIMS}{workload}"), value);
    }

    pub(super) fn next_due(&self) -> Option<MonotonicTime> {
        (!self.values.is_empty()).then_some(self.not_before)
    }

    /// Returns the write that is due. It is repeated after a delay unless [`saved`](Self::saved)
    /// follows, before any further change.
    pub(super) fn begin_save(&mut self, now: MonotonicTime) -> Option<Txn> {
        self.next_due().filter(|due| *due <= now)?;
        self.not_before = now + RETRY_DELAY;
        let values = self.values.iter().take(MAX_REQUEST_KEYS);
        Some(values.fold(Txn::new(), |txn, (key, value)| match value {
            Some(value) => txn.then(Put::new(key.clone(), value.clone())),
            None => txn.then(Delete::new(KeyRange::one(key.clone()))),
        }))
    }

    pub(super) fn saved(&mut self) {
        self.not_before = MonotonicTime::default();
        for _ in 0..MAX_REQUEST_KEYS {
            self.values.pop_first();
        }
    }
}
