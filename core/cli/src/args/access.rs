//! The flags for authentication, authorization and audit, with kube-apiserver's names.

use crate::args::duration;
use luthier_apiserver::{Access, AuditLog, AuthenticatingProxy, Oidc, ReviewWebhook};
use std::{path::PathBuf, time::Duration};

pub(crate) const DENY_EXTERNAL_IPS: &str = "DenyServiceExternalIPs";
pub(crate) const OWNER_REFERENCES: &str = "OwnerReferencesPermissionEnforcement";

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Authentication, authorization and audit")]
pub(crate) struct AccessArgs {
    /// Accept the ID tokens of this OpenID Connect issuer
    #[arg(long, value_name = "URL")]
    #[arg(requires = "oidc_client_id", conflicts_with = "authentication_config")]
    oidc_issuer_url: Option<String>,
    /// The audience that ID tokens must have
    #[arg(long, value_name = "ID", requires = "oidc_issuer_url")]
    oidc_client_id: Option<String>,
    /// The CA of the issuer's certificate, in place of the system's roots
    #[arg(long, value_name = "FILE", requires = "oidc_issuer_url")]
    oidc_ca_file: Option<PathBuf>,
    /// The claim that holds the user name
    #[arg(
        long,
        value_name = "CLAIM",
        default_value = "sub",
        requires = "oidc_issuer_url"
    )]
    oidc_username_claim: String,
    /// The prefix of user names, or - for none. The default is ISSUER#, or none for the claim email
    #[arg(long, value_name = "PREFIX", requires = "oidc_issuer_url")]
    oidc_username_prefix: Option<String>,
    /// The claim that holds the groups
    #[arg(long, value_name = "CLAIM", requires = "oidc_issuer_url")]
    oidc_groups_claim: Option<String>,
    /// The prefix of group names
    #[arg(long, value_name = "PREFIX", requires = "oidc_issuer_url")]
    oidc_groups_prefix: Option<String>,
    /// A claim that ID tokens must have. Repeat it for several
    #[arg(long, value_name = "CLAIM=VALUE", value_parser = claim, requires = "oidc_issuer_url")]
    oidc_required_claim: Vec<(String, String)>,
    /// The accepted signing algorithms
    #[arg(
        long,
        value_name = "NAMES",
        default_value = "RS256",
        value_delimiter = ','
    )]
    #[arg(requires = "oidc_issuer_url")]
    oidc_signing_algs: Vec<String>,
    /// An AuthenticationConfiguration, with issuers and their CEL rules
    #[arg(long, value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Accept requests without credentials, such as those of health probes [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    anonymous_auth: Option<bool>,
    /// Accept the users that a proxy with a certificate of this CA names in headers
    #[arg(long, value_name = "FILE")]
    requestheader_client_ca_file: Option<PathBuf>,
    /// The common names that the proxy's certificate may have. The default is any
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(requires = "requestheader_client_ca_file")]
    requestheader_allowed_names: Vec<String>,
    /// The headers that hold the user name
    #[arg(long, value_name = "HEADERS", value_delimiter = ',')]
    #[arg(
        default_value = "X-Remote-User",
        requires = "requestheader_client_ca_file"
    )]
    requestheader_username_headers: Vec<String>,
    /// The headers that hold the UID
    #[arg(long, value_name = "HEADERS", value_delimiter = ',')]
    #[arg(requires = "requestheader_client_ca_file")]
    requestheader_uid_headers: Vec<String>,
    /// The headers that hold groups
    #[arg(long, value_name = "HEADERS", value_delimiter = ',')]
    #[arg(requires = "requestheader_client_ca_file")]
    requestheader_group_headers: Vec<String>,
    /// The prefixes of the headers that hold extra attributes
    #[arg(long, value_name = "PREFIXES", value_delimiter = ',')]
    #[arg(requires = "requestheader_client_ca_file")]
    requestheader_extra_headers_prefix: Vec<String>,
    /// A kubeconfig of a service that decides TokenReviews
    #[arg(long, value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// The version of those TokenReviews
    #[arg(long, value_name = "VERSION", default_value = "v1beta1", value_parser = ["v1", "v1beta1"])]
    #[arg(requires = "authentication_token_webhook_config_file")]
    authentication_token_webhook_version: String,
    /// The time for which a token's result is cached
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    #[arg(requires = "authentication_token_webhook_config_file")]
    authentication_token_webhook_cache_ttl: Duration,
    /// A kubeconfig of a service that decides SubjectAccessReviews, after Node and RBAC
    #[arg(long, value_name = "FILE")]
    pub(crate) authorization_webhook_config_file: Option<PathBuf>,
    /// The version of those SubjectAccessReviews
    #[arg(long, value_name = "VERSION", default_value = "v1beta1", value_parser = ["v1", "v1beta1"])]
    #[arg(requires = "authorization_webhook_config_file")]
    authorization_webhook_version: String,
    /// The time for which a permission is cached
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = duration)]
    #[arg(requires = "authorization_webhook_config_file")]
    authorization_webhook_cache_authorized_ttl: Duration,
    /// The time for which a denial is cached
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    #[arg(requires = "authorization_webhook_config_file")]
    authorization_webhook_cache_unauthorized_ttl: Duration,
    /// An audit Policy, which selects the requests to log
    #[arg(long, value_name = "FILE", requires = "audit_log_path")]
    audit_policy_file: Option<PathBuf>,
    /// The audit log, or - for standard output
    #[arg(long, value_name = "FILE", requires = "audit_policy_file")]
    audit_log_path: Option<PathBuf>,
    /// The size at which the audit log is rotated, or 0 for never
    #[arg(
        long,
        value_name = "MIB",
        default_value_t = 100,
        requires = "audit_log_path"
    )]
    audit_log_maxsize: u32,
    /// The number of rotated audit logs to keep, or 0 for all
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100,
        requires = "audit_log_path"
    )]
    audit_log_maxbackup: usize,
    /// The time for which rotated audit logs are kept, or 0 for no limit
    #[arg(
        long,
        value_name = "DAYS",
        default_value_t = 366,
        requires = "audit_log_path"
    )]
    audit_log_maxage: u32,
}

impl AccessArgs {
    /// Returns the settings, with the `plugins` of `--enable-admission-plugins`.
    pub(crate) fn to_access(&self, plugins: &[String]) -> Access {
        let mut access = with_plugins(plugins);
        if let Some(enabled) = self.anonymous_auth {
            access = access.with_anonymous_auth(enabled);
        }
        if let Some(oidc) = self.oidc() {
            access = access.with_oidc(oidc);
        }
        if let Some(path) = &self.requestheader_client_ca_file {
            let proxy = AuthenticatingProxy::new(path)
                .with_allowed_names(&self.requestheader_allowed_names)
                .with_username_headers(&self.requestheader_username_headers)
                .with_uid_headers(&self.requestheader_uid_headers)
                .with_group_headers(&self.requestheader_group_headers)
                .with_extra_prefixes(&self.requestheader_extra_headers_prefix);
            access = access.with_authenticating_proxy(proxy);
        }
        if let Some(path) = &self.authentication_config {
            access = access.with_authentication_config(path);
        }
        if let Some(path) = &self.authentication_token_webhook_config_file {
            let ttl = self.authentication_token_webhook_cache_ttl;
            let webhook =
                ReviewWebhook::new(path).with_version(&self.authentication_token_webhook_version);
            access = access.with_authentication_webhook(webhook.with_cache_ttls(ttl, ttl));
        }
        if let Some(path) = &self.authorization_webhook_config_file {
            let webhook = ReviewWebhook::new(path)
                .with_version(&self.authorization_webhook_version)
                .with_cache_ttls(
                    self.authorization_webhook_cache_authorized_ttl,
                    self.authorization_webhook_cache_unauthorized_ttl,
                );
            access = access.with_authorization_webhook(webhook);
        }
        if let (Some(policy), Some(path)) = (&self.audit_policy_file, &self.audit_log_path) {
            let log = AuditLog::new(path)
                .with_max_bytes(u64::from(self.audit_log_maxsize) << 20)
                .with_max_backups(self.audit_log_maxbackup)
                .with_max_age(Duration::from_secs(24 * 3600) * self.audit_log_maxage);
            access = access.with_audit(policy, log);
        }
        access
    }

    fn oidc(&self) -> Option<Oidc> {
        let mut oidc = Oidc::new(
            self.oidc_issuer_url.as_ref()?,
            self.oidc_client_id.as_ref()?,
        )
        .with_username_claim(&self.oidc_username_claim)
        .with_signing_algorithms(&self.oidc_signing_algs);
        if let Some(path) = &self.oidc_ca_file {
            oidc = oidc.with_ca_file(path);
        }
        oidc = match self.oidc_username_prefix.as_deref() {
            None | Some("") => oidc,
            Some("-") => oidc.with_username_prefix(""),
            Some(prefix) => oidc.with_username_prefix(prefix),
        };
        if let Some(claim) = &self.oidc_groups_claim {
            oidc = oidc.with_groups_claim(
                claim,
                self.oidc_groups_prefix.as_deref().unwrap_or_default(),
            );
        }
        for (claim, value) in &self.oidc_required_claim {
            oidc = oidc.with_required_claim(claim, value);
        }
        Some(oidc)
    }
}

/// Returns the default settings, with the `plugins` of `--enable-admission-plugins`.
pub(crate) fn with_plugins(plugins: &[String]) -> Access {
    let mut access = Access::default();
    if plugins.iter().any(|name| name == DENY_EXTERNAL_IPS) {
        access = access.without_service_external_ips();
    }
    if plugins.iter().any(|name| name == OWNER_REFERENCES) {
        access = access.with_owner_reference_permissions();
    }
    access
}

fn claim(text: &str) -> Result<(String, String), &'static str> {
    let (claim, value) = text.split_once('=').ok_or("expected CLAIM=VALUE")?;
    Ok((claim.trim().into(), value.trim().into()))
}
