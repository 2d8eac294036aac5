//! A bound on all compilations and evaluations of one piece of work, such as a request.
//!
//! A [`Budget`](crate::Budget) is Kubernetes' limit for one object or one policy. It covers neither
//! compilation nor the sum over many policies. An allowance covers both. It is scoped to the calling
//! thread instead of being an argument, so that no caller can omit it.
//!
//! The unit is Kubernetes' cost. Once nothing is left, every compilation and evaluation fails.

use std::{
    cell::{Cell, RefCell},
    sync::Weak,
};

pub(crate) const EXHAUSTED: &str = "the budget for all expressions together is exhausted";
/// The cost of compiling an expression: a fixed part, and a part for each byte of source.
pub(crate) const EXPRESSION_COST: u64 = 1_000;
pub(crate) const SOURCE_BYTE_COST: u64 = 32;
/// The bytes of a meter's work that cost 1. Those of a compilation are mostly patterns, which take
/// longer than copying and scanning do, and stay in memory.
pub(crate) const COMPILATION_BYTES_PER_COST: u64 = 16;
pub(crate) const EVALUATION_BYTES_PER_COST: u64 = 256;

const UNLIMITED: u64 = u64::MAX;

thread_local! {
    static REMAINING: Cell<u64> = const { Cell::new(UNLIMITED) };
    static OWNER: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Runs `work`, and takes the cost of its CEL from `remaining`. An enclosing allowance is not
/// charged.
pub fn within<T>(remaining: &mut u64, work: impl FnOnce() -> T) -> T {
    let outer = REMAINING.replace(*remaining);
    let _scope = Scope {
        remaining,
        outer,
        outer_owner: OWNER.take(),
    };
    work()
}

/// Runs `work` without an allowance. A program that is cached must not depend on what its first
/// user had left.
pub fn exempt<T>(work: impl FnOnce() -> T) -> T {
    let mut remaining = UNLIMITED;
    within(&mut remaining, work)
}

/// Ends the current allowance when `owner` is dropped, which may happen on another thread. Nested
/// allowances are not affected. Without an allowance it does nothing.
pub fn end_with(owner: Weak<()>) {
    if REMAINING.get() != UNLIMITED {
        OWNER.set(Some(owner));
    }
}

/// Returns what is left of the current allowance, or `u64::MAX` without one.
pub fn remaining() -> u64 {
    if OWNER.with_borrow(|owner| owner.as_ref().map(Weak::strong_count)) == Some(0) {
        return 0;
    }
    REMAINING.get()
}

/// Takes `cost` from the current allowance.
pub fn spend(cost: u64) {
    let remaining = remaining();
    if remaining != UNLIMITED {
        REMAINING.set(remaining.saturating_sub(cost));
    }
}

/// A guard that restores the enclosing allowance, also after a panic.
struct Scope<'a> {
    remaining: &'a mut u64,
    outer: u64,
    outer_owner: Option<Weak<()>>,
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        *self.remaining = REMAINING.replace(self.outer);
        OWNER.set(self.outer_owner.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Budget, Environment, ErrorKind, REQUEST_COST_BUDGET};

    #[test]
    fn compilation_beyond_the_allowance_fails_unless_exempt() {
        let long = format!("'{}' == ''", "a".repeat(1000));
        for source in [&*long, r"''.matches(r'(?i)[A-\x{ffff}]')"] {
            within(&mut 20_000, || {
                Environment::new().compile("1 < 2").unwrap();
                let error = Environment::new().compile(source).unwrap_err();
                assert_eq!(error.to_string(), EXHAUSTED);

                exempt(|| Environment::new().compile(source)).unwrap();
                assert_eq!(remaining(), 0);
            });
        }
        assert_eq!(remaining(), UNLIMITED);
    }

    #[test]
    fn evaluations_with_separate_budgets_share_the_allowance() {
        for source in [
            "lists.range(100).all(n, n >= 0)",
            "''.matches('a{100}' + 'b') || true",
        ] {
            let program = Environment::new().compile(source).unwrap();
            let evaluate = |_| program.evaluate(&[], &mut Budget::new(REQUEST_COST_BUDGET));
            let results = within(&mut 2_000, || Vec::from_iter((0..10).map(evaluate)));

            assert!(results[0].is_ok(), "{source}");
            for error in results.iter().filter_map(|result| result.as_ref().err()) {
                assert_eq!(error.kind(), ErrorKind::OutOfBudget);
            }
            assert!(results[9].is_err(), "{source}");
        }
    }
}
