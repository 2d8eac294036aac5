//! The wait for a container on which the daemon still works for a caller that has exited.

use luthier_env::{Env, error_chain};
use luthier_runtime::{Error, Result};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The messages with which containerd rejects a removal meanwhile. They have no code of their own.
const MESSAGES: [&str; 2] = [
    "container is already in removing state",
    "container is in starting state",
];

/// Repeats `call` until the earlier operation has ended, which CRI offers no way to await.
pub(crate) async fn when_idle<F>(env: &Env, mut call: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let deadline = env.now() + MAX_WAIT;
    loop {
        match call().await {
            Err(error) if is_busy(&error) && env.now() < deadline => env.sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

fn is_busy(error: &Error) -> bool {
    let text = error_chain(error);
    MESSAGES.iter().any(|message| text.contains(message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_runtime::ErrorKind;

    #[tokio::test(start_paused = true)]
    async fn removal_waits_only_for_an_earlier_operation_and_within_a_bound() {
        let env = Env::simulated(1);
        let busy = "failed to remove container \"c\": container is already in removing state";

        for (message, seconds, succeeds) in [(busy, 2, true), (busy, 60, false), ("EIO", 2, false)]
        {
            let end = env.now() + Duration::from_secs(seconds);
            let remove = || async {
                if env.now() >= end {
                    return Ok(());
                }
                Err(Error::new(ErrorKind::Failed(message.into()), "remove", "c"))
            };

            let result = when_idle(&env, remove).await;

            assert_eq!(result.is_ok(), succeeds, "{message} for {seconds} s");
        }
    }
}
