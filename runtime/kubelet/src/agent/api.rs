//! Requests to the API server with a time limit.

use kube::Client;
use luthier_env::Env;
use std::time::Duration;

/// The timeout of one API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The access to the API, for parts that need nothing else of the agent.
#[derive(Copy, Clone)]
pub(crate) struct ApiServer<'a> {
    pub(crate) env: &'a Env,
    pub(crate) client: &'a Client,
}

impl ApiServer<'_> {
    /// Awaits a request with a timeout, so that a dead connection cannot block it forever.
    pub(crate) fn call<T>(
        self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> impl Future<Output = kube::Result<T>> {
        // Boxed, or every task that may send a request would keep kilobytes for it while it sleeps.
        let request = Box::pin(request);
        async move {
            let response = self.env.timeout(REQUEST_TIMEOUT, request).await;
            response.unwrap_or_else(|_| {
                let why = format!("no response from the API within {REQUEST_TIMEOUT:?}");
                Err(kube::Error::Service(why.into()))
            })
        }
    }
}
