//! The HTTP service: authenticates a request, and passes it to its page.

use crate::{
    PATH,
    api::{Api, WorkHook},
    budget::Charge,
    context::{Context, Shared},
    error::{Error, Result},
    login::{self, Logins},
    pages,
    request::{Incoming, Params, check_name, check_origin, decode, header_text, read_form},
    response::{self, Body, Response},
    session::digest,
    view,
    visitor::{CopyExtension, Visitor},
};
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use http::{Method, Request, request::Parts};
use http_body_util::BodyExt;
use k8s_openapi::api::authentication::v1::UserInfo;
use kube::Client;
use luthier_env::Env;
use luthier_sched_kube::Profiles;
use maud::html;
use serde_json::json;
use std::{convert::Infallible, fmt, sync::Arc, task::Poll};

/// The size of a form without YAML. It fits the largest input of a shell, with every byte escaped.
const MAX_FORM_BYTES: usize = 256 << 10;
/// No page has a longer path.
const MAX_SEGMENTS: usize = 5;
const MAX_LOGIN_BYTES: usize = 64 << 10;

/// The web console. Clones share their sessions.
#[derive(Clone)]
pub struct Console {
    logins: Arc<Logins>,
    shared: Arc<Shared>,
    forwarded: Vec<CopyExtension>,
    work_hook: Option<WorkHook>,
}

impl Console {
    /// The size of the largest request body that any page accepts.
    pub const MAX_BODY_BYTES: usize = 8 << 20;

    /// Creates a console for the API that `client` connects to.
    ///
    /// `client` must have **no credentials**: the console adds each user's own. If it has some,
    /// every login with a token is rejected.
    pub fn new(env: Env, client: Client) -> Self {
        Self {
            logins: Arc::new(Logins::new(Api::new(env, client))),
            shared: Arc::new(Shared::new(None)),
            forwarded: Vec::new(),
            work_hook: None,
        }
    }

    /// Sets the scheduler profiles with which drains are previewed, in place of the default one.
    #[must_use]
    pub fn with_profiles(mut self, profiles: Profiles) -> Self {
        self.shared = Arc::new(Shared::new(Some(profiles)));
        self
    }

    /// Copies the extension `T` of each request to the API requests that it causes. An API server in
    /// this process can thus audit them with the browser's address. The headers `X-Forwarded-For`
    /// and `X-Real-IP` are always copied.
    #[must_use]
    pub fn with_forwarded_extension<T: Clone + Send + Sync + 'static>(mut self) -> Self {
        self.forwarded.push(|from, to| {
            if let Some(extension) = from.get::<T>() {
                to.insert(extension.clone());
            }
        });
        self
    }

    /// Awaits `hook` before each step that parses, compares or renders, with the size of its input
    /// in bytes. The server in front can then move the request off the async runtime.
    #[must_use]
    pub fn with_work_hook(mut self, hook: fn(usize) -> BoxFuture<'static, ()>) -> Self {
        self.work_hook = Some(hook);
        self
    }

    /// Returns the name and groups with which a request's session logged in, so that the server in
    /// front can apply that user's limits. The credentials are not verified again.
    pub fn user_of(&self, request: &Parts) -> Option<UserInfo> {
        let session = self.logins.existing(request)?;
        Some(UserInfo {
            username: Some(session.user.clone()),
            groups: Some(session.groups.clone()),
            ..Default::default()
        })
    }

    /// Returns the path and query of a link that logs in once, within 10 minutes. Its session sends
    /// all requests through `client`.
    ///
    /// # Errors
    /// If the API does not authenticate `client`.
    pub fn login_link(&self, client: Client) -> BoxFuture<'_, Result<String>> {
        let env = self.logins.anonymous.env.clone();
        self.logins
            .link(Api::new(env, client))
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
    fn respond(self, mut request: Parts, body: Incoming) -> BoxFuture<'static, Response> {
        let visitor = Visitor::of(&request, &self.forwarded);
        request.extensions.insert(visitor);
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
        let logins = &self.logins;
        let env = &self.logins.anonymous.env;
        let params = Params::parse(request.uri.query().unwrap_or("").as_bytes())?;
        match path {
            "links" if is_post => return logins.serve_link(request).await,
            "login" if is_post => {
                let form = read_form(env, body, MAX_LOGIN_BYTES, Charge::detached()).await?;
                let form = Params::parse(&form)?;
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
        if path.split('/').nth(MAX_SEGMENTS).is_some() {
            return Err(pages::not_found());
        }
        let segments = Vec::from_iter(path.split('/').map(decode));
        segments.iter().try_for_each(|name| check_name(name))?;
        let mut cx = Context::new(
            self.shared.clone(),
            session,
            request.clone(),
            segments,
            params,
            self.work_hook,
        );

        if is_post {
            cx.params = verified_form(&cx, body).await?;
            if path == "logout" {
                return Ok(logins.log_out(request));
            }
        }
        cx.memory.add(cx.params.bytes())?;
        pages::respond(cx).await
    }
}

/// Reads a form, which must have the token of its session.
async fn verified_form(cx: &Context, body: Incoming) -> Result<Params> {
    let max_bytes = if pages::is_editor(cx) {
        Console::MAX_BODY_BYTES
    } else {
        MAX_FORM_BYTES
    };
    let form = read_form(&cx.api.env, body, max_bytes, cx.memory.share.charge()).await?;
    cx.api.before_work(form.len()).await;

    let form = Params::parse(&form)?;
    if digest(form.get("csrf")) != digest(&cx.session.csrf_token) {
        return Err(Error::new(
            403,
            "the form is not from this session: reload its page",
        ));
    }
    Ok(form)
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
