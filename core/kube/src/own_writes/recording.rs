//! The recording of a write, and a client that records all of its own.

use super::{Outcome, OwnWrites, SentStatus};
use crate::{location::Location, requests::Stored};
use http::{Method, Request, Response};
use kube::{Client, Error, client::Body};
use std::sync::Arc;
use tower::service_fn;

/// Subresources whose requests do not change their object.
const UNSTORED: [&str; 5] = ["attach", "exec", "portforward", "proxy", "token"];

tokio::task_local! {
    /// The record of the reconcile that is being polled.
    static CURRENT: Arc<OwnWrites>;
}

/// An extension that marks a request which an outer client records.
#[derive(Clone)]
struct Recorded;

/// Returns a client that records its writes in `writes`, or else in the record of the
/// [`recorded`] future that sends them.
pub(crate) fn recording(client: Client, writes: Option<Arc<OwnWrites>>) -> Client {
    // A client spawns a task, but `Parts::new` may be called outside a runtime.
    if tokio::runtime::Handle::try_current().is_err() {
        return client;
    }

    let namespace = client.default_namespace().to_owned();
    let valid_until = *client.valid_until();
    let service = service_fn(move |request| send(client.clone(), writes.clone(), request));
    Client::new(service, namespace).with_valid_until(valid_until)
}

/// Runs `work` with `writes` as the record of each [`recording`] client that has none of its own.
pub(crate) fn recorded<F: Future>(
    writes: Arc<OwnWrites>,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(writes, work)
}

async fn send(
    client: Client,
    writes: Option<Arc<OwnWrites>>,
    mut request: Request<Body>,
) -> Result<Response<Body>, Error> {
    let writes = writes.or_else(|| CURRENT.try_with(Arc::clone).ok());
    let Some(mut write) = writes.and_then(|writes| Write::begin(&writes, &mut request)) else {
        return client.send(request).await;
    };
    if let Some(body) = request.body().try_clone() {
        write.learn_body(&body.collect_bytes().await?);
    }

    let (head, body) = client.send(request).await?.into_parts();
    let body = body.collect_bytes().await?;
    write.end(head.status.as_u16(), &metadata_of(&body));
    Ok(Response::from_parts(head, body.into()))
}

/// A guard that records a write however its request ends.
pub(crate) struct Write {
    writes: Arc<OwnWrites>,
    method: Method,
    location: Location,
    is_status: bool,
    status_body: Option<Vec<u8>>,
    /// `None` if the server has rejected the write.
    outcome: Option<Outcome>,
}

impl Write {
    /// Returns `None` unless `request` may change a cached object.
    pub(crate) fn begin<B>(writes: &Arc<OwnWrites>, request: &mut Request<B>) -> Option<Self> {
        if request.method().is_safe() || request.extensions().get::<Recorded>().is_some() {
            return None;
        }
        let (location, subresource) = Location::parse(request.uri().path())?;
        if request.method() != Method::DELETE {
            writes.want(&location);
        }

        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        if parameters.any(|parameter| parameter == "dryRun=All")
            || UNSTORED.contains(&subresource)
            || writes.watches.covering(&location).is_empty()
        {
            return None;
        }
        let is_status = subresource == "status";
        request.extensions_mut().insert(Recorded);
        Some(Self {
            writes: writes.clone(),
            method: request.method().clone(),
            location,
            is_status,
            status_body: None,
            outcome: Some(Outcome::Unknown),
        })
    }

    /// Keeps the name of a new object, or the body of a write to a status.
    pub(crate) fn learn_body(&mut self, body: &[u8]) {
        if self.method == Method::POST && self.location.key.name.is_empty() {
            self.learn_name(&metadata_of(body));
            self.writes.want(&self.location);
        }
        self.status_body = self.is_status.then(|| body.to_vec());
    }

    /// Records the response, which has the HTTP status `code`.
    pub(crate) fn end(mut self, code: u16, stored: &Stored) {
        self.learn_name(stored);
        self.outcome = match outcome_of(&self.method, code, stored) {
            Some(_) if self.location.key.name.is_empty() => Some(Outcome::Unknown),
            outcome => outcome,
        };
        if let Some(Outcome::Stored(version)) = self.outcome
            && let Some(body) = self.status_body.take()
            && let Some(uid) = stored.uid.clone()
        {
            self.writes.record_status(SentStatus { uid, version, body });
        }
    }

    fn learn_name(&mut self, metadata: &Stored) {
        if let Some(name) = &metadata.name {
            self.location.key.name.clone_from(name);
        }
    }
}

impl Drop for Write {
    fn drop(&mut self) {
        if let Some(outcome) = self.outcome {
            let location = std::mem::take(&mut self.location);
            self.writes.record(location, outcome);
        }
    }
}

/// Returns empty metadata for a body that is no object, which leaves the outcome unknown.
fn metadata_of(body: &[u8]) -> Stored {
    Stored::of(&String::from_utf8_lossy(body)).unwrap_or_default()
}

fn outcome_of(method: &Method, code: u16, stored: &Stored) -> Option<Outcome> {
    if method == Method::DELETE && matches!(code, 200..300 | 404) {
        return Some(Outcome::Deleted);
    }
    if (400..500).contains(&code) {
        return None;
    }

    // The update that removes the last finalizer returns a version from before the deletion.
    if stored.deletion_timestamp.is_some() && stored.finalizers.iter().all(Vec::is_empty) {
        return Some(Outcome::Deleted);
    }
    let version = stored.resource_version.as_deref().unwrap_or_default();
    Some(version.parse().map_or(Outcome::Unknown, Outcome::Stored))
}
