//! Safeguards that a history can run without, to show that the invariants notice.

use clap::ValueEnum;
use http::{Request, Response};
use kube::{Client, client::Body};
use serde_json::{Value, json};
use tower::{BoxError, service_fn};

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Defect {
    /// Nodes remove a volume's directory whenever a task asks for it
    UnconfirmedRemoval,
    /// Agents accept any server, whatever its store has lost
    UnguardedAgents,
    /// A restore omits --bump-revision, although nodes are running
    UnbumpedRestore,
}

/// Returns a client to which every PersistentVolume appears to be due for removal.
pub(crate) fn confirming_every_removal(inner: Client) -> Client {
    let service = service_fn(move |request| send_confirming(inner.clone(), request));
    Client::new(service, "default")
}

async fn send_confirming(
    inner: Client,
    request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let reads_volume = request.uri().path().contains("/persistentvolumes/");
    let response = inner.send(request).await?;
    if !reads_volume || !response.status().is_success() {
        return Ok(response);
    }

    let body = response.into_body().collect_bytes().await?;
    let mut volume: Value = serde_json::from_slice(&body)?;
    volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
    volume["status"]["phase"] = json!("Released");
    Ok(Response::new(Body::from(volume.to_string().into_bytes())))
}
