//! The requests of one pull to one endpoint: redirects, authentication and error responses.
//!
//! Credentials are sent only after the endpoint's own origin has asked for them, and only to that
//! origin or the token service it names. Tokens live no longer than the session, which serves only
//! pulls with the same [`Scope`].

use super::{
    Registries,
    auth::{self, Challenge},
    config::{Address, Endpoint},
    retry::{self, Holds},
    transport::{self, Failure, Response},
    url::{self, Origin},
};
use crate::{
    digest,
    error::{ImageError, ImageResult, Transience},
    manifest::{MAX_DOCUMENT_BYTES, MEDIA_TYPES},
};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::Full;
use luthier_env::{Env, lock};
use luthier_runtime::{Auth, ImageFailure, ImageReference, PullRequest};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

const MAX_REDIRECTS: usize = 10;
const MAX_TOKEN_BYTES: u64 = 1 << 20;
const MAX_ERROR_BYTES: u64 = 64 << 10;
const DIGEST_HEADER: &str = "docker-content-digest";

pub(crate) struct Session {
    pub(super) env: Env,
    pub(super) registries: Arc<Registries>,
    pub(super) holds: Arc<Holds>,
    endpoint: Endpoint,
    /// The request's credentials, or else the endpoint's.
    auth: Option<Auth>,
    /// Whether `auth` is a pod's, as opposed to the node's.
    is_private: bool,
    state: Mutex<State>,
}

/// A repository at an endpoint, and credentials. Sessions with equal scopes get the same response
/// to the same request.
#[derive(Clone, PartialEq)]
pub(crate) struct Scope {
    address: Address,
    repository: String,
    mirror_of: Option<String>,
    auth: Option<Auth>,
    is_private: bool,
}

#[derive(Default)]
struct State {
    /// Whether a loopback registry was found to serve plain HTTP.
    fell_back: bool,
    /// Whether the endpoint has asked for credentials.
    challenged: bool,
    /// Whether a request has succeeded.
    responded: bool,
    authorization: BTreeMap<Origin, HeaderValue>,
}

impl Session {
    pub(crate) fn new(
        env: Env,
        registries: Arc<Registries>,
        holds: Arc<Holds>,
        endpoint: Endpoint,
        request: &PullRequest,
    ) -> Self {
        // The request's credentials are meant for the registry in the image's name
        let has_own = endpoint.mirror_of.is_some() && endpoint.auth.is_some();
        let given = request.auth.clone().filter(|_| !has_own);
        Self {
            is_private: given.is_some() && !request.node_auth,
            auth: given.or_else(|| endpoint.auth.clone()),
            env,
            registries,
            holds,
            endpoint,
            state: Mutex::default(),
        }
    }

    /// Returns the registry's host and port.
    pub(crate) fn host(&self) -> &str {
        &self.endpoint.address.authority
    }

    pub(crate) fn scope(&self) -> Scope {
        Scope {
            address: self.endpoint.address.clone(),
            repository: self.endpoint.repository.clone(),
            mirror_of: self.endpoint.mirror_of.clone(),
            auth: self.auth.clone(),
            is_private: self.is_private,
        }
    }

    /// Returns a key for `name` in this repository of this endpoint.
    pub(super) fn location(&self, name: &str) -> String {
        let endpoint = &self.endpoint;
        let root = format!("{}{}", self.host(), endpoint.address.path);
        let upstream = endpoint.mirror_of.as_deref().unwrap_or_default();
        format!("{root} {upstream} {} {name}", endpoint.repository)
    }

    pub(crate) fn pod_auth(&self) -> Option<&Auth> {
        self.auth.as_ref().filter(|_| self.is_private)
    }

    /// Returns the pod's credentials if the endpoint has asked for them.
    pub(crate) fn used_pod_auth(&self) -> Option<Auth> {
        self.pod_auth().filter(|_| self.state().challenged).cloned()
    }

    pub(super) fn has_responded(&self) -> bool {
        self.state().responded
    }

    /// Returns `false` for a mirror that has served nothing yet: the next endpoint is the retry.
    pub(super) fn is_worth_retrying(&self) -> bool {
        self.endpoint.is_last || self.has_responded()
    }

    pub(super) fn forget_tokens(&self) {
        self.state().authorization.clear();
    }

    /// Returns the digest that a HEAD request reports. `None` means that a GET is needed: the
    /// registry does not implement HEAD or omits the digest, or only a body can tell why it refuses.
    pub(super) async fn manifest_digest(&self, tag_or_digest: &str) -> ImageResult<Option<String>> {
        let mut response = (self.request(Method::HEAD, "manifests", tag_or_digest, 0)).await?;
        if response.status.is_success() {
            return Ok(claimed_digest(tag_or_digest, &response));
        }
        let fault = self.refusal(&mut response).await;
        let is_transient = fault.transience != Transience::Permanent;
        if is_transient || response.status == StatusCode::UNAUTHORIZED {
            return Err(fault);
        }
        Ok(None)
    }

    /// Returns a manifest or index and its verified digest.
    pub(super) async fn manifest(&self, tag_or_digest: &str) -> ImageResult<(Bytes, String)> {
        let mut response = (self.request(Method::GET, "manifests", tag_or_digest, 0)).await?;
        if response.status != StatusCode::OK {
            return Err(self.refusal(&mut response).await);
        }
        let body = response.bytes(MAX_DOCUMENT_BYTES).await?;

        let claimed = claimed_digest(tag_or_digest, &response);
        let digest = claimed.unwrap_or_else(|| digest::sha256(&body));
        let verified = digest::verify(&body, &digest).map_err(ImageError::from);
        verified.map_err(|e| e.context(url::without_query(&response.url)))?;
        Ok((body.into(), digest))
    }

    /// Requests a blob from `offset` on, and returns the response whatever its status.
    pub(super) async fn blob(&self, digest: &str, offset: u64) -> ImageResult<Response> {
        self.request(Method::GET, "blobs", digest, offset).await
    }

    /// Converts an error response.
    pub(super) async fn refusal(&self, response: &mut Response) -> ImageError {
        let transience = retry::transience(response.status, &response.headers, self.env.wall());
        describe(response).await.with_transience(transience)
    }

    /// Returns the first response that is neither a redirect nor a challenge that can be answered.
    async fn request(
        &self,
        method: Method,
        kind: &str,
        name: &str,
        offset: u64,
    ) -> ImageResult<Response> {
        let mut url = self.url(kind, name)?;
        let (mut redirects, mut authorized) = (0, false);
        loop {
            let origin = Origin::of(&url);
            let authorization = self.state().authorization.get(&origin).cloned();
            let accept = if kind == "blobs" { "*/*" } else { MEDIA_TYPES };
            let mut request = build(method.clone(), &url, accept, authorization);
            if offset > 0
                && let Ok(range) = HeaderValue::try_from(format!("bytes={offset}-"))
            {
                request.headers_mut().insert(header::RANGE, range);
            }
            let response = match self.send(request).await {
                Err(e) if e.no_tls && redirects == 0 && !authorized && self.fall_back(&origin) => {
                    url = self.url(kind, name)?;
                    continue;
                }
                other => other?,
            };
            // A blob's digest is known, so it may come from storage without TLS
            if let Some(next) = redirect(&response, &mut redirects, kind == "blobs")? {
                authorized &= Origin::of(&next) == origin;
                url = next;
                continue;
            }
            self.state().responded |= response.status.is_success();
            if response.status != StatusCode::UNAUTHORIZED || authorized {
                return Ok(response);
            }
            let Some(authorization) = self.authorize(&response).await? else {
                return Ok(response);
            };
            self.state().authorization.insert(origin, authorization);
            authorized = true;
        }
    }

    /// Switches a loopback endpoint without a scheme to plain HTTP, as containerd does.
    fn fall_back(&self, failed: &Origin) -> bool {
        let may = failed.tls && failed.is_loopback() && self.endpoint.address.tls.is_none();
        // A registry that has served TLS has only lost a connection
        let may = may && !self.has_responded();
        self.state().fell_back |= may;
        may
    }

    /// Returns the `Authorization` for a 401 response, if there is one to try.
    async fn authorize(&self, refusal: &Response) -> ImageResult<Option<HeaderValue>> {
        let (origin, own) = (Origin::of(&refusal.url), Origin::of(&self.url("", "")?));
        let upgraded =
            (own.port, origin.port) == (80, 443) && origin.tls && own.host == origin.host;
        let trusted = origin == own || upgraded;
        self.state().challenged |= trusted;
        let credentials = self.auth.as_ref();
        let challenge = Challenge::preferred(&refusal.headers);
        let bearer = challenge.as_ref().and_then(|c| Some((c, c.realm()?)));
        match (credentials.filter(|_| trusted), bearer) {
            (Some(Auth::Bearer(token)), _) => auth::bearer(token).map(Some),
            (credentials, Some((challenge, realm))) => {
                let token = self.token(&origin, challenge, realm, credentials).await;
                token.map(Some).map_err(|e| e.context("token request"))
            }
            (Some(Auth::Basic(user, password)), None) => auth::basic(user, password).map(Some),
            _ => Ok(None),
        }
    }

    async fn token(
        &self,
        registry: &Origin,
        challenge: &Challenge,
        realm: &str,
        credentials: Option<&Auth>,
    ) -> ImageResult<HeaderValue> {
        let malformed =
            || ImageError::registry(format!("the realm {realm:.200} is not an HTTP URL"));
        let service = url::parse(realm).ok_or_else(malformed)?;
        let origin = Origin::of(&service);
        let local = registry.is_loopback() && origin.is_loopback();
        if credentials.is_some() && registry.tls && !origin.tls && !local {
            let why = "credentials for an HTTPS registry are not sent over plain HTTP";
            return Err(ImageError::new(ImageFailure::Unauthorized, why)
                .context(url::without_query(&service)));
        }
        let (repository, accept) = (&self.endpoint.repository, "application/json");
        let mut response = if let Some(Auth::Identity(token)) = credentials {
            let mut request = build(Method::POST, &service, accept, None);
            let form = HeaderValue::from_static("application/x-www-form-urlencoded");
            request.headers_mut().insert(header::CONTENT_TYPE, form);
            *request.body_mut() = challenge.request(repository, Some(token)).into();
            self.send(request).await?
        } else {
            let basic = match credentials {
                Some(Auth::Basic(user, password)) => Some(auth::basic(user, password)?),
                _ => None,
            };
            let separator = if service.query().is_some() { '&' } else { '?' };
            let query = challenge.request(repository, None);
            let mut url =
                url::parse(&format!("{realm}{separator}{query}")).ok_or_else(malformed)?;
            let mut redirects = 0;
            loop {
                let basic = basic.clone().filter(|_| Origin::of(&url) == origin);
                let response = self.send(build(Method::GET, &url, accept, basic)).await?;
                match redirect(&response, &mut redirects, false)? {
                    Some(next) => url = next,
                    None => break response,
                }
            }
        };
        if !response.status.is_success() {
            let mut fault = self.refusal(&mut response).await;
            // OAuth 2 rejects a bad grant with 400
            if response.status == StatusCode::BAD_REQUEST {
                fault.failure = ImageFailure::Unauthorized;
            }
            return Err(fault);
        }
        auth::issued(&response.bytes(MAX_TOKEN_BYTES).await?)
    }

    fn url(&self, kind: &str, name: &str) -> ImageResult<Uri> {
        let (address, repository) = (&self.endpoint.address, &self.endpoint.repository);
        let tls = address.tls.unwrap_or(!self.state().fell_back);
        let scheme = if tls { "https" } else { "http" };
        let root = format!("{scheme}://{}{}", address.authority, address.path);
        // The `ns` parameter identifies the upstream registry to a mirror of several
        let query = match &self.endpoint.mirror_of {
            Some(registry) => format!("?{}", url::form(&[("ns", registry)])),
            None => String::new(),
        };
        url::parse(&format!("{root}/{repository}/{kind}/{name}{query}"))
            .ok_or_else(|| ImageError::registry(format!("{root}/{repository} is not a URL")))
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response, Failure> {
        transport::send(&self.env, &self.registries, request).await
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

fn build(
    method: Method,
    url: &Uri,
    accept: &'static str,
    authorization: Option<HeaderValue>,
) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::default());
    *request.method_mut() = method;
    *request.uri_mut() = url.clone();
    let headers = request.headers_mut();
    headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
    headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
    request
}

/// Returns the target of a redirect, or `None` for any other response.
fn redirect(
    response: &Response,
    count: &mut usize,
    may_leave_tls: bool,
) -> ImageResult<Option<Uri>> {
    if !matches!(response.status.as_u16(), 301..=303 | 307 | 308) {
        return Ok(None);
    }
    *count += 1;
    let location = response.header("location");
    let leaves_tls = |next: &Uri| Origin::of(&response.url).tls && !Origin::of(next).tls;
    let why = match location.and_then(|location| url::resolve(&response.url, location)) {
        None => "a redirect without a usable Location",
        Some(_) if *count > MAX_REDIRECTS => "too many redirects",
        Some(next) if leaves_tls(&next) && !may_leave_tls => "a redirect from HTTPS to plain HTTP",
        next => return Ok(next),
    };
    Err(ImageError::registry(why).context(url::without_query(&response.url)))
}

/// Returns the digest that was asked for, or else the one that the response names.
fn claimed_digest(tag_or_digest: &str, response: &Response) -> Option<String> {
    let claims = [Some(tag_or_digest), response.header(DIGEST_HEADER)];
    let claimed = (claims.into_iter().flatten()).find(|d| ImageReference::is_digest(d));
    claimed.map(Into::into)
}

/// Describes an error response. Only a registry's error list is quoted: the text reaches a pod's
/// status, and the pod's author chose the host.
async fn describe(response: &mut Response) -> ImageError {
    #[derive(Deserialize)]
    struct Envelope {
        errors: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        code: String,
        #[serde(default)]
        message: String,
    }
    let failure = match response.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ImageFailure::Unauthorized,
        StatusCode::NOT_FOUND => ImageFailure::NotFound,
        _ => ImageFailure::Registry,
    };
    let mut why = format!("{}: {}", url::without_query(&response.url), response.status);
    // The status is the reason; a body that cannot be read only takes the detail away
    let body = response.bytes(MAX_ERROR_BYTES).await.unwrap_or_default();
    let errors = serde_json::from_slice(&body).map_or(Vec::new(), |e: Envelope| e.errors);
    if let Some(Entry { code, message }) = errors.first() {
        why += &format!(" ({code:.50}: {message:.300})").replace(char::is_control, " ");
    }
    ImageError::new(failure, why)
}
