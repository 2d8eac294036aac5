//! The contract of a [`Store`] as test functions, for any implementation.
//!
//! Write a [`Fixture`] that opens your store, and have [`run`] try every clause on it:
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
//!         self.0.sleep(time).await; // paused time: an hour costs nothing
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let report = testing::run(&Memory(Env::simulated(1))).await;
//! assert!(report.passed(), "{report}");
//! # });
//! ```
//!
//! A clause whose part a store does not offer (leases, a life after a crash) is skipped, and the report says so.

mod durability;
mod history;
mod leases;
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
    fmt::{self, Debug},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

/// What the contract needs to know of an implementation.
#[async_trait]
pub trait Fixture: Debug + Send + Sync {
    /// A new, empty store.
    async fn open(&self) -> Arc<dyn Store>;

    /// Ends the store that was opened last as a power cut would, and opens what is left of it. `None`: it does not survive.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Lets time pass for the store: under paused time at once, otherwise by waiting.
    async fn advance(&self, time: Duration);
}

/// A part of the contract. A store offers those that it can.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Level {
    /// Ranges and transactions on the present: what anything that calls itself a store has.
    Transactions,
    /// Reads of the past, and compaction.
    History,
    /// Watches: with these, the API server runs.
    Watches,
    /// Keys that end by themselves. Without paused time these clauses need a machine that is never more than 3 s late.
    Leases,
    /// What is left after a crash.
    Durability,
}

/// One thing that must hold, named by it.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct TestCase {
    /// What must hold, in words joined by `_`.
    pub name: &'static str,
    /// The part it belongs to.
    pub level: Level,
    /// Tries it on a store of the fixture; panics if it does not hold.
    pub run: for<'a> fn(&'a dyn Fixture) -> BoxFuture<'a, Outcome>,
}

/// `Err`: the store does not offer what the clause is about.
pub type Outcome = std::result::Result<(), NotOffered>;

/// The part of a store that is not there.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct NotOffered(pub &'static str);

macro_rules! table { ($($level:ident in $module:ident: $($name:ident)*;)*) => {
    /// The whole contract, by level.
    pub fn test_cases() -> &'static [TestCase] {
        &[$($(TestCase {
            name: stringify!($name),
            level: Level::$level,
            run: |f| Box::pin($module::$name(f)),
        }),*),*]
    }
} }

table! {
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
}

/// How one clause went.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestResult {
    /// It holds.
    Passed,
    /// The store does not offer it.
    Skipped(&'static str),
    /// It does not hold, and why.
    Failed(String),
}

/// How an implementation stands to the contract. As text: a line for each clause.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// Every clause tried, in the order of [`clauses`].
    pub verdicts: Vec<(TestCase, TestResult)>,
}

impl Report {
    /// Whether no clause failed.
    pub fn passed(&self) -> bool {
        self.verdicts
            .iter()
            .all(|(_, v)| !matches!(v, TestResult::Failed(_)))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (clause, verdict) in &self.verdicts {
            write!(f, "{:<12} {}: ", format!("{:?}", clause.level), clause.name)?;
            match verdict {
                TestResult::Passed => writeln!(f, "ok")?,
                TestResult::Skipped(why) => writeln!(f, "not offered: {why}")?,
                TestResult::Failed(why) => writeln!(f, "FAILED: {why}")?,
            }
        }
        Ok(())
    }
}

/// Runs every contract test against the stores of `fixture` and returns the results.
///
/// See the [module documentation](self) for an example.
pub async fn verify(fixture: &dyn Fixture) -> contract::Report {
    let results = run(fixture).await.verdicts.into_iter();
    results
        .map(|(case, result)| {
            let status = match result {
                TestResult::Passed => Status::Passed,
                TestResult::Skipped(feature) => Status::Skipped(feature.to_owned()),
                TestResult::Failed(message) => Status::Failed(message),
            };
            (case.name, status)
        })
        .collect()
}

/// Tries every clause.
pub async fn run(fixture: &dyn Fixture) -> Report {
    let mut report = Report::default();
    for clause in test_cases() {
        report
            .verdicts
            .push((*clause, run_test_case(fixture, clause).await));
    }
    report
}

/// Tries one clause. A panic is a failure with its message; the panic hook sees it too.
pub async fn run_test_case(fixture: &dyn Fixture, clause: &TestCase) -> TestResult {
    match AssertUnwindSafe((clause.run)(fixture)).catch_unwind().await {
        Ok(Ok(())) => TestResult::Passed,
        Ok(Err(NotOffered(what))) => TestResult::Skipped(what),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            TestResult::Failed(text.unwrap_or("a panic without a message").to_owned())
        }
    }
}

/// What a store may take for anything: far more than it should, as a loaded machine is no reason to fail.
const LIMIT: Duration = Duration::from_secs(120);

/// The next item of a watch.
async fn item(fixture: &dyn Fixture, watch: &mut WatchStream) -> Option<Result<Changes>> {
    luthier_env::select! {
        item = watch.next() => item,
        () = fixture.advance(LIMIT) => panic!("no change came within {LIMIT:?}"),
    }
}

/// The next changes of a watch.
async fn next(fixture: &dyn Fixture, watch: &mut WatchStream) -> Changes {
    let item = item(fixture, watch).await;
    item.expect("a watch does not end by itself")
        .expect("a watch goes on")
}
