//! The three ways to log in: a link, a token in the form, and an `Authorization` header.

use crate::{
    PATH,
    api::{Api, Fields},
    error::{Error, Result},
    request::{Params, cookie, host},
    response::{self, Response},
    session::{LINK_LIFETIME, SESSION_LIFETIME, Secrets, Session, Sessions},
    view,
    visitor::on_behalf_of,
};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header, request::Parts};
use kube::Client;
use luthier_env::Env;
use maud::html;
use serde_json::json;
use std::{fmt, sync::Arc};

/// A request extension with a client that authenticates as the request's connection does, such as
/// by its TLS client certificate. With it, [`request_login_link`] works without a bearer token.
#[derive(Clone)]
pub struct Caller(pub Client);

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").finish_non_exhaustive()
    }
}

/// Requests a URL that logs in once, within 10 minutes, with the credentials of `client`. The
/// console must be mounted on the server that `client` connects to.
///
/// # Errors
/// If that server has no console, or rejects the credentials.
pub fn request_login_link(env: Env, client: Client) -> BoxFuture<'static, Result<String>> {
    Box::pin(async move {
        let api = Api::new(env, client);
        match api.post(&format!("{PATH}/links"), &json!({})).await {
            Ok(link) => Ok(link.text("/url").to_owned()),
            Err(error) if error.code == 404 => Err(Error::new(404, "the server has no console")),
            Err(error) => Err(error),
        }
        .map_err(Error::of_login_link)
    })
}

pub(crate) struct Logins {
    /// The API without credentials.
    pub(crate) anonymous: Api,
    secrets: Secrets,
    links: Sessions,
    by_cookie: Sessions,
    by_header: Sessions,
}

impl Logins {
    pub(crate) fn new(anonymous: Api) -> Self {
        Self {
            anonymous,
            secrets: Secrets::default(),
            links: Sessions::default(),
            by_cookie: Sessions::default(),
            by_header: Sessions::default(),
        }
    }

    /// Returns the path and query of a new link.
    pub(crate) async fn link(&self, maker: Api) -> Result<String> {
        let code = self.secrets.next(&maker.env);
        self.links.insert(
            &code,
            Session::new(maker, LINK_LIFETIME, &self.secrets).await?,
        );
        Ok(format!("{PATH}/login?code={code}"))
    }

    /// Serves [`request_login_link`]. A cookie does not count, so a session cannot renew itself.
    pub(crate) async fn serve_link(&self, request: &Parts) -> Result<Response> {
        let maker = match request.extensions.get() {
            Some(Caller(client)) => on_behalf_of(
                request,
                &self.with_headers(client.clone(), credentials(request)),
            ),
            None => self.presenting(request, credentials(request)).await?,
        };
        let link = self.link(maker).await?;
        let url = format!("https://{}{link}", host(request));
        Ok(response::json(201, &json!({ "url": url })))
    }

    pub(crate) async fn with_link(&self, request: &Parts, code: &str) -> Result<Response> {
        let why = "This link was used already, has expired, or is for another server.";
        let link = self.links.take(code).ok_or_else(|| Error::new(401, why))?;
        self.start(request, on_behalf_of(request, &link.api), "")
            .await
    }

    pub(crate) async fn with_token(&self, request: &Parts, form: &Params) -> Result<Response> {
        let token = form.get("token").trim().trim_start_matches("Bearer ");
        let value = HeaderValue::from_str(&format!("Bearer {token}"));
        let value = value.map_err(|_| Error::new(401, "A token is one line of text."))?;
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value)]);
        self.start(
            request,
            self.presenting(request, headers).await?,
            form.get("next"),
        )
        .await
    }

    /// Returns the session that a request already has.
    pub(crate) fn existing(&self, request: &Parts) -> Option<Arc<Session>> {
        if request.headers.contains_key(header::AUTHORIZATION) {
            self.by_header.get(&key_of(&credentials(request)))
        } else {
            self.by_cookie.get(cookie(request, &cookie_name(request))?)
        }
    }

    /// Returns the session of a request, or starts one for its header. Fails with 401.
    pub(crate) async fn session(&self, request: &Parts) -> Result<Arc<Session>> {
        if let Some(session) = self.existing(request) {
            return Ok(session);
        }
        if !request.headers.contains_key(header::AUTHORIZATION) {
            let secret = cookie(request, &cookie_name(request));
            return Err(Error::new(
                401,
                secret.map_or("", |_| "The session has ended."),
            ));
        }

        let headers = credentials(request);
        let key = key_of(&headers);
        let session = Session::new(
            self.presenting(request, headers).await?,
            SESSION_LIFETIME,
            &self.secrets,
        )
        .await?;
        self.by_header.insert(&key, session.clone());
        Ok(session)
    }

    pub(crate) fn log_out(&self, request: &Parts) -> Response {
        self.end_session(request);
        redirect_with_cookie(request, &format!("{PATH}/login"), "", 0)
    }

    fn end_session(&self, request: &Parts) {
        let secret = cookie(request, &cookie_name(request));
        if let Some(session) = secret.and_then(|secret| self.by_cookie.take(secret)) {
            session.ended.cancel();
        }
    }

    async fn start(&self, request: &Parts, api: Api, next: &str) -> Result<Response> {
        let secret = self.secrets.next(&api.env);
        let session = Session::new(api, SESSION_LIFETIME, &self.secrets).await?;
        self.end_session(request);
        self.by_cookie.insert(&secret, session.clone());
        tracing::info!(user = session.user, "logged in to the console");
        let next = if next.starts_with(&format!("{PATH}/")) {
            next
        } else {
            PATH
        };
        Ok(redirect_with_cookie(
            request,
            next,
            &secret,
            SESSION_LIFETIME.as_secs(),
        ))
    }

    /// Returns the API with `headers` as the only credentials.
    async fn presenting(&self, request: &Parts, headers: HeaderMap) -> Result<Api> {
        let anonymous = on_behalf_of(request, &self.anonymous);
        let client = anonymous.client.clone();
        match anonymous.user().await {
            Err(error) if error.code == 401 => Ok(self.with_headers(client, headers)),
            Err(error) => Err(error),
            // The client's own identity would take precedence over any token.
            Ok(_) => Err(Error::new(
                500,
                "Console::new needs a client without credentials.",
            )),
        }
    }

    fn with_headers(&self, client: Client, headers: HeaderMap) -> Api {
        let service = tower::service_fn(move |mut request: http::Request<kube::client::Body>| {
            request.headers_mut().extend(headers.clone());
            let client = client.clone();
            async move { client.send(request).await }
        });
        Api::new(self.anonymous.env.clone(), Client::new(service, "default"))
    }
}

/// Returns the headers that determine a request's user.
fn credentials(request: &Parts) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in &request.headers {
        if name == header::AUTHORIZATION || name.as_str().starts_with("impersonate-") {
            headers.append(name, value.clone());
        }
    }
    headers
}

fn key_of(credentials: &HeaderMap) -> String {
    let mut key = String::new();
    for (name, value) in credentials {
        key += &format!("{name}: {}\n", value.as_bytes().escape_ascii());
    }
    key
}

/// Browsers share cookies between ports, and one machine can run several clusters.
fn cookie_name(request: &Parts) -> String {
    let port = host(request)
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    format!("__Secure-luthier-{}", port.unwrap_or(443_u16))
}

fn redirect_with_cookie(request: &Parts, to: &str, secret: &str, seconds: u64) -> Response {
    let name = cookie_name(request);
    let cookie =
        format!("{name}={secret}; Path={PATH}; Max-Age={seconds}; Secure; HttpOnly; SameSite=Lax");
    let cookie = HeaderValue::from_str(&cookie).expect("the cookie should be ASCII");
    let mut response = response::redirect(to);
    response.headers_mut().insert(header::SET_COOKIE, cookie);
    response
}

/// Returns the login form. `next` is the page to show afterwards.
pub(crate) fn page(request: &Parts, code: u16, message: &str, next: &str) -> Response {
    let body = html! {
        main.login.card {
            h1 { (view::brand()) }
            @if !message.is_empty() { p.notice.bad role="alert" { (message) } }
            p {
                "Run " code { "luthier console" } " for a link that logs you in, or paste a token."
            }
            form method="post" action={ (PATH) "/login" } {
                (view::hidden("next", next))
                label for="token" { "Bearer token" }
                input id="token" type="password" name="token" autocomplete="off" required autofocus;
                button.primary { "Log in" }
            }
            p.muted { code { "kubectl create token NAME" } " prints one for a service account." }
        }
    };
    response::html(code, view::document(request, "Log in", body))
}
