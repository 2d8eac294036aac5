//! Image pulls, with the credentials of the work and of the agent.

use super::{Containers, DriverError};
use luthier_containers::credentials::{Credentials, Requester};
use luthier_runtime::{Auth, ErrorKind, ImageFailure, PullRequest};
use std::sync::Arc;

impl Containers {
    /// Sets the agent's registry credentials. An image that they pull is open to all its work.
    #[must_use]
    pub fn with_credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(Arc::new(credentials));
        self
    }

    /// Returns the ID of the image, or an empty one if the runtime has no image service.
    pub(super) async fn pull(
        &self,
        handler: &str,
        image: &str,
        auth: Option<Auth>,
    ) -> Result<String, DriverError> {
        let Some(images) = self.runtime.handler(handler).and_then(|h| h.images) else {
            return Ok(String::new());
        };
        let own = PullRequest::new(image).with_auth(auth.clone());
        if let Some(present) = images.status(image).await? {
            if !present.needs_credentials {
                return Ok(present.id);
            }
            // The login that has pulled the image opens it again without the registry.
            let local = own.clone().with_local_only(true);
            if auth.is_some()
                && let Ok(id) = images.pull(&local).await
            {
                return Ok(id);
            }
        }

        let work = Requester::new(auth.as_slice());
        let pulled = match &self.credentials {
            Some(credentials) => {
                credentials
                    .pull_for(images, PullRequest::new(image), work)
                    .await
            }
            None => images.pull(&own).await,
        };
        pulled.map_err(|mut error| {
            if let ErrorKind::Image(ImageFailure::Unauthorized, why) = &mut error.kind {
                *why += match auth {
                    Some(_) => "; the registry does not accept the work's login for this image",
                    None => "; the agent has no login that the registry accepts for this image",
                };
            }
            error.into()
        })
    }
}
