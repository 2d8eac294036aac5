//! The header in which a client and a server exchange their [positions](timelines) in the
//! cluster's history. A request without it is not checked.

use crate::{
    request::Identity,
    response::ApiResponse,
    storage::{
        Storage, View,
        timelines::{self, Mismatch, Position, Record},
    },
};
use http::{HeaderMap, HeaderName, HeaderValue};
use luthier_object::status::{Result, Status};
use std::sync::Arc;

const HEADER: &str = "luthier-position";
/// The value that a client sends before it has received a position.
const UNKNOWN: &str = "unknown";

/// The newest position that a client has received.
pub(super) struct Seen(HeaderValue);

impl Seen {
    /// Removes the header, which is not meant for the servers that a request is proxied to.
    pub(super) fn take(headers: &mut HeaderMap, user: &Identity) -> Option<Self> {
        let value = headers.remove(HEADER)?;
        // A check may read the store, and a position shows how busy the cluster is.
        (*user != Identity::anonymous()).then_some(Self(value))
    }

    /// Rejects the request unless this server has all that the client has seen.
    pub(super) async fn admit(&self, storage: &Storage) -> Result<()> {
        if self.check(storage, &storage.view()).is_ok() {
            return Ok(());
        }
        // The client may come from a server whose cache is ahead of this one's.
        let view = Box::pin(storage.fresh()).await?;
        self.check(storage, &view)
    }

    /// Adds the server's position to a response, or withholds it if the store has gone back while
    /// the request ran.
    pub(super) fn stamp(
        &self,
        storage: &Storage,
        result: Result<ApiResponse>,
    ) -> Result<ApiResponse> {
        let view = storage.view();
        self.check(storage, &view)?;

        let mut response = result?;
        response.headers.retain(|(name, _)| name.as_str() != HEADER);
        let record = record(storage, &view);
        if let Some(position) = record.position(&view)
            && let Ok(value) = HeaderValue::try_from(position.to_string())
        {
            response
                .headers
                .push((HeaderName::from_static(HEADER), value));
        }
        Ok(response)
    }

    fn check(&self, storage: &Storage, view: &View) -> Result<()> {
        if self.0 == UNKNOWN {
            return Ok(());
        }
        let Some(seen) = self.0.to_str().ok().and_then(Position::parse) else {
            let message = format!("the header {HEADER} must be `{UNKNOWN}`, or that of a response");
            return Err(Status::new(400, "BadRequest", message));
        };

        let mismatch = record(storage, view).compare(view, &seen, &storage.skipped_revisions());
        match mismatch {
            None => Ok(()),
            Some(Mismatch::OtherCluster) => {
                let message = format!(
                    "the server belongs to another cluster than {}",
                    seen.cluster
                );
                Err(Status::new(421, "OtherCluster", message))
            }
            Some(_) => {
                let message = format!(
                    "the server's store went back in time without a restore: it lacks writes that \
                     were made up to revision {}",
                    seen.revision
                );
                Err(Status::new(421, "WentBack", message))
            }
        }
    }
}

fn record(storage: &Storage, view: &View) -> Arc<Record> {
    storage.timelines.get(view, &[timelines::RESOURCE], |_| {
        Record::of(view).unwrap_or_default()
    })
}
