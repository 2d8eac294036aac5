//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `MonotonicTime`")]
#[doc(hidden)]
pub use crate::clock::MonotonicTime as Mono;

#[deprecated(since = "0.1.0", note = "renamed to `WallTime`")]
#[doc(hidden)]
pub use crate::clock::WallTime as Wall;

#[deprecated(since = "0.1.0", note = "renamed to `TaskError`")]
#[doc(hidden)]
pub use crate::tasks::TaskError as Gone;

#[deprecated(since = "0.1.0", note = "renamed to `SkewedClock`")]
#[doc(hidden)]
pub type Skewed = crate::SkewedClock;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use std::time::Duration;

    #[test]
    fn old_names_refer_to_the_new_types() {
        assert_eq!(crate::Mono(Duration::ZERO), crate::MonotonicTime::default());
        assert_eq!(crate::Wall(1), crate::WallTime(1));
        assert_eq!(crate::Gone, crate::TaskError);
        let _: Option<crate::SkewedClock> = None::<crate::Skewed>;
    }
}
