//! Kubernetes' AuthenticationConfiguration: issuers of JWTs, and limits on anonymous requests.
//!
//! Source: `k8s.io/apiserver/pkg/apis/apiserver/validation/validation.go`.

use super::{oidc::Issuer, rejected};
use crate::{
    dial::Dialer,
    extend::{Authenticator, Context, Credentials, Extensions},
    plugins::access::file::{Fault, Result, Setting},
    request::Identity,
};
use luthier_env::Env;
use luthier_macros::async_impl;
use serde_json::Value;
use std::sync::Arc;

pub(crate) const KIND: &str = "AuthenticationConfiguration";
pub(crate) const VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];
const MAX_ISSUERS: usize = 64;

/// Adds the authenticators of a configuration. Without `algorithms`, all supported ones are accepted.
pub(crate) fn install(
    env: &Env,
    extensions: &mut Extensions,
    dialer: &Arc<Dialer>,
    config: &Value,
    algorithms: &[String],
) -> Result<(), Fault> {
    let [version, kind, jwt, anonymous] =
        Setting::root(config).fields(["apiVersion", "kind", "jwt", "anonymous"])?;
    kind.one_of(&[KIND])?;
    version.one_of(&VERSIONS)?;
    let entries = jwt.items()?;
    let mut urls = Vec::new();
    jwt.require(
        entries.len() <= MAX_ISSUERS,
        &format!("has more than {MAX_ISSUERS} issuers"),
    )?;
    for entry in entries {
        let issuer = Arc::new(Issuer::read(env, dialer, &entry, algorithms)?);
        let url = entry.get("issuer").get("url");
        url.require(
            !urls.contains(&url.text()?),
            "is already used by another entry",
        )?;
        urls.push(url.text()?);
        extensions.add_authenticator(issuer.clone());
        extensions.add_task(move |cx| async move { issuer.keys.follow(&cx).await });
    }
    if let Some(paths) = anonymous_paths(&anonymous)? {
        extensions.add_authenticator(Arc::new(paths));
    }
    Ok(())
}

/// Rejects every request without credentials.
pub(crate) fn reject_anonymous(extensions: &mut Extensions) {
    extensions.add_authenticator(Arc::new(AnonymousPaths(Vec::new())));
}

/// Returns `None` if anonymous requests are not limited.
fn anonymous_paths(anonymous: &Setting<'_>) -> Result<Option<AnonymousPaths>, Fault> {
    let [enabled, conditions] = anonymous.fields(["enabled", "conditions"])?;
    let is_enabled = enabled.flag()?.unwrap_or(!anonymous.exists());
    let mut paths = Vec::new();
    for condition in conditions.items()? {
        condition.only(&["path"])?;
        paths.push(condition.get("path").required_text()?.to_owned());
    }
    enabled.require(
        is_enabled || paths.is_empty(),
        "must be true if there are conditions",
    )?;
    Ok((!is_enabled || !paths.is_empty()).then_some(AnonymousPaths(paths)))
}

/// The only paths that need no credentials.
struct AnonymousPaths(Vec<String>);

#[async_impl]
impl Authenticator for AnonymousPaths {
    async fn authenticate(
        &self,
        _: &Context,
        credentials: &Credentials<'_>,
    ) -> crate::extend::Result<Option<Identity>> {
        if credentials.token.is_some() || self.0.iter().any(|path| path == credentials.path) {
            Ok(None)
        } else {
            Err(rejected("anonymous requests are not allowed for this path"))
        }
    }
}
