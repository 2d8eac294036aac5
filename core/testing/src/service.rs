//! A cluster's API in plain `http` types, for the clients of other versions of kube.

use super::{Error, Identity, TestCluster};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use kube::Client;
use std::{
    fmt,
    task::{Context, Poll},
};

/// A tower service that passes each request to a client of the cluster. Its types are those of
/// `http` 1 and `http-body` 1, so `Client::new` of any version of kube that uses those takes it.
///
/// [`TestCluster::service_as`] returns one. In a [process](TestCluster::process), convert the
/// client that the function receives, so that the requests are those of the process.
///
/// ```
/// use k8s_openapi::api::core::v1::Namespace;
/// use luthier::testing::{Identity, TestCluster};
/// # use kube as operators_kube;
///
/// TestCluster::builder().api_only().run(1, async |c| {
///     let client = operators_kube::Client::new(c.service_as("op", Identity::admin()), "default");
///     operators_kube::Api::<Namespace>::all(client).get("default").await?;
///     Ok(())
/// });
/// ```
#[derive(Clone)]
pub struct ApiService(Client);

impl fmt::Debug for ApiService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiService").finish_non_exhaustive()
    }
}

impl From<Client> for ApiService {
    fn from(client: Client) -> Self {
        Self(client)
    }
}

impl<B> tower::Service<Request<B>> for ApiService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Error>,
{
    type Response = Response<UnsyncBoxBody<Bytes, Error>>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Self::Response, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let request = request.map(|body| body.map_err(Into::<Error>::into).boxed_unsync());
        Box::pin(send(self.0.clone(), request))
    }
}

async fn send(
    client: Client,
    request: Request<UnsyncBoxBody<Bytes, Error>>,
) -> Result<Response<UnsyncBoxBody<Bytes, Error>>, Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let response = client.send(Request::from_parts(head, body.into())).await;
    let response = response.map_err(cause)?;
    Ok(response.map(|body| body.map_err(cause).boxed_unsync()))
}

/// Removes the layer that the caller's own kube adds again.
fn cause(error: kube::Error) -> Error {
    match error {
        kube::Error::Service(cause) => cause,
        other => other.into(),
    }
}

impl TestCluster {
    /// Returns the [client](Self::client_as) of `actor` as a service, for another version of kube.
    pub fn service_as(&self, actor: &str, identity: Identity) -> ApiService {
        self.client_as(actor, identity).into()
    }
}
