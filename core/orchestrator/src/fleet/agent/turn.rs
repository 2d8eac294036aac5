//! The order of the driver's calls for a run that the agent may have to stop without a verdict.

use crate::fleet::driver::DriverError;
use luthier_env::Cancel;
use std::sync::Arc;

/// Clones belong to the same run.
#[derive(Clone, Default)]
pub(super) struct Turn {
    /// It is triggered once the run must stop, and interrupts its start or update.
    pub(super) passed: Cancel,
    /// Held during each call.
    calling: Arc<futures::lock::Mutex<()>>,
}

/// Makes a call once no other is under way for the run of `turn`.
pub(super) async fn in_turn<T>(turn: Option<Turn>, call: impl Future<Output = T>) -> T {
    let _held = match &turn {
        Some(turn) => Some(turn.calling.lock().await),
        None => None,
    };
    call.await
}

/// Makes a call in turn, and drops it with the error `late` once the run must stop.
pub(super) async fn in_time<T>(
    turn: Option<Turn>,
    late: &'static str,
    call: impl Future<Output = Result<T, DriverError>>,
) -> Result<T, DriverError> {
    let Some(passed) = turn.as_ref().map(|turn| turn.passed.clone()) else {
        return call.await;
    };
    luthier_env::select! {
        () = passed.cancelled() => Err(late.into()),
        result = in_turn(turn, call) => result,
    }
}
