//! Contract tests for any implementation of [`Store`].
//!
//! Write a [`Fixture`] that opens your store, and pass it to [`verify_strict`]:
//!
//! ```
//! use luthier_env::Env;
//! use luthier_store::{MemoryStore, Store, testing};
//! use std::{sync::Arc, time::Duration};
//!
//! #[derive(Debug)]
//! struct Memory(Env);
//!
//! #[async_trait::async_trait]
//! impl testing::Fixture for Memory {
//!     async fn open(&self) -> Arc<dyn Store> {
//!         Arc::new(MemoryStore::new(&self.0))
//!     }
//!     async fn advance(&self, time: Duration) {
//!         self.0.sleep(time).await; // returns immediately under paused time
//!     }
//! }
//!
//! # let mut builder = tokio::runtime::Builder::new_current_thread();
//! # builder.enable_time().start_paused(true).build().unwrap().block_on(async {
//! testing::verify_strict(&Memory(Env::simulated(1))).await.assert_passed();
//! # });
//! ```
//!
//! A test that needs a feature which the store lacks, such as leases or durability, is reported as
//! skipped. To run a subset, use [`strict_test_cases`] and [`run_test_case`]. [`verify`] runs only
//! the basic level, which is not enough for the API server or the orchestrator.

mod durability;
mod history;
#[cfg(feature = "journal")]
pub mod journal;
mod leases;
mod strict;
mod transactions;
mod updates;
mod watches;

#[allow(deprecated)]
pub use crate::compat::testing::{Clause, Updates, Verdict, clauses, try_clause};
pub use updates::{UpdateStats, updates};

use crate::{Changes, Result, Store, WatchStream};
use async_trait::async_trait;
use futures::{FutureExt, StreamExt, future::BoxFuture};
use luthier_env::contract::{self, Status};
use std::{
    any::Any,
    fmt::{self, Debug},
    panic::AssertUnwindSafe,
    sync::{Arc, LazyLock},
    time::Duration,
};

/// The adapter through which the contract tests control an implementation.
#[async_trait]
pub trait Fixture: Debug + Send + Sync {
    /// Opens a new, empty store.
    async fn open(&self) -> Arc<dyn Store>;

    /// Crashes the most recently opened store, as a power loss would, and reopens it. Returns
    /// `None` if the store is not durable.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Breaks the storage of the most recently opened store, so that its next write stops it for
    /// good. Returns `false` if the store cannot fail in that way.
    async fn break_storage(&self) -> bool {
        false
    }

    /// Advances the store's clock by `time`: immediately under paused time, otherwise by sleeping.
    async fn advance(&self, time: Duration);
}

/// A group of contract tests. A store need not support every group.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// Ranges and transactions at the current revision. Required of every store.
    Transactions,
    /// Reads at older revisions, and compaction.
    History,
    /// Watches. The API server needs the levels up to this one.
    Watches,
    /// Leases. Without paused time, these tests need a machine that never stalls for more than 3 s.
    Leases,
    /// Recovery after a crash.
    Durability,
}

/// One test of the contract.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// The tested property, in snake case.
    pub name: &'static str,
    /// The group that the test belongs to.
    pub level: Level,
    /// Runs the test on a store from the fixture, and panics if it fails.
    pub run: for<'a> fn(&'a dyn Fixture) -> BoxFuture<'a, Outcome>,
}

/// The return value of a contract test. `Err` means that the test was skipped.
pub type Outcome = std::result::Result<(), NotOffered>;

/// The name of an optional feature that the store does not support.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct NotOffered(pub &'static str);

macro_rules! table { ($($level:ident in $module:ident: $($name:ident)*;)*) => {
    &[$($(TestCase {
        name: stringify!($name),
        level: Level::$level,
        run: |f| Box::pin($module::$name(f)),
    }),*),*]
} }

/// Returns the tests that [`verify`] runs, ordered by [`Level`].
pub fn test_cases() -> &'static [TestCase] {
    BASIC
}

/// Returns the tests that [`verify_strict`] runs, which begin with [`test_cases`].
pub fn strict_test_cases() -> &'static [TestCase] {
    static ALL: LazyLock<Vec<TestCase>> = LazyLock::new(|| [BASIC, STRICT].concat());
    &ALL
}

const BASIC: &[TestCase] = table! {
    Transactions in transactions:
        a_key_is_created_once
        a_stale_update_is_refused_and_shows_what_is_there
        writes_of_one_transaction_share_the_next_revision
        a_transaction_is_done_whole_or_not_at_all
        a_transaction_that_changes_nothing_makes_no_revision
        every_figure_of_a_key_can_be_compared
        a_compare_over_a_range_holds_for_each_key
        a_read_in_a_transaction_sees_its_writes
        a_nested_transaction_takes_its_own_side
        a_put_gives_back_what_it_replaced
        a_range_is_deleted_at_once
        a_key_written_twice_is_refused
        revisions_and_versions_are_counted
        a_range_is_in_key_order_and_whole
        a_limit_cuts_short_and_says_so
        keys_and_counts_come_without_values
        concurrent_increments_are_all_counted;
    History in history:
        the_past_reads_as_it_was
        the_future_cannot_be_read
        compaction_keeps_the_present_and_its_own_revision
        compacted_history_is_refused;
    Watches in watches:
        a_watch_misses_nothing_after_it_returned
        a_watch_begins_after_the_revision_it_names
        all_changes_of_a_revision_come_together
        a_watch_sees_its_keys_alone
        a_deletion_tells_key_and_revision
        previous_values_come_if_asked_for
        a_watch_from_compacted_history_is_refused
        list_then_watch_gives_every_state
        progress_says_how_far_a_watch_has_seen;
    Leases in leases:
        a_lease_ends_with_its_keys_and_not_before
        a_lease_kept_alive_goes_on
        a_revoked_lease_takes_its_keys_at_once
        a_put_without_the_lease_frees_the_key
        an_unknown_lease_is_refused;
    Durability in durability:
        what_was_acknowledged_survives_a_crash
        revisions_go_on_after_a_crash
        a_watch_goes_on_or_is_refused_after_a_crash
        a_lease_survives_a_crash;
};

const STRICT: &[TestCase] = table! {
    Transactions in strict:
        each_operation_has_its_response_in_order
        a_nested_transaction_reports_its_outcome
        all_compares_must_hold
        every_response_has_the_current_revision
        large_values_and_ranges_are_returned_whole
        a_working_store_has_not_failed
        broken_storage_fails_the_store;
    History in strict:
        pages_of_one_revision_are_complete_and_counted;
    Watches in strict:
        reads_and_events_agree_on_every_field
        a_slow_watch_skips_nothing;
    Leases in strict:
        reads_and_events_name_the_lease
        a_lease_expires_soon_after_its_ttl_and_alone;
    Durability in strict:
        a_store_that_survives_a_crash_is_declared_durable;
    Durability in durability:
        an_old_key_survives_a_long_log_and_a_crash;
};

/// The result of one contract test.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestResult {
    /// The test passed.
    Passed,
    /// The test was skipped, because the store lacks the named feature.
    Skipped(&'static str),
    /// The test failed with this message.
    Failed(String),
}

/// The results of [`run`]. Displays as one line per test.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// Each test with its result, in the order of [`test_cases`].
    pub verdicts: Vec<(TestCase, TestResult)>,
}

impl Report {
    /// Returns whether no test failed.
    pub fn passed(&self) -> bool {
        self.verdicts
            .iter()
            .all(|(_, v)| !matches!(v, TestResult::Failed(_)))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (case, result) in &self.verdicts {
            write!(f, "{:<12} {}: ", format!("{:?}", case.level), case.name)?;
            match result {
                TestResult::Passed => writeln!(f, "ok")?,
                TestResult::Skipped(cause) => writeln!(f, "not offered: {cause}")?,
                TestResult::Failed(cause) => writeln!(f, "FAILED: {cause}")?,
            }
        }
        Ok(())
    }
}

/// Runs the basic level of the contract against the stores of `fixture`. Prefer [`verify_strict`].
pub async fn verify(fixture: &dyn Fixture) -> contract::Report {
    verify_cases(fixture, test_cases()).await
}

/// Runs the strict level of the contract: the basic level, and what the API server and the
/// orchestrator rely on beyond it. It gains tests when they come to rely on more.
///
/// See the [module documentation](self) for an example.
pub async fn verify_strict(fixture: &dyn Fixture) -> contract::Report {
    verify_cases(fixture, strict_test_cases()).await
}

async fn verify_cases(fixture: &dyn Fixture, cases: &[TestCase]) -> contract::Report {
    let mut results = vec![];
    for case in cases {
        let status = match run_test_case(fixture, case).await {
            TestResult::Passed => Status::Passed,
            TestResult::Skipped(feature) => Status::Skipped(feature.to_owned()),
            TestResult::Failed(message) => Status::Failed(message),
        };
        results.push((case.name, status));
    }
    results.into_iter().collect()
}

/// Runs the basic level. Unlike [`verify`], it returns the [`Level`] of each test too.
pub async fn run(fixture: &dyn Fixture) -> Report {
    let mut report = Report::default();
    for case in test_cases() {
        report
            .verdicts
            .push((*case, run_test_case(fixture, case).await));
    }
    report
}

/// Runs one contract test. A panic becomes a failure with its message, and also reaches the panic
/// hook.
pub async fn run_test_case(fixture: &dyn Fixture, case: &TestCase) -> TestResult {
    match AssertUnwindSafe((case.run)(fixture)).catch_unwind().await {
        Ok(Ok(())) => TestResult::Passed,
        Ok(Err(NotOffered(what))) => TestResult::Skipped(what),
        Err(panic) => TestResult::Failed(message_of(&*panic)),
    }
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("a panic without a message").to_owned()
}

/// Timeout for any store operation. Generous, so that a loaded machine does not fail a test.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the next item of a watch, or panics on timeout.
async fn next_item(fixture: &dyn Fixture, watch: &mut WatchStream) -> Option<Result<Changes>> {
    luthier_env::select! {
        item = watch.next() => item,
        () = fixture.advance(TIMEOUT) => panic!("the watch yielded nothing within {TIMEOUT:?}"),
    }
}

/// Returns the next changes of a watch, or panics if the watch ends or fails.
async fn next(fixture: &dyn Fixture, watch: &mut WatchStream) -> Changes {
    let item = next_item(fixture, watch).await;
    item.expect("the watch ended without an error")
        .expect("the watch failed")
}
