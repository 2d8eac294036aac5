//! Deprecated aliases that keep the former names of renamed items compiling.

#[deprecated(since = "0.1.0", note = "renamed to `AttachTarget`")]
#[doc(hidden)]
pub use crate::AttachTarget as Place;
#[deprecated(since = "0.1.0", note = "renamed to `AllowRule`")]
#[doc(hidden)]
pub type Allow = crate::AllowRule;

#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing {
    #[deprecated(since = "0.1.0", note = "renamed to `Failure`")]
    #[doc(hidden)]
    pub use crate::testing::Failure as Miss;
    #[deprecated(since = "0.1.0", note = "renamed to `TestFuture`")]
    #[doc(hidden)]
    pub type Check<'a> = crate::testing::TestFuture<'a>;
    #[deprecated(since = "0.1.0", note = "renamed to `TestCase`")]
    #[doc(hidden)]
    pub type Clause<F> = crate::testing::TestCase<F>;
    #[deprecated(since = "0.1.0", note = "renamed to `TestResult`")]
    #[doc(hidden)]
    pub type Outcome = crate::testing::TestResult;

    macro_rules! forward_clauses {
        ($($module:ident),*) => {$(
            pub(crate) mod $module {
                use crate::testing::{TestCase, $module::{Fixture, test_cases}};

                #[deprecated(since = "0.1.0", note = "renamed to `test_cases`")]
                #[doc(hidden)]
                pub fn clauses() -> &'static [TestCase<dyn Fixture>] {
                    test_cases()
                }
            }
        )*};
    }
    forward_clauses!(attach, ipam, overlay, policy, service);
}

impl crate::PolicyState {
    #[deprecated(since = "0.1.1", note = "renamed to `delta`")]
    #[doc(hidden)]
    pub fn delta_to(&self, next: &Self) -> crate::PolicyDelta {
        self.delta(next)
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use crate::testing::{Check, Clause, Miss, Outcome, attach, ipam, overlay, policy, service};

    #[test]
    fn old_paths_name_the_renamed_items() {
        let _: crate::AttachTarget = crate::Place::Tap("tap0".into());
        let _: crate::AllowRule = crate::Allow::all();
        let _check: Check<'_> = Box::pin(async { Err(Miss::Skipped) });
        let _: fn(&crate::testing::TestResult) -> bool = Outcome::is_broken;
        let cases: &[Clause<dyn attach::Fixture>] = attach::clauses();
        assert_eq!(cases.len(), attach::test_cases().len());
        assert_eq!(ipam::clauses().len(), ipam::test_cases().len());
        assert_eq!(overlay::clauses().len(), overlay::test_cases().len());
        assert_eq!(policy::clauses().len(), policy::test_cases().len());
        assert_eq!(service::clauses().len(), service::test_cases().len());
    }
}
