//! The settings and operations that this crate's messages name.

luthier_env::terms! {
    ANONYMOUS_AUTH = "`with_anonymous_auth`";
    OIDC_ISSUER = "the URL in `Oidc::new`";
    OIDC_CLIENT_ID = "the client ID in `Oidc::new`";
    OIDC_CA = "`Oidc::with_ca_file`";
    OIDC_USERNAME_CLAIM = "`Oidc::with_username_claim`";
    OIDC_REQUIRED_CLAIM = "`Oidc::with_required_claim`";
    OIDC_ALGORITHMS = "`Oidc::with_signing_algorithms`";
}
