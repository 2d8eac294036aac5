//! The end of the pods that outlive their server or agent.

use crate::{Outcome, output::remark, own_parts::OwnParts};
use luthier_assembly::{DataDir, Worker};
use luthier_env::Env;
use std::time::Duration;

/// Ends the pods and volumes that no process has ended, unless `grace_limit` is zero, and removes
/// what remains.
pub(crate) async fn end_pods(
    env: &Env,
    data: &DataDir,
    grace_limit: Duration,
    parts: &OwnParts,
) -> Outcome {
    if Worker::has_own_leftovers(data) {
        let builder = parts
            .add_to_worker(Worker::builder(env.clone()), env, data)
            .await?;
        return Ok(builder.remove_leftovers(env, data, grace_limit).await?);
    }

    if !grace_limit.is_zero()
        && let Err(error) = Worker::terminate_leftover_pods(env, data, grace_limit).await
    {
        remark(&format!("pods that still run are killed, because {error}"));
    }
    Ok(Worker::purge(env, data).await?)
}
