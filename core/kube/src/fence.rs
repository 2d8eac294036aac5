//! Fencing of a leader's writes.

use http::{HeaderValue, Request};
use kube::{Client, client::Body};
use luthier_core::Leadership;
use tower::{BoxError, service_fn};

/// The header that carries the fencing token: `<namespace>/<lease
/// name>;<holder>;<leaseTransitions>`.
///
/// A Luthier API server responds with 409 `StaleLeader` if it does not match the Lease.
pub const LEADER_HEADER: &str = "luthier-leader";

/// Returns a client that adds [`LEADER_HEADER`] for `term` to every write.
///
/// # Errors
/// Once the term has ended, the client's requests fail without being sent.
pub fn fenced(client: Client, term: &Leadership) -> Client {
    let text = format!("{};{};{}", term.lease, term.holder, term.transitions);
    let header =
        HeaderValue::from_str(&text).expect("lease and holder names should be printable ASCII");
    let namespace = client.default_namespace().to_owned();
    let lost = term.lost.clone();
    let service = service_fn(move |mut request: Request<Body>| {
        let (client, header, lost) = (client.clone(), header.clone(), lost.clone());
        async move {
            if lost.is_cancelled() {
                return Err(BoxError::from(
                    "leadership was lost; the request was not sent",
                ));
            }
            if !request.method().is_safe() {
                request.headers_mut().insert(LEADER_HEADER, header);
            }
            client.send(request).await.map_err(BoxError::from)
        }
    });
    Client::new(service, namespace)
}
