//! The time that a container gets to end.

use super::{Containers, DriverError};
use luthier_env::Env;
use luthier_runtime::{PodStatus, SandboxConfig};
use std::time::Duration;

pub(super) const DEFAULT_GRACE: Duration = Duration::from_secs(10);
const MAX_GRACE: Duration = Duration::from_secs(86_400);
/// An agent repeats a stop after 10 minutes, and the delay with it.
const MAX_DELAY: Duration = Duration::from_secs(300);
/// The annotation of a sandbox with its grace period, since a stop comes without the spec.
const GRACE_ANNOTATION: &str = "fleet/stop-grace-milliseconds";

impl Containers {
    /// Lets an unwanted container serve for `delay` before it gets its stop signal, so that its
    /// peers stop using it first. By default there is no delay.
    ///
    /// # Panics
    /// Panics if `delay` exceeds 5 minutes.
    #[must_use]
    pub fn with_stop_delay(mut self, env: &Env, delay: Duration) -> Self {
        assert!(
            delay <= MAX_DELAY,
            "the stop delay {delay:?} exceeds {MAX_DELAY:?}"
        );
        self.stop_delay = Some((env.clone(), delay));
        self
    }

    pub(super) async fn delay_stop(&self, pod: &PodStatus) {
        if let Some((env, delay)) = &self.stop_delay
            && pod.containers.iter().any(|c| c.state.is_running())
        {
            env.sleep(*delay).await;
        }
    }
}

pub(super) fn record_grace(
    sandbox: &mut SandboxConfig,
    grace: Duration,
) -> Result<(), DriverError> {
    if grace > MAX_GRACE {
        return Err(format!("the grace period {grace:?} exceeds a day").into());
    }
    if grace != DEFAULT_GRACE {
        sandbox
            .annotations
            .insert(GRACE_ANNOTATION.to_owned(), grace.as_millis().to_string());
    }
    Ok(())
}

pub(super) fn grace_of(pod: &PodStatus) -> Duration {
    let recorded = pod
        .sandbox()
        .and_then(|it| it.annotations.get(GRACE_ANNOTATION)?.parse().ok());
    recorded.map_or(DEFAULT_GRACE, Duration::from_millis)
}
