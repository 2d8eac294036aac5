//! Authentication by the request headers of a proxy that shows a client certificate.
//!
//! Source: `k8s.io/apiserver/pkg/authentication/request/headerrequest/requestheader.go`.

use super::chain::mark_authenticated;
use crate::{
    dial::read_bundle,
    plugins::access::file,
    request::{Identity, decode},
};
use http::{HeaderMap, HeaderName, HeaderValue};
use luthier_env::{Cancel, Env};
use luthier_pki::{Roots, Subject, Validity};
use rustls::pki_types::CertificateDer;
use std::path::PathBuf;

/// A proxy in front of the server that authenticates users and names them in headers, as for
/// kube-apiserver's `--requestheader-*` flags.
#[derive(Clone, Debug)]
#[must_use]
pub struct AuthenticatingProxy {
    pub(crate) ca_file: PathBuf,
    names: Vec<String>,
    users: Vec<String>,
    uids: Vec<String>,
    groups: Vec<String>,
    extras: Vec<String>,
}

impl AuthenticatingProxy {
    /// Trusts the headers of clients whose certificate was issued by a CA in this PEM file.
    pub fn new(ca_file: impl Into<PathBuf>) -> Self {
        Self {
            ca_file: ca_file.into(),
            names: Vec::new(),
            users: vec!["X-Remote-User".into()],
            uids: Vec::new(),
            groups: Vec::new(),
            extras: Vec::new(),
        }
    }

    /// Requires one of these common names in the certificate. Without any, all are accepted.
    pub fn with_allowed_names(mut self, all: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.names = all.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the headers of the user's name; the first with a value counts. The default is
    /// `X-Remote-User`.
    pub fn with_username_headers(
        mut self,
        all: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.users = all.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the headers of the UID. By default there are none.
    pub fn with_uid_headers(mut self, all: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.uids = all.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the headers of which each value is a group. By default there are none.
    pub fn with_group_headers(mut self, all: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.groups = all.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the prefixes of the headers for [`Identity::extra`]. By default there are none.
    pub fn with_extra_prefixes(mut self, all: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.extras = all.into_iter().map(Into::into).collect();
        self
    }

    /// Returns the lists under the names of kube-apiserver's flags.
    pub(crate) fn into_flags(self) -> [(&'static str, Vec<String>); 5] {
        [
            ("requestheader-allowed-names", self.names),
            ("requestheader-extra-headers-prefix", self.extras),
            ("requestheader-group-headers", self.groups),
            ("requestheader-uid-headers", self.uids),
            ("requestheader-username-headers", self.users),
        ]
    }
}

/// The loaded settings of an [`AuthenticatingProxy`].
pub(crate) struct Proxies {
    settings: AuthenticatingProxy,
    pub(crate) authority_pem: String,
    of_proxies: Roots,
    of_users: Roots,
    /// Cancelled once other settings have taken the place of these.
    pub(crate) replaced: Cancel,
}

/// The role of a connection's client certificate.
#[derive(Clone, Copy, Default)]
pub(crate) enum Holder {
    /// The certificate, if there is one, names a user.
    #[default]
    User,
    Proxy(Validity),
    /// It passed the handshake, but is neither from the cluster's CA nor for an allowed name.
    Unknown,
}

impl Proxies {
    /// Fails as [`load`](Self::load) would in any cluster.
    pub(crate) fn check(settings: &AuthenticatingProxy) -> Result<(), String> {
        let settings = Self::normalized(settings)?;
        read_bundle(file::read_named(&settings.ca_file)?.as_bytes())?;
        Ok(())
    }

    /// Returns `settings` with the names of headers in lowercase.
    fn normalized(settings: &AuthenticatingProxy) -> Result<AuthenticatingProxy, String> {
        let mut settings = settings.clone();
        if settings.users.is_empty() {
            return Err("it needs at least one header for the user's name".into());
        }
        let headers = [
            &mut settings.users,
            &mut settings.uids,
            &mut settings.groups,
            &mut settings.extras,
        ];
        for name in headers.into_iter().flatten() {
            let lowercase = HeaderName::try_from(name.trim())
                .map_err(|_| format!("{name:?} is not a header name"))?;
            *name = lowercase.to_string();
        }
        Ok(settings)
    }

    /// Reads the proxy's CA from its file.
    pub(crate) fn load(
        settings: &AuthenticatingProxy,
        cluster_pem: &str,
        is_external: bool,
    ) -> Result<Self, String> {
        let settings = Self::normalized(settings)?;
        let authority_pem = file::read_named(&settings.ca_file)?;
        Self::new(&settings, authority_pem, cluster_pem, is_external)
    }

    /// Trusts the proxy's CA. It may be that of the users only if the allowed names tell the two
    /// apart, and if it `is_external`, so that no signer of the cluster can issue such a name.
    pub(crate) fn new(
        settings: &AuthenticatingProxy,
        authority_pem: String,
        cluster_pem: &str,
        is_external: bool,
    ) -> Result<Self, String> {
        let settings = Self::normalized(settings)?;
        let of_proxies = read_bundle(authority_pem.as_bytes())?;
        let of_users = read_bundle(cluster_pem.as_bytes())?;
        let may_share = is_external && !settings.names.is_empty();
        if of_proxies.shares_key_with(&of_users) && !may_share {
            return Err("it holds the cluster's CA; a proxy needs a CA of its own".into());
        }
        Ok(Self {
            settings,
            authority_pem,
            of_proxies,
            of_users,
            replaced: Cancel::new(),
        })
    }

    /// Returns whether `other` has the same CA, names and headers.
    pub(crate) fn has_settings_of(&self, other: &Self) -> bool {
        let flags = |proxies: &Self| proxies.settings.clone().into_flags();
        self.authority_pem == other.authority_pem && flags(self) == flags(other)
    }

    /// Verifies a chain again, because the handshake does not report which CA it accepted.
    pub(crate) fn classify(&self, env: &Env, chain: &[CertificateDer<'_>]) -> Holder {
        let Some(leaf) = chain.first() else {
            return Holder::User;
        };
        let now = env.wall();
        let names = &self.settings.names;
        if self.of_proxies.verify_client(chain, now).is_ok()
            && let Ok((subject, validity)) = Subject::with_validity(leaf)
            && (names.is_empty() || names.contains(&subject.user))
        {
            return Holder::Proxy(validity);
        }
        match self.of_users.verify_client(chain, now) {
            Ok(()) => Holder::User,
            Err(_) => Holder::Unknown,
        }
    }

    /// Returns the user that the headers name, if they come from a proxy.
    pub(crate) fn identify(
        &self,
        env: &Env,
        holder: Holder,
        headers: &HeaderMap,
    ) -> Option<Identity> {
        if !matches!(holder, Holder::Proxy(validity) if validity.contains(env.wall())) {
            return None;
        }
        let first = |names: &[String]| names.iter().find_map(|name| text(headers.get(name)?));
        let groups = self
            .settings
            .groups
            .iter()
            .flat_map(|name| headers.get_all(name));
        let mut user = Identity {
            name: first(&self.settings.users)?,
            uid: first(&self.settings.uids).unwrap_or_default(),
            groups: groups.filter_map(text).collect(),
            ..Identity::default()
        };
        for prefix in &self.settings.extras {
            for (name, value) in headers {
                if let Some(key) = name.as_str().strip_prefix(prefix.as_str()) {
                    user.extra
                        .entry(decode(key))
                        .or_default()
                        .push(text(value).unwrap_or_default());
                }
            }
        }
        mark_authenticated(&mut user);
        Some(user)
    }
}

fn text(value: &HeaderValue) -> Option<String> {
    let text = str::from_utf8(value.as_bytes()).ok()?;
    (!text.is_empty()).then(|| text.to_owned())
}
