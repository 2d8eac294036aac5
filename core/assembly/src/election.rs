//! Running control loops on one of several candidates at a time.

use kube::Client;
use luthier_core::{Leadership, Runner, ShutdownReport, lead};
use luthier_env::{Cancel, Env};
use luthier_kube::{LeaseElector, ObjectKey, fenced};
use std::{sync::Arc, time::Duration};

/// A candidate's identity, and the duration of its Lease.
pub(crate) type Candidacy = (String, Duration);

/// A function that returns whether a server is the only one that can use its store.
pub(crate) type IsSoleServer = Arc<dyn Fn() -> bool + Send + Sync>;

/// Runs the loops that `runner` builds until `cancel` is cancelled. With a `candidacy`, they run
/// only while it holds `lease`, and are built for each term with a client that fences its writes.
///
/// `server` is given if the loops run in the process of the API server.
pub(crate) async fn run(
    env: Env,
    client: Client,
    lease: ObjectKey,
    candidacy: Option<Candidacy>,
    server: Option<IsSoleServer>,
    cancel: Cancel,
    runner: impl Fn(Client, Option<&Leadership>) -> Runner + Send + Sync,
) -> ShutdownReport {
    let Some((holder, term)) = candidacy else {
        return runner(client, None).run(cancel).await;
    };
    let mut elector = LeaseElector::new(env.clone(), client.clone(), lease, holder).with_term(term);
    if let Some(is_sole) = server {
        elector = elector.in_server(is_sole);
    }
    lead(env, elector, cancel, |term| {
        runner(fenced(client.clone(), term), Some(term))
    })
    .await
}
