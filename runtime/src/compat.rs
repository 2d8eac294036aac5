//! Deprecated aliases that keep the former names of renamed items compiling.

#![allow(deprecated)]

pub(crate) mod root {
    #[deprecated(since = "0.1.0", note = "renamed to `SessionPeer`")]
    #[doc(hidden)]
    pub type Far = crate::SessionPeer;

    #[deprecated(since = "0.1.0", note = "renamed to `PodStatus`")]
    #[doc(hidden)]
    pub type PodView = crate::PodStatus;

    #[deprecated(since = "0.1.0", note = "renamed to `SandboxStatus`")]
    #[doc(hidden)]
    pub type SandboxView = crate::SandboxStatus;

    #[deprecated(since = "0.1.0", note = "renamed to `ContainerStatus`")]
    #[doc(hidden)]
    pub type ContainerView = crate::ContainerStatus;

    #[deprecated(since = "0.1.0", note = "renamed to `HintBroadcaster`")]
    #[doc(hidden)]
    pub type Hints = crate::HintBroadcaster;

    #[deprecated(since = "0.1.0", note = "renamed to `NO_GRACE`")]
    #[doc(hidden)]
    pub const NOW: std::time::Duration = crate::NO_GRACE;

    #[deprecated(since = "0.1.0", note = "renamed to `MAX_EXEC_OUTPUT_BYTES`")]
    #[doc(hidden)]
    pub const EXEC_OUTPUT_LIMIT: usize = crate::MAX_EXEC_OUTPUT_BYTES;

    #[cfg(all(feature = "process", target_os = "linux"))]
    #[deprecated(since = "0.1.0", note = "renamed to `ContainerBackend`")]
    #[doc(hidden)]
    pub use crate::ContainerBackend as Kind;

    #[cfg(all(feature = "process", target_os = "linux"))]
    #[deprecated(since = "0.1.0", note = "renamed to `PrepareContext`")]
    #[doc(hidden)]
    pub type Preparing<'a> = crate::PrepareContext<'a>;

    #[cfg(all(feature = "process", target_os = "linux"))]
    #[deprecated(since = "0.1.0", note = "renamed to `PreparedContainer`")]
    #[doc(hidden)]
    pub type Prepared = crate::PreparedContainer;
}

impl crate::OnProgress {
    #[deprecated(since = "0.1.0", note = "renamed to `report`")]
    #[doc(hidden)]
    pub fn tell(&self, progress: crate::Progress) {
        self.report(progress);
    }
}

impl crate::Session {
    #[deprecated(since = "0.1.0", note = "renamed to `CHANNEL_CAPACITY`")]
    #[doc(hidden)]
    pub const DEPTH: usize = Self::CHANNEL_CAPACITY;
}

#[cfg(all(feature = "process", target_os = "linux"))]
pub(crate) mod cgroup {
    #[deprecated(since = "0.1.0", note = "renamed to `Cgroup`")]
    #[doc(hidden)]
    pub type Group = crate::cgroup::Cgroup;
}

#[cfg(all(feature = "process", target_os = "linux"))]
pub(crate) mod shim {
    #[deprecated(since = "0.1.0", note = "renamed to `LaunchContext`")]
    #[doc(hidden)]
    pub type Place<'a> = crate::shim::LaunchContext<'a>;

    #[deprecated(since = "0.1.0", note = "renamed to `StartedProcess`")]
    #[doc(hidden)]
    pub type Started = crate::shim::StartedProcess;

    #[deprecated(since = "0.1.0", note = "renamed to `reset_signals`")]
    #[doc(hidden)]
    pub fn fresh_signals() -> std::io::Result<()> {
        crate::shim::reset_signals()
    }
}

#[cfg(feature = "testing")]
pub(crate) mod testing {
    use crate::testing::{Fault, Fixture, TestCase};
    use std::sync::Arc;

    #[deprecated(since = "0.1.0", note = "renamed to `TestCase`")]
    #[doc(hidden)]
    pub type Clause = crate::testing::TestCase;

    #[deprecated(since = "0.1.0", note = "renamed to `TestResult`")]
    #[doc(hidden)]
    pub use crate::testing::TestResult as Verdict;

    #[deprecated(since = "0.1.0", note = "renamed to `Fault`")]
    #[doc(hidden)]
    pub use crate::testing::Fault as Lie;

    #[deprecated(since = "0.1.0", note = "renamed to `test_cases`")]
    #[doc(hidden)]
    pub fn clauses() -> Vec<TestCase> {
        crate::testing::test_cases()
    }

    #[deprecated(since = "0.1.0", note = "renamed to `inject_fault`")]
    #[doc(hidden)]
    pub fn lying(fixture: Arc<dyn Fixture>, fault: Fault) -> Arc<dyn Fixture> {
        crate::testing::inject_fault(fixture, fault)
    }
}

#[cfg(all(test, feature = "process", feature = "testing"))]
mod tests {
    use crate::{
        ContainerView, EXEC_OUTPUT_LIMIT, Far, Hints, Kind, NOW, OnProgress, PodView, Prepared,
        Preparing, Progress, SandboxView, Session,
        cgroup::Group,
        shim::{Place, Started, fresh_signals},
        testing::{Clause, Lie, Verdict, clauses, lying},
    };

    #[test]
    fn former_names_still_compile() {
        let (_, Far { output, .. }) = Session::new();
        assert_eq!(output.max_capacity(), Session::DEPTH);
        assert_eq!((NOW.as_secs(), EXEC_OUTPUT_LIMIT), (0, 16 << 20));
        let pod = PodView::new("p");
        let _: (Vec<SandboxView>, Vec<ContainerView>) = (pod.sandboxes, pod.containers);
        let _: Option<(
            &dyn Kind,
            Preparing<'_>,
            Prepared,
            Place<'_>,
            Started,
            Group,
        )> = None;
        let _ = (Hints::default(), Verdict::Passed, fresh_signals, lying);
        OnProgress::new(drop).tell(Progress::default());
        let cases: Vec<Clause> = clauses();
        assert_eq!(cases[0].lie, Lie::SandboxTwice);
    }
}
