//! Running control loops on one of several candidates at a time.

use kube::Client;
use luthier_core::{Leadership, Runner, ShutdownReport, lead};
use luthier_env::{Cancel, Env};
use luthier_kube::{LeaseElector, ObjectKey, fenced};
use std::time::Duration;

/// A candidate's identity, and the duration of its Lease.
pub(crate) type Candidacy = (String, Duration);

/// Runs the loops that `runner` builds until `cancel` is cancelled. With a `candidacy`, they run
/// only while it holds `lease`, and are built for each term with a client that fences its writes.
pub(crate) async fn run(
    env: Env,
    client: Client,
    lease: ObjectKey,
    candidacy: Option<Candidacy>,
    cancel: Cancel,
    runner: impl Fn(Client, Option<&Leadership>) -> Runner + Send + Sync,
) -> ShutdownReport {
    let Some((holder, term)) = candidacy else {
        return runner(client, None).run(cancel).await;
    };
    let elector = LeaseElector::new(env.clone(), client.clone(), lease, holder).with_term(term);
    lead(env, elector, cancel, |term| {
        runner(fenced(client.clone(), term), Some(term))
    })
    .await
}
