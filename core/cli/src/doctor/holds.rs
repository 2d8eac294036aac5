//! The check for volumes and snapshots that wait until a user confirms that no original is left.

use super::{
    Findings, Problem, Skipped, cluster,
    start::{Start, skip_if},
};
use crate::holds::{self, Held};

pub(super) async fn check(start: &Start<'_>) -> Findings {
    skip_if(!start.is_running, "nothing is running")?;
    skip_if(start.is_agent, "only a server holds volumes")?;

    // The check `health` reports an API that does not respond.
    let read = async { holds::read(&start.env, &cluster::client(start)?).await };
    let all = read
        .await
        .map_err(|_| Skipped("the API does not list the volumes"))?;

    let problem = |held: &Held| {
        Problem::new(
            format!("this cluster may be a copy, and holds {}", held.describe()),
            format!(
                "once its original is gone for good, run `{}`",
                held.command()
            ),
        )
    };
    Ok(all.iter().map(problem).collect())
}
