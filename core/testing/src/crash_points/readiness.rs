//! The wait for containers that are about to become ready. A run in real time shortens its own
//! waits, but not the delays of probes, which would otherwise race with its end.

use super::{LONG_TAIL, store_prefix};
use crate::{Result, TestCluster, pace::Pace};
use luthier_store::StoreExt;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the longest time for which a run waits for containers.
pub(super) fn limit(pace: Pace) -> Duration {
    match pace {
        Pace::Virtual => Duration::ZERO,
        Pace::Real { .. } => pace.shorten(LONG_TAIL),
    }
}

/// Waits until each running container is ready, for no longer than the [`limit`], and then for
/// `rest`. It starts again if a further container has started by then.
pub(super) async fn rest_once_ready(cluster: &TestCluster, rest: Duration) -> Result {
    let env = cluster.env();
    let deadline = env.now() + limit(cluster.pace());
    while env.now() < deadline {
        let before = running(cluster).await?;
        if before.values().any(|is_ready| !is_ready) {
            env.sleep(POLL_INTERVAL).await;
            continue;
        }
        env.sleep(rest).await;
        if running(cluster)
            .await?
            .keys()
            .all(|id| before.contains_key(id))
        {
            return Ok(());
        }
    }
    env.sleep(rest).await;
    Ok(())
}

/// Returns whether each running container is ready, by its ID.
async fn running(cluster: &TestCluster) -> Result<BTreeMap<String, bool>> {
    let (_, pods) = cluster.store().list(store_prefix("", "pods")).await?;
    let mut found = BTreeMap::new();
    for pod in pods {
        let pod: Value = serde_json::from_slice(&pod.value)?;
        let lists = ["initContainerStatuses", "containerStatuses"].map(|it| &pod["status"][it]);
        let containers = lists.into_iter().filter_map(Value::as_array).flatten();
        let containers = containers.filter(|it| it["state"]["running"].is_object());
        found.extend(containers.map(|it| (it["containerID"].to_string(), it["ready"] == true)));
    }
    Ok(found)
}
