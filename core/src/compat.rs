//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `MemoryCache`")]
#[doc(hidden)]
pub type Shared<K, T> = crate::MemoryCache<K, T>;

#[deprecated(since = "0.1.0", note = "renamed to `ReconcileOutcome`")]
#[doc(hidden)]
pub use crate::ReconcileOutcome as Outcome;

#[deprecated(since = "0.1.0", note = "renamed to `ReconcileEvent`")]
#[doc(hidden)]
pub type Reconciled<'a> = crate::ReconcileEvent<'a>;

#[deprecated(since = "0.1.0", note = "renamed to `ShutdownReport`")]
#[doc(hidden)]
pub type Report = crate::ShutdownReport;

#[cfg(feature = "testing")]
pub(crate) mod testing {
    use crate::testing::{Fixture, TestCase, TestResult, test_cases};

    #[deprecated(since = "0.1.0", note = "renamed to `TestCase`")]
    #[doc(hidden)]
    pub type Clause<F> = TestCase<F>;

    #[deprecated(since = "0.1.0", note = "renamed to `TestResult`")]
    #[doc(hidden)]
    pub type Outcome = TestResult;

    #[deprecated(since = "0.1.0", note = "renamed to `test_cases`")]
    #[doc(hidden)]
    pub fn clauses<F: Fixture>() -> Vec<TestCase<F>> {
        test_cases()
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_names_refer_to_the_new_types() {
        let _: Option<crate::MemoryCache<u8, u8>> = None::<crate::Shared<u8, u8>>;
        let _: Option<crate::ReconcileOutcome> = None::<crate::Outcome>;
        let _: Option<crate::ReconcileEvent<'_>> = None::<crate::Reconciled<'_>>;
        let _: Option<crate::ShutdownReport> = None::<crate::Report>;
    }

    #[cfg(feature = "testing")]
    #[test]
    fn old_testing_names_refer_to_the_new_items() {
        use crate::testing;
        fn _cases<F: testing::Fixture>() -> Vec<testing::Clause<F>> {
            testing::clauses()
        }
        let _: Option<testing::TestResult> = None::<testing::Outcome>;
    }
}
