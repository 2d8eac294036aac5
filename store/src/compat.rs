//! Deprecated aliases that keep the former names of renamed items compiling.

#![allow(deprecated)]

use crate::{Revision, State, StateMachine};

#[deprecated(since = "0.1.0", note = "renamed to `ApplyResult`")]
#[doc(hidden)]
pub use crate::ApplyResult as Answer;

#[deprecated(since = "0.1.0", note = "renamed to `CompareTarget`")]
#[doc(hidden)]
pub use crate::CompareTarget as Figure;

#[deprecated(since = "0.1.0", note = "renamed to `CompareOp`")]
#[doc(hidden)]
pub use crate::CompareOp as Is;

#[deprecated(since = "0.1.0", note = "renamed to `KeyRange`")]
#[doc(hidden)]
pub use crate::KeyRange as Keys;

#[deprecated(since = "0.1.0", note = "renamed to `StateMachine`")]
#[doc(hidden)]
pub type Machine = crate::StateMachine;

impl State {
    #[deprecated(since = "0.1.0", note = "renamed to `history_midpoint`")]
    #[doc(hidden)]
    pub fn half(&self) -> Option<Revision> {
        self.history_midpoint()
    }
}

impl StateMachine {
    #[deprecated(since = "0.1.0", note = "renamed to `compaction_target`")]
    #[doc(hidden)]
    pub fn overfull(&self, limit: u64) -> Option<Revision> {
        self.compaction_target(limit)
    }
}

#[cfg(feature = "testing")]
pub(crate) mod testing {
    use crate::testing::{Fixture, TestCase, TestResult};

    #[deprecated(since = "0.1.0", note = "renamed to `TestResult`")]
    #[doc(hidden)]
    pub use crate::testing::TestResult as Verdict;

    #[deprecated(since = "0.1.0", note = "renamed to `TestCase`")]
    #[doc(hidden)]
    pub type Clause = crate::testing::TestCase;

    #[deprecated(since = "0.1.0", note = "renamed to `UpdateStats`")]
    #[doc(hidden)]
    pub type Updates = crate::testing::UpdateStats;

    #[deprecated(since = "0.1.0", note = "renamed to `test_cases`")]
    #[doc(hidden)]
    pub fn clauses() -> &'static [TestCase] {
        crate::testing::test_cases()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `run_test_case`")]
    #[doc(hidden)]
    pub async fn try_clause(fixture: &dyn Fixture, case: &TestCase) -> TestResult {
        crate::testing::run_test_case(fixture, case).await
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Answer, Command, Compare, Figure,
        Is::*,
        Keys, Machine, Revision, Txn,
        testing::{Clause, Updates, Verdict, clauses, try_clause},
    };

    #[test]
    fn former_names_still_compile() {
        let compare = Compare::new(Keys::One("k".into()), Equal, Figure::Version(0));
        let machine = Machine::default();
        let result = machine.apply(&Command::Txn(Txn::new().when(compare)));
        assert!(matches!(result, Ok(Answer::Txn(response)) if response.succeeded));
        assert_eq!(machine.overfull(0), None::<Revision>);
        assert_eq!(machine.state().half(), None);

        let cases: &[Clause] = clauses();
        assert!(!cases.is_empty());
        let _ = (try_clause, Verdict::Passed, None::<Updates>);
    }
}
