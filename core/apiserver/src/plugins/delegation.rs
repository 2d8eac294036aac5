//! The trust of an aggregated server in its *host*, the cluster that passes requests on to it.
//!
//! The host names each user in headers, decides what that user may do, and owns the namespaces.
//!
//! Sources: `authentication.go` and `authorization.go` in `k8s.io/apiserver/pkg/server/options`, and
//! `k8s.io/apiserver/pkg/authentication/request/headerrequest/requestheader_controller.go`.

use super::{
    access::Cache,
    authentication::proxy::{AuthenticatingProxy, Proxies},
    authorization::{AccessWebhook, Reviewer},
};
use crate::extend::{Attributes, Authorizer, Context, Decision};
use bytes::Bytes;
use http::{Method, header};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use luthier_apimachinery::name;
use luthier_env::{Check, Env, Impact, error_chain, lock};
use luthier_macros::async_impl;
use luthier_object::{status::Status, tree::Tree};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

pub(crate) const TRUST_MAP: &str = "kube-system/extension-apiserver-authentication";
const TRUST_PATH: &str =
    "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const REVIEW_PATH: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
const AUTHORITY_KEY: &str = "requestheader-client-ca-file";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const DECISION_TTL: Duration = Duration::from_secs(10);
const TRUST_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The paths that a kubelet probes. They need no review, and so work while the host does not.
const PROBE_PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// A client of the host.
#[derive(Clone)]
pub(crate) struct Host {
    env: Env,
    client: kube::Client,
}

impl Host {
    pub(crate) fn new(env: Env, client: kube::Client) -> Self {
        Self { env, client }
    }

    /// Returns whether a namespace is being deleted, or fails with 404 if the host lacks it.
    pub(crate) async fn is_terminating(&self, namespace: &str) -> Result<bool, Status> {
        // The name is that of a request's path, and has yet to be validated.
        let not_found = || Status::not_found("", "namespaces", namespace);
        if !name::is_label(namespace) {
            return Err(not_found());
        }

        let path = format!("/api/v1/namespaces/{namespace}");
        match self.get::<Namespace>(&path).await {
            Ok(found) => Ok(found.metadata.deletion_timestamp.is_some()),
            Err(kube::Error::Api(status)) if status.code == 404 => Err(not_found()),
            Err(error) => Err(Status::internal(format!(
                "cannot read the namespace {namespace:?} from the cluster: {}",
                error_chain(&error)
            ))),
        }
    }

    /// Creates a SubjectAccessReview, and returns it with its status.
    pub(crate) async fn review(&self, review: Bytes) -> Result<Tree, String> {
        let response = self.send(Method::POST, REVIEW_PATH, review.into()).await;
        let response = response.map_err(|error| error_chain(&error))?;
        Tree::parse(Bytes::from(response)).map_err(|why| format!("the response is not JSON: {why}"))
    }

    /// Returns the authorizer that leaves all decisions to the host.
    pub(crate) fn authorizer(&self) -> impl Authorizer + use<> {
        let health = self
            .env
            .check("aggregation-host", "reviewing access", Impact::Advisory);
        let health = health.with_grace(Duration::ZERO);
        HostAuthorizer(AccessWebhook {
            reviewer: Reviewer::Host(Box::new(self.clone()), health),
            version: "v1".into(),
            accepted_ttl: DECISION_TTL,
            rejected_ttl: DECISION_TTL,
            cache: Cache::default(),
        })
    }

    async fn get<K: DeserializeOwned>(&self, path: &str) -> kube::Result<K> {
        let response = self.send(Method::GET, path, Vec::new()).await?;
        serde_json::from_str(&response).map_err(kube::Error::SerdeError)
    }

    async fn send(&self, method: Method, path: &str, body: Vec<u8>) -> kube::Result<String> {
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(kube::Error::HttpError)?;
        let response = self.client.request_text(request);
        let response = self.env.timeout(REQUEST_TIMEOUT, response).await;
        response.unwrap_or_else(|_| {
            let cause = format!("no response within {REQUEST_TIMEOUT:?}");
            Err(kube::Error::Service(cause.into()))
        })
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").finish_non_exhaustive()
    }
}

struct HostAuthorizer(AccessWebhook);

#[async_impl]
impl Authorizer for HostAuthorizer {
    fn try_now(&self, attributes: &Attributes<'_>) -> Option<Decision> {
        let info = attributes.info;
        let is_probe = !info.is_resource && PROBE_PATHS.contains(&info.path.as_str());
        is_probe.then(|| Decision::Allow(String::new()))
    }

    async fn authorize(&self, cx: &Context, attributes: &Attributes<'_>) -> Decision {
        self.0.authorize(cx, attributes).await
    }

    async fn try_authorize(
        &self,
        cx: &Context,
        attributes: &Attributes<'_>,
    ) -> Result<Decision, String> {
        self.0.try_authorize(cx, attributes).await
    }
}

/// The CA, names and headers of the host's front proxy, as the host last published them.
pub(crate) struct HostProxies {
    host: Host,
    /// The CA of this server's own users.
    own_authority_pem: String,
    current: Mutex<Arc<Proxies>>,
    health: Check,
}

impl HostProxies {
    /// Reads the host's settings.
    pub(crate) async fn load(host: Host, own_authority_pem: String) -> Result<Self, String> {
        let current = read_proxies(&host, &own_authority_pem).await?;
        let subject = format!("reading the ConfigMap {TRUST_MAP}");
        Ok(Self {
            health: host
                .env
                .check("aggregation-host", subject, Impact::Advisory),
            host,
            own_authority_pem,
            current: Mutex::new(Arc::new(current)),
        })
    }

    pub(crate) fn current(&self) -> Arc<Proxies> {
        lock(&self.current).clone()
    }

    /// Follows the host's settings. As in Kubernetes, the last valid ones stay while it has none.
    pub(crate) async fn follow(&self) {
        loop {
            self.host.env.sleep(TRUST_REFRESH_INTERVAL).await;
            match read_proxies(&self.host, &self.own_authority_pem).await {
                Ok(read) => {
                    self.health.passed();
                    self.replace(read);
                }
                Err(why) => self.health.failed(why),
            }
        }
    }

    fn replace(&self, read: Proxies) {
        let mut current = lock(&self.current);
        if !current.has_settings_of(&read) {
            let former = std::mem::replace(&mut *current, Arc::new(read));
            former.replaced.cancel();
        }
    }
}

async fn read_proxies(host: &Host, own_authority_pem: &str) -> Result<Proxies, String> {
    let map = host.get::<ConfigMap>(TRUST_PATH).await.map_err(|error| {
        format!(
            "{}; the client needs the Role extension-apiserver-authentication-reader in kube-system",
            error_chain(&error)
        )
    })?;
    let data = map.data.unwrap_or_default();
    let Some(authority_pem) = data.get(AUTHORITY_KEY) else {
        return Err(format!(
            "it has no {AUTHORITY_KEY}; enable the cluster's aggregation layer"
        ));
    };

    let settings = AuthenticatingProxy::new("")
        .with_allowed_names(list(&data, "requestheader-allowed-names")?)
        .with_username_headers(list(&data, "requestheader-username-headers")?)
        .with_uid_headers(list(&data, "requestheader-uid-headers")?)
        .with_group_headers(list(&data, "requestheader-group-headers")?)
        .with_extra_prefixes(list(&data, "requestheader-extra-headers-prefix")?);
    Proxies::new(&settings, authority_pem.clone(), own_authority_pem, false)
}

/// Returns the items of an entry that holds a JSON array. An absent or empty entry has none.
fn list(data: &BTreeMap<String, String>, key: &str) -> Result<Vec<String>, String> {
    let Some(text) = data.get(key).filter(|text| !text.is_empty()) else {
        return Ok(Vec::new());
    };
    let items: Option<Vec<String>> = serde_json::from_str(text)
        .map_err(|error| format!("{key} is no JSON array of strings: {error}"))?;
    Ok(items.unwrap_or_default())
}
