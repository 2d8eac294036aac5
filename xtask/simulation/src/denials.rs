//! The invariant that a controller's role allows every request that it makes.

use crate::{lock, model::SharedModel};
use http::{Request, Response, StatusCode};
use kube::{Client, client::Body};
use tower::service_fn;

/// Returns a client that fails the history when RBAC denies one of its requests.
pub(crate) fn never_denied(client: Client, model: SharedModel) -> Client {
    let service = service_fn(move |request: Request<Body>| {
        let client = client.clone();
        let model = model.clone();
        async move {
            let response = client.send(request).await?;
            if response.status() != StatusCode::FORBIDDEN {
                return Ok::<_, kube::Error>(response);
            }

            // Quotas and terminating namespaces also respond with 403.
            let (head, body) = response.into_parts();
            let bytes = body.collect_bytes().await?;
            let text = String::from_utf8_lossy(&bytes).into_owned();
            if text.contains("forbidden: User") {
                lock(&model).fail(format!("a controller exceeded its role: {text}"));
            }
            Ok(Response::from_parts(head, Body::from(bytes)))
        }
    });
    Client::new(service, "default")
}
