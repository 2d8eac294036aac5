//! The webhook that a kubeconfig file describes.
//!
//! Source: `k8s.io/apiserver/pkg/util/webhook/webhook.go`.

use super::file::{self, Fault, Result, Setting, read_named};
use crate::{
    dial::{self, Dialer, Target},
    extend::Context,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use k8s_openapi::Resource;
use luthier_env::{Check, error_chain};
use luthier_object::tree::Tree;
use luthier_outbound::Proxy;
use luthier_pki::Credentials;
use serde::{Deserialize, de::DeserializeOwned};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The time for all attempts of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay grows by half with each attempt.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
/// As in Kubernetes (`DefaultAuthWebhookRetryBackoff`).
const MAX_ATTEMPTS: usize = 5;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

const CLUSTER_FIELDS: [&str; 8] = [
    "server",
    "proxy-url",
    "certificate-authority",
    "certificate-authority-data",
    "insecure-skip-tls-verify",
    "tls-server-name",
    "disable-compression",
    "extensions",
];
const USER_FIELDS: [&str; 7] = [
    "client-certificate",
    "client-certificate-data",
    "client-key",
    "client-key-data",
    "token",
    "tokenFile",
    "extensions",
];

/// A service that fills in the status of reviews.
pub(crate) struct Remote {
    dialer: Arc<Dialer>,
    target: Target,
    /// Read for each call, because such tokens are rotated.
    token_file: Option<PathBuf>,
    health: Check,
}

impl Remote {
    pub(crate) fn from_kubeconfig(path: &Path, dialer: Arc<Dialer>, health: Check) -> Result<Self> {
        let config = file::read(path)?;
        let folder = path.parent().unwrap_or(path);
        let config = Setting::root(&config);
        let context = entry(&config, "context", &config.get("current-context"))?;
        let cluster = entry(&config, "cluster", &context.get("cluster"))?;
        let user = entry(&config, "user", &context.get("user"))?;
        config.require(
            cluster.exists(),
            "current-context must name a context that has a cluster",
        )?;
        user.only(&USER_FIELDS)?;

        let mut target = read_cluster(&cluster, folder)?.confidential();
        let (chain, key) = (
            pem(&user, "client-certificate", folder)?,
            pem(&user, "client-key", folder)?,
        );
        if !chain.is_empty() || !key.is_empty() {
            let credentials =
                Credentials::new(chain, key).map_err(|error| user.fault(error_chain(&error)))?;
            target = target.with_credentials(credentials);
        }
        let token = user.get("token").text()?;
        if !token.is_empty() {
            target = target.with_token(token);
        }
        let name = user.get("tokenFile").text()?;
        let token_file = (!name.is_empty()).then(|| folder.join(name));
        token_file.as_deref().map(read_named).transpose()?;
        Ok(Self {
            dialer,
            target,
            token_file,
            health,
        })
    }

    /// Posts a review of the kind `R`, and returns the response with its size. `S` is the type
    /// that its status must have.
    pub(crate) async fn review<R: Resource, S: DeserializeOwned>(
        &self,
        cx: &Context,
        review: Bytes,
    ) -> Result<(Tree, usize)> {
        let response = self.post(cx, review).await.and_then(|body| {
            let fault = |why: String| format!("the response of {} {why}", self.target);
            let tree =
                Tree::parse(body.clone()).map_err(|why| fault(format!("is not JSON: {why}")))?;
            check_types::<R, S>(&body).map_err(fault)?;
            Ok((tree, body.len()))
        });
        response
            .inspect(|_| self.health.passed())
            .inspect_err(|why| self.health.failed(why))
    }

    async fn post(&self, cx: &Context, review: Bytes) -> Result<Bytes> {
        let mut target = self.target.clone();
        if let Some(path) = self.token_file.clone() {
            let token = cx.env.blocking(move || read_named(&path)).await;
            target = target.with_token(token.map_err(|error| error.to_string())??.trim());
        }

        let end = cx.env.now() + CALL_TIMEOUT;
        let mut attempts = 0;
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let left = end.0.saturating_sub(cx.env.now().0);
            let response = self
                .dialer
                .post(cx, &target, review.clone(), left, MAX_RESPONSE_BYTES)
                .await;
            attempts += 1;
            if response.is_ok() || attempts == MAX_ATTEMPTS || cx.env.now() + delay >= end {
                return response;
            }
            cx.env.sleep(delay).await;
            delay += delay / 2;
        }
    }
}

/// Rejects a response that Go could not decode as a review. Otherwise a mistyped `denied` or
/// `audiences` would read as absent, and grant what the service meant to refuse.
fn check_types<R: Resource, S: DeserializeOwned>(body: &[u8]) -> Result<()> {
    #[derive(Deserialize)]
    struct Review<S> {
        kind: Option<String>,
        #[serde(rename = "apiVersion")]
        api_version: Option<String>,
        #[serde(rename = "status")]
        _status: Option<S>,
    }

    // The decoder's message quotes the value, which may repeat a token.
    let review: Review<S> = serde_json::from_slice(body).map_err(|error| {
        let place = format!("line {}, column {}", error.line(), error.column());
        format!("is no {}: a value at {place} has the wrong type", R::KIND)
    })?;

    let kind = review.kind.unwrap_or_default();
    let api_version = review.api_version.unwrap_or_default();
    let is_of_group = api_version.is_empty() || api_version.split('/').next() == Some(R::GROUP);
    let is_of_kind = kind.is_empty() || kind == R::KIND;
    if is_of_group && is_of_kind {
        Ok(())
    } else {
        Err(format!("is no {} of {}", R::KIND, R::GROUP))
    }
}

/// Returns the context, cluster or user of a name. As in client-go, no name selects an unnamed entry,
/// if there is one.
fn entry<'a>(config: &Setting<'a>, kind: &str, name: &Setting<'a>) -> Result<Setting<'a>> {
    let wanted = name.text()?;
    for item in config.get(&format!("{kind}s")).items()? {
        if item.get("name").text()? == wanted {
            return Ok(item.get(kind));
        }
    }
    name.require(wanted.is_empty(), &format!("there is no {kind} {wanted:?}"))?;
    Ok(Setting::root(&serde_json::Value::Null))
}

fn read_cluster(cluster: &Setting<'_>, folder: &Path) -> Result<Target> {
    cluster.only(&CLUSTER_FIELDS)?;
    let server = cluster.get("server");
    let mut target = Target::url(server.required_text()?).map_err(|why| server.fault(why))?;
    let authorities = pem(cluster, "certificate-authority", folder)?;
    if !authorities.is_empty() {
        dial::check_authorities(authorities.as_bytes()).map_err(|why| cluster.fault(why))?;
        target = target.with_authorities(authorities.as_bytes());
    }
    let insecure = cluster.get("insecure-skip-tls-verify");
    if insecure.flag()? == Some(true) {
        insecure.require(
            authorities.is_empty(),
            "cannot be combined with a certificate authority",
        )?;
        target = target.without_verification();
    }
    let url = cluster.get("proxy-url");
    if !url.text()?.is_empty() {
        let proxy = Proxy::parse(url.text()?, "the URL");
        target = target.with_proxy(proxy.map_err(|why| url.fault(why.to_string()))?);
    }
    Ok(match cluster.get("tls-server-name").text()? {
        "" => target,
        name => target.with_server_name(name),
    })
}

/// Returns the PEM in `FIELD-data`, or in the file that `FIELD` names.
fn pem(parent: &Setting<'_>, field: &str, folder: &Path) -> Result<String, Fault> {
    let name = parent.get(field);
    let data = parent.get(&format!("{field}-data"));
    match (name.text()?, data.text()?) {
        ("", encoded) => {
            let bytes = STANDARD.decode(String::from_iter(encoded.split_whitespace()));
            Ok(
                String::from_utf8_lossy(&bytes.map_err(|_| data.fault("must be base64"))?)
                    .into_owned(),
            )
        }
        (path, "") => read_named(&folder.join(path)).map_err(|why| name.fault(why)),
        _ => Err(data.fault(format!("cannot be combined with {field}"))),
    }
}
