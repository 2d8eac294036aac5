//! A store wrapper that injects one fault.

use crate::journals::Fault;
use async_trait::async_trait;
use futures::StreamExt;
use luthier_store::{
    Changes, CompareOp, Error, ErrorKind, KeyRange, Lease, LeaseId, Leases, Op, OpResponse, Put,
    RangeRequest, RangeResponse, Result, Revision, Store, StoreStatus, Txn, TxnResponse,
    WatchRequest, WatchStream,
};
use std::{sync::Arc, time::Duration};

/// A store with fault injection points, each of which is inactive by default.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultyStore {
    inner: Option<Arc<dyn Store>>,
    txn: Option<fn(&mut Txn)>,
    done: Option<fn(&mut TxnResponse)>,
    one_by_one: bool,
    has_failed: bool,
    range: Option<fn(&mut RangeRequest)>,
    found: Option<fn(&mut RangeResponse)>,
    compact: Option<fn(Revision) -> Revision>,
    watch: Option<fn(&mut WatchRequest)>,
    watches_late: bool,
    changes: Option<fn(&mut Changes) -> bool>,
    ttl: Option<fn(Duration) -> Duration>,
    ignores_lease_calls: bool,
    pub(crate) loses_last_write: bool,
    pub(crate) journal: Option<Fault>,
}

/// Returns a faulty store for each contract test, by test name.
pub(crate) fn faulty_stores() -> Vec<(&'static str, FaultyStore)> {
    let l = FaultyStore::default;
    vec![
        (
            "a_key_is_created_once",
            FaultyStore {
                txn: Some(|t| t.when.clear()),
                ..l()
            },
        ),
        (
            "a_stale_update_is_refused_and_shows_what_is_there",
            FaultyStore {
                txn: Some(|t| t.otherwise.clear()),
                ..l()
            },
        ),
        (
            "writes_of_one_transaction_share_the_next_revision",
            FaultyStore {
                one_by_one: true,
                ..l()
            },
        ),
        (
            "a_transaction_is_done_whole_or_not_at_all",
            FaultyStore {
                one_by_one: true,
                ..l()
            },
        ),
        (
            "a_transaction_that_changes_nothing_makes_no_revision",
            FaultyStore {
                txn: Some(|t| t.then.push(Put::new("hidden", "").into())),
                ..l()
            },
        ),
        (
            "every_figure_of_a_key_can_be_compared",
            FaultyStore {
                txn: Some(|t| {
                    for c in t.when.iter_mut().filter(|c| c.is == CompareOp::Less) {
                        c.is = CompareOp::NotEqual;
                    }
                }),
                ..l()
            },
        ),
        (
            "a_compare_over_a_range_holds_for_each_key",
            FaultyStore {
                txn: Some(|t| t.when.iter_mut().for_each(|c| c.keys = KeyRange::one("a1"))),
                ..l()
            },
        ),
        (
            "a_read_in_a_transaction_sees_its_writes",
            FaultyStore {
                txn: Some(|t| {
                    for op in &mut t.then {
                        if let Op::Range(r) = op {
                            r.at = Some(Revision(2)); // before the transaction
                        }
                    }
                }),
                ..l()
            },
        ),
        (
            "a_nested_transaction_takes_its_own_side",
            FaultyStore {
                txn: Some(|t| {
                    for op in &mut t.then {
                        if let Op::Txn(inner) = op {
                            inner.when.clear();
                        }
                    }
                }),
                ..l()
            },
        ),
        (
            "a_put_gives_back_what_it_replaced",
            FaultyStore {
                done: Some(|r| {
                    r.responses
                        .iter_mut()
                        .for_each(|r| *r = OpResponse::Put(None));
                }),
                ..l()
            },
        ),
        (
            "a_range_is_deleted_at_once",
            FaultyStore {
                txn: Some(|t| {
                    for op in &mut t.then {
                        if let Op::Delete(d) = op {
                            d.keys = KeyRange::one("p/1");
                        }
                    }
                }),
                ..l()
            },
        ),
        (
            "a_key_written_twice_is_refused",
            FaultyStore {
                txn: Some(|t| t.then.truncate(1)),
                ..l()
            },
        ),
        (
            "revisions_and_versions_are_counted",
            FaultyStore {
                found: Some(|r| r.kvs.iter_mut().for_each(|kv| kv.version = 1)),
                ..l()
            },
        ),
        (
            "a_range_is_in_key_order_and_whole",
            FaultyStore {
                found: Some(|r| r.kvs.reverse()),
                ..l()
            },
        ),
        (
            "a_limit_cuts_short_and_says_so",
            FaultyStore {
                found: Some(|r| r.more = false),
                ..l()
            },
        ),
        (
            "keys_and_counts_come_without_values",
            FaultyStore {
                range: Some(|r| r.keys_only = false),
                ..l()
            },
        ),
        (
            "concurrent_increments_are_all_counted",
            FaultyStore {
                txn: Some(|t| t.when.clear()),
                ..l()
            },
        ),
        (
            "the_past_reads_as_it_was",
            FaultyStore {
                range: Some(|r| r.at = None),
                ..l()
            },
        ),
        (
            "the_future_cannot_be_read",
            FaultyStore {
                range: Some(|r| r.at = None),
                ..l()
            },
        ),
        (
            "compaction_keeps_the_present_and_its_own_revision",
            FaultyStore {
                compact: Some(Revision::next),
                ..l()
            },
        ),
        (
            "compacted_history_is_refused",
            FaultyStore {
                compact: Some(|_| Revision(0)),
                ..l()
            },
        ),
        (
            "a_watch_misses_nothing_after_it_returned",
            FaultyStore {
                watches_late: true,
                ..l()
            },
        ),
        (
            "a_watch_begins_after_the_revision_it_names",
            FaultyStore {
                watch: Some(|w| w.after = None),
                ..l()
            },
        ),
        (
            "all_changes_of_a_revision_come_together",
            FaultyStore {
                changes: Some(|c| {
                    c.events.truncate(1);
                    true
                }),
                ..l()
            },
        ),
        (
            "a_watch_sees_its_keys_alone",
            FaultyStore {
                watch: Some(|w| w.keys = KeyRange::all()),
                ..l()
            },
        ),
        (
            "a_deletion_tells_key_and_revision",
            FaultyStore {
                changes: Some(|c| {
                    c.events
                        .iter_mut()
                        .for_each(|e| e.kv.modified = Revision(0));
                    true
                }),
                ..l()
            },
        ),
        (
            "previous_values_come_if_asked_for",
            FaultyStore {
                watch: Some(|w| w.prev = true),
                ..l()
            },
        ),
        (
            "a_watch_from_compacted_history_is_refused",
            FaultyStore {
                watch: Some(|w| w.after = None),
                ..l()
            },
        ),
        (
            "list_then_watch_gives_every_state",
            FaultyStore {
                changes: Some(|c| c.revision.0 % 50 != 0),
                ..l()
            },
        ),
        (
            "progress_says_how_far_a_watch_has_seen",
            FaultyStore {
                changes: Some(|c| {
                    c.revision = if c.events.is_empty() {
                        Revision(1)
                    } else {
                        c.revision
                    };
                    true
                }),
                ..l()
            },
        ),
        (
            "a_lease_ends_with_its_keys_and_not_before",
            FaultyStore {
                ttl: Some(|t| t / 5),
                ..l()
            },
        ),
        (
            "a_lease_kept_alive_goes_on",
            FaultyStore {
                ignores_lease_calls: true,
                ..l()
            },
        ),
        (
            "a_revoked_lease_takes_its_keys_at_once",
            FaultyStore {
                ignores_lease_calls: true,
                ..l()
            },
        ),
        (
            "a_put_without_the_lease_frees_the_key",
            FaultyStore {
                txn: Some(|t| {
                    for op in &mut t.then {
                        if let Op::Put(p) = op {
                            p.ignore_lease = false;
                        }
                    }
                }),
                ..l()
            },
        ),
        (
            "an_unknown_lease_is_refused",
            FaultyStore {
                txn: Some(|t| {
                    for op in &mut t.then {
                        if let Op::Put(p) = op {
                            p.lease = LeaseId::NONE;
                        }
                    }
                }),
                ..l()
            },
        ),
        (
            "what_was_acknowledged_survives_a_crash",
            FaultyStore {
                loses_last_write: true,
                ..l()
            },
        ),
        (
            "revisions_go_on_after_a_crash",
            FaultyStore {
                loses_last_write: true,
                ..l()
            },
        ),
        (
            "a_watch_goes_on_or_is_refused_after_a_crash",
            FaultyStore {
                watch: Some(|w| w.after = None),
                ..l()
            },
        ),
        (
            "a_lease_survives_a_crash",
            FaultyStore {
                loses_last_write: true,
                ..l()
            },
        ),
        (
            "an_old_key_survives_a_long_log_and_a_crash",
            FaultyStore {
                journal: Some(Fault::ReplacesWithNothing),
                ..l()
            },
        ),
        (
            "each_operation_has_its_response_in_order",
            FaultyStore {
                done: Some(|d| d.responses.reverse()),
                ..l()
            },
        ),
        (
            "a_nested_transaction_reports_its_outcome",
            FaultyStore {
                done: Some(|d| d.responses.retain(|r| !matches!(r, OpResponse::Txn(_)))),
                ..l()
            },
        ),
        (
            "all_compares_must_hold",
            FaultyStore {
                txn: Some(|t| t.when.truncate(1)),
                ..l()
            },
        ),
        (
            "every_response_has_the_current_revision",
            FaultyStore {
                found: Some(|f| f.revision = f.kvs.first().map_or(f.revision, |kv| kv.modified)),
                ..l()
            },
        ),
        (
            "large_values_and_ranges_are_returned_whole",
            FaultyStore {
                range: Some(|r| r.limit = 1000),
                ..l()
            },
        ),
        (
            "pages_of_one_revision_are_complete_and_counted",
            FaultyStore {
                range: Some(|r| r.total = false),
                ..l()
            },
        ),
        (
            "reads_and_events_agree_on_every_field",
            FaultyStore {
                found: Some(|f| f.kvs.iter_mut().for_each(|kv| kv.version = 1)),
                ..l()
            },
        ),
        (
            "a_slow_watch_skips_nothing",
            FaultyStore {
                changes: Some(|c| c.revision != Revision(130)),
                ..l()
            },
        ),
        (
            "reads_and_events_name_the_lease",
            FaultyStore {
                found: Some(|f| f.kvs.iter_mut().for_each(|kv| kv.lease = LeaseId::NONE)),
                ..l()
            },
        ),
        (
            "a_lease_expires_soon_after_its_ttl_and_alone",
            FaultyStore {
                ttl: Some(|ttl| ttl * 10),
                ..l()
            },
        ),
        (
            "a_working_store_has_not_failed",
            FaultyStore {
                has_failed: true,
                ..l()
            },
        ),
        // The wrapper passes on neither `failed` nor `is_durable`.
        ("broken_storage_fails_the_store", l()),
        ("a_store_that_survives_a_crash_is_declared_durable", l()),
    ]
}

impl FaultyStore {
    pub(crate) fn with(&self, inner: Arc<dyn Store>) -> Self {
        Self {
            inner: Some(inner),
            ..self.clone()
        }
    }
    fn inner(&self) -> &Arc<dyn Store> {
        self.inner.as_ref().expect("`with` was not called")
    }
    fn real_leases(&self) -> &dyn Leases {
        self.inner().leases().expect("the store has no lease API")
    }
}

fn inject<T>(fault: Option<fn(&mut T)>, target: &mut T) {
    if let Some(fault) = fault {
        fault(target);
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        inject(self.range, &mut request);
        let mut found = self.inner().range(request).await?;
        inject(self.found, &mut found);
        Ok(found)
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnResponse> {
        inject(self.txn, &mut txn);
        let mut last = TxnResponse::default();
        if self.one_by_one {
            for op in txn.then {
                last = self.inner().txn(Txn::new().then(op)).await?;
            }
            return Ok(last);
        }
        last = self.inner().txn(txn).await?;
        inject(self.done, &mut last);
        Ok(last)
    }

    async fn watch(&self, mut request: WatchRequest) -> Result<WatchStream> {
        inject(self.watch, &mut request);
        let inner = self.inner().clone();
        let changes = self.changes;
        let watch = if self.watches_late {
            let late = async move {
                inner
                    .watch(request)
                    .await
                    .expect("a valid watch was rejected")
            };
            futures::stream::once(late).flatten().boxed()
        } else {
            inner.watch(request).await?
        };
        let filtered = watch.filter_map(move |item| {
            let item = match (item, changes) {
                (Ok(mut c), Some(fault)) => fault(&mut c).then_some(Ok(c)),
                (item, _) => Some(item),
            };
            std::future::ready(item)
        });
        Ok(filtered.boxed())
    }

    async fn compact(&self, revision: Revision) -> Result<()> {
        let to = self.compact.map_or(revision, |fault| fault(revision));
        self.inner().compact(to).await
    }

    async fn status(&self) -> Result<StoreStatus> {
        self.inner().status().await
    }

    async fn progress(&self) -> Result<()> {
        self.inner().progress().await
    }

    async fn failed(&self) -> Error {
        if self.has_failed {
            return Error::new(ErrorKind::Unavailable, "write");
        }
        std::future::pending().await
    }

    fn leases(&self) -> Option<&dyn Leases> {
        Some(self)
    }
}

#[async_trait]
impl Leases for FaultyStore {
    async fn grant(&self, ttl: Duration, id: Option<LeaseId>) -> Result<Lease> {
        let ttl = self.ttl.map_or(ttl, |fault| fault(ttl));
        self.real_leases().grant(ttl, id).await
    }
    async fn keep_alive(&self, id: LeaseId) -> Result<Lease> {
        if self.ignores_lease_calls {
            let mut lease = self.real_leases().lease(id).await?;
            lease.remaining = lease.ttl;
            return Ok(lease);
        }
        self.real_leases().keep_alive(id).await
    }
    async fn revoke(&self, id: LeaseId) -> Result<()> {
        if self.ignores_lease_calls {
            return Ok(());
        }
        self.real_leases().revoke(id).await
    }
    async fn lease(&self, id: LeaseId) -> Result<Lease> {
        self.real_leases().lease(id).await
    }
    async fn list(&self) -> Result<Vec<LeaseId>> {
        self.real_leases().list().await
    }
}
