//! Deprecated aliases that keep the former names of renamed items compiling.

#[deprecated(since = "0.1.0", note = "renamed to `SchedulingKey`")]
#[doc(hidden)]
pub use crate::SchedulingKey as Cycle;
#[deprecated(since = "0.1.0", note = "renamed to `ValidationErrors`")]
#[doc(hidden)]
pub type Mistakes = crate::ValidationErrors;
#[deprecated(since = "0.1.0", note = "renamed to `ClusterSnapshot`")]
#[doc(hidden)]
pub type Picture = crate::ClusterSnapshot;

impl crate::Scheduling {
    #[deprecated(since = "0.1.0", note = "renamed to `MAX_CALLS_IN_FLIGHT`")]
    #[doc(hidden)]
    pub const IN_FLIGHT: usize = Self::MAX_CALLS_IN_FLIGHT;
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use crate::{ClusterSnapshot, Scheduling, SchedulingKey, ValidationErrors};

    #[test]
    fn old_paths_name_the_renamed_items() {
        let _: Option<ClusterSnapshot> = None::<crate::Picture>;
        assert_eq!(crate::Mistakes::default(), ValidationErrors::default());
        assert_eq!(crate::Cycle, SchedulingKey);
        assert_eq!(Scheduling::IN_FLIGHT, Scheduling::MAX_CALLS_IN_FLIGHT);
    }
}
