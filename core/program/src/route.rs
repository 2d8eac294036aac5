//! One operation of the HTTP API. The router and the OpenAPI document read the same routes.

use crate::{
    api_error::ApiError,
    reply::{self, Reply},
    strict,
    views::Describe,
};
use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, StatusCode};
use luthier_orchestrator::fleet::{Client, Spec};
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{any::TypeId, collections::BTreeMap, fmt, str::FromStr, sync::Arc};

type Handler<W> =
    Arc<dyn Fn(Request<W>) -> BoxFuture<'static, Result<Reply, ApiError>> + Send + Sync>;

/// An operation that needs a token.
pub(crate) struct Route<W> {
    /// The method and the path, such as `GET /v1/works/{name}`.
    pub(crate) pattern: String,
    /// The name of its function in a generated client.
    pub(crate) id: String,
    pub(crate) description: String,
    /// The names of its query parameters. Any other is refused.
    pub(crate) query: &'static [&'static str],
    /// Whether the parameter of its path is the name of an item.
    pub(crate) takes_name: bool,
    /// Whether it honours `If-Match`. Any other route refuses that header.
    pub(crate) is_conditional: bool,
    pub(crate) input: Option<Describe>,
    pub(crate) output: Output,
    pub(crate) handler: Handler<W>,
}

/// The response of a route that succeeds.
#[derive(Copy, Clone)]
pub(crate) enum Output {
    Json(StatusCode, Describe),
    /// A list, and the events that replace it in a watch.
    List(Describe, Describe),
    Text,
    Empty,
    WebSocket,
    /// A part of the status page, which is not in the document.
    Markup,
}

/// The caller of a route of yours, with the parameters of its path.
pub struct Call<W> {
    pub(crate) client: Client<W>,
    pub(crate) parameters: BTreeMap<String, String>,
}

/// A request that has passed the checks which all routes share.
pub(crate) struct Request<W> {
    pub(crate) call: Call<W>,
    pub(crate) query: BTreeMap<String, String>,
    pub(crate) headers: HeaderMap,
    /// The revision in `If-Match`.
    pub(crate) seen: Option<u64>,
    /// The body, or null if there is none.
    pub(crate) body: Value,
}

impl<W> Call<W> {
    /// Returns a client with the rights and the scope of the caller's token, and no others.
    pub fn client(&self) -> &Client<W> {
        &self.client
    }

    /// Returns the part of the path in the place of `{name}`, or an empty string if the route has no
    /// such parameter.
    pub fn parameter(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }
}

impl<W: Spec> Route<W> {
    pub(crate) fn new<F>(
        pattern: impl Into<String>,
        id: impl Into<String>,
        description: impl Into<String>,
        output: Output,
        handler: impl Fn(Request<W>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Reply, ApiError>> + Send + 'static,
    {
        Self {
            pattern: pattern.into(),
            id: id.into(),
            description: description.into(),
            query: &[],
            takes_name: true,
            is_conditional: false,
            input: None,
            output,
            handler: Arc::new(move |request| handler(request).boxed()),
        }
    }

    /// Creates a route of the user's. The input `()` stands for no body.
    pub(crate) fn of_user<I, O, F>(
        pattern: &str,
        handler: impl Fn(Call<W>, I) -> F + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + JsonSchema + Send + 'static,
        O: Serialize + JsonSchema,
        F: Future<Output = Result<O, ApiError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let serve = move |request: Request<W>| {
            let handler = handler.clone();
            async move {
                // The handler may never call its client, which would check the token.
                let _confirmed = request.call.client.grant().await?;
                let input = strict::decode(&request.body)?;
                let output = handler(request.call, input).await?;
                reply::json(StatusCode::OK, &output)
            }
        };

        let words = pattern.split(|c: char| !c.is_ascii_alphanumeric());
        let words = Vec::from_iter(words.filter(|word| !["", "v1"].contains(word)));
        let output = Output::Json(StatusCode::OK, SchemaGenerator::subschema_for::<O>);
        let mut route = Self::new(pattern, words.join("_").to_lowercase(), "", output, serve);
        route.takes_name = false;
        if TypeId::of::<I>() == TypeId::of::<()>() {
            return route;
        }
        route.with_input(SchemaGenerator::subschema_for::<I>)
    }
}

impl<W> Route<W> {
    pub(crate) fn with_input(mut self, input: Describe) -> Self {
        self.input = Some(input);
        self
    }

    pub(crate) fn with_query(mut self, names: &'static [&'static str]) -> Self {
        self.query = names;
        self
    }

    pub(crate) fn conditional(mut self) -> Self {
        self.is_conditional = true;
        self
    }

    /// Returns the method and the path.
    pub(crate) fn parts(&self) -> (&str, &str) {
        self.pattern.split_once(' ').unwrap_or(("", &self.pattern))
    }
}

/// Returns the name of the parameter that a segment of a pattern stands for, if any.
pub(crate) fn parameter_in(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

impl<W> Request<W> {
    pub(crate) fn client(&self) -> &Client<W> {
        &self.call.client
    }

    pub(crate) fn name(&self) -> &str {
        self.call.parameter("name")
    }

    /// Returns a query parameter, if it is given.
    pub(crate) fn option<T: FromStr<Err: fmt::Display>>(
        &self,
        name: &str,
    ) -> Result<Option<T>, ApiError> {
        let parsed = self.query.get(name).map(|text| text.parse()).transpose();
        parsed.map_err(|cause| ApiError::new(400, format!("the parameter {name}: {cause}")))
    }
}

impl<W> Clone for Route<W> {
    fn clone(&self) -> Self {
        Self {
            pattern: self.pattern.clone(),
            id: self.id.clone(),
            description: self.description.clone(),
            handler: self.handler.clone(),
            ..*self
        }
    }
}

impl<W> fmt::Debug for Call<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Call({:?})", self.parameters)
    }
}
