//! The HTTP service: authenticates a request, and passes it to its page.

use crate::{
    PATH,
    api::Api,
    context::{Context, Shared},
    error::{Error, Result},
    login::{self, Logins},
    pages,
    request::{Incoming, Params, check_name, check_origin, decode, header_text},
    response::{self, Body, Response},
    session::digest,
    view,
};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{Method, Request, request::Parts};
use http_body_util::BodyExt;
use kube::Client;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use maud::html;
use serde_json::json;
use std::{convert::Infallible, fmt, sync::Arc, task::Poll};

const MAX_FORM_BYTES: usize = 8 << 20;
const MAX_LOGIN_BYTES: usize = 64 << 10;

/// The web console. Clones share their sessions.
#[derive(Clone)]
pub struct Console {
    logins: Arc<Logins>,
    shared: Arc<Shared>,
}

impl Console {
    /// Creates a console for the API that `client` connects to.
    ///
    /// `client` must have **no credentials**: the console adds each user's own. If it has some,
    /// every login with a token is rejected.
    pub fn new(env: Env, client: Client) -> Self {
        Self {
            logins: Arc::new(Logins::new(Api { env, client })),
            shared: Arc::new(Shared::new(None)),
        }
    }

    /// Sets the scheduler profiles with which drains are previewed, in place of the default one.
    #[must_use]
    pub fn with_profiles(mut self, profiles: Profiles) -> Self {
        self.shared = Arc::new(Shared::new(Some(profiles)));
        self
    }

    /// Returns the path and query of a link that logs in once, within 10 minutes. Its session sends
    /// all requests through `client`.
    ///
    /// # Errors
    /// If the API does not authenticate `client`, or too many links are unused.
    pub fn login_link(&self, client: Client) -> BoxFuture<'_, Result<String>> {
        let env = self.logins.anonymous.env.clone();
        self.logins
            .link(Api { env, client })
            .map_err(Error::of_login_link)
            .boxed()
    }

    /// Responds to a request. Its path must still start with [`PATH`].
    pub fn handle<B>(&self, request: Request<B>) -> BoxFuture<'static, http::Response<Body>>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let (request, body) = request.into_parts();
        self.clone()
            .respond(request, body.map_err(Into::into).boxed_unsync())
    }

    /// Not generic, so that the pages are compiled only in this crate.
    #[inline(never)]
    fn respond(self, request: Parts, body: Incoming) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let response = self.route(&request, body).await;
            response.unwrap_or_else(|error| failure(&request, &error))
        })
    }

    async fn route(&self, request: &Parts, body: Incoming) -> Result<Response> {
        let path = request.uri.path().strip_prefix(PATH);
        let path = path.filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let path = path.ok_or_else(pages::not_found)?.trim_matches('/');
        let is_post = match request.method {
            Method::GET => false,
            Method::POST => check_origin(request).map(|()| true)?,
            _ => return Err(Error::new(405, "the console accepts only GET and POST")),
        };
        if let Some(name) = path.strip_prefix("assets/") {
            return response::asset(name).ok_or_else(pages::not_found);
        }
        let (logins, env) = (&self.logins, &self.logins.anonymous.env);
        let mut params = Params::parse(request.uri.query().unwrap_or("").as_bytes());
        match path {
            "links" if is_post => return logins.serve_link(request).await,
            "login" if is_post => {
                let form = Params::read(env, body, MAX_LOGIN_BYTES).await?;
                let again = |e: Error| login::page(request, e.code, &e.message, form.get("next"));
                return Ok(logins
                    .with_token(request, &form)
                    .await
                    .unwrap_or_else(again));
            }
            "login" if params.has("code") => {
                return logins.with_link(request, params.get("code")).await;
            }
            "login" => return Ok(login::page(request, 200, "", "")),
            _ => {}
        }
        let session = logins.session(request).await?;
        if is_post {
            params = Params::read(env, body, MAX_FORM_BYTES).await?;
            if digest(params.get("csrf")) != digest(&session.csrf_token) {
                return Err(Error::new(
                    403,
                    "the form is not from this session: reload its page",
                ));
            }
            if path == "logout" {
                return Ok(logins.log_out(request));
            }
        }
        let segments = Vec::from_iter(path.split('/').map(decode));
        segments.iter().try_for_each(|name| check_name(name))?;
        let cx = Context::new(
            self.shared.clone(),
            session,
            request.clone(),
            segments,
            params,
        );
        pages::respond(cx).await
    }
}

fn failure(request: &Parts, error: &Error) -> Response {
    if header_text(request, "accept").is_some_and(|accept| accept.ends_with("json")) {
        return response::json(error.code, &json!({ "message": error.message }));
    }
    if error.code == 401 {
        let can_repeat = request.method == Method::GET && !request.uri.path().ends_with("/login");
        let next = request.uri.path_and_query().filter(|_| can_repeat);
        return login::page(
            request,
            401,
            &error.message,
            next.map_or("", |n| n.as_str()),
        );
    }
    let body = html! { main.login.card { h1 { (view::brand()) } (view::failure(error)) } };
    response::html(error.code, view::document(request, error.title(), body))
}

impl<B> tower::Service<Request<B>> for Console
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, std::result::Result<Self::Response, Infallible>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.handle(request).map(Ok).boxed()
    }
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console").finish_non_exhaustive()
    }
}
