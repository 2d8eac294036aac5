//! Handlers of the requests that do not store their object.

use super::Context;
use crate::{request::Request, response::ApiResponse};
use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use hyper::upgrade::OnUpgrade;
use luthier_env::Cancel;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use std::{fmt::Debug, panic::AssertUnwindSafe, sync::Arc};

/// The code behind a computed kind, an action or a connection. The request is already authorized
/// and, unless it only reads, admitted. A handler must honour [`Request::dry_run`].
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Handles a request.
    ///
    /// # Errors
    /// The response to the client.
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome>;

    /// Rewrites a body before it is decoded, to accept an older form of it.
    fn adapt_body(&self, body: Bytes) -> Bytes {
        body
    }

    /// Returns the options of a connection as the object that admission sees, such as
    /// PodExecOptions. The server sets its `kind` and `apiVersion`.
    ///
    /// # Errors
    /// The response to the client.
    fn connect_options(&self, _request: &Request) -> Result<Tree> {
        Ok(Tree::object())
    }
}

/// The content of a request.
#[derive(Debug)]
#[non_exhaustive]
pub struct Input {
    /// The HTTP method.
    pub method: Method,
    /// The body as it was received.
    pub body: Bytes,
    /// The decoded, defaulted and admitted body of a create, or the options of a connection.
    pub object: Option<Tree>,
    /// The client's connection after a protocol upgrade.
    pub upgrade: Option<OnUpgrade>,
    /// Cancelled when a long-running response must end.
    pub closing: Cancel,
    /// Counts the request among its user's streams. An upgraded connection outlives its response,
    /// so it must keep this.
    pub(crate) slot: AssertUnwindSafe<Option<Arc<dyn Debug + Send + Sync>>>,
}

/// The result of a request, before it is encoded in the format that the client accepts.
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// An HTTP status code and one object.
    Object(u16, Tree),
    /// The items of a list.
    List(Vec<Tree>),
    /// A Status of success, with its code.
    Success(Status),
    /// A response that is sent as it is, such as a stream.
    Response(ApiResponse),
}
