//! Join tokens, which the cluster keeps as bootstrap token Secrets.

use super::{NAMESPACE, revocation::describe};
use crate::{Error, ErrorKind, server::store::failed};
use k8s_openapi::{ByteString, api::core::v1::Secret, jiff::Timestamp};
use kube::{
    Api, Client,
    api::{DeleteParams, ListParams, ObjectMeta, PostParams},
    config::Kubeconfig,
};
use luthier_env::Env;
use luthier_kube::ApiError;
use luthier_macros::compiled_once;
use luthier_membership::NewToken;
use luthier_pki::JoinToken;
use std::{collections::BTreeMap, fmt, time::Duration};

const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";

/// The tokens with which workers join a cluster.
///
/// The [module's page](super) has an example.
#[derive(Clone)]
pub struct JoinTokens {
    env: Env,
    secrets: Api<Secret>,
}

/// A join token without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The public part of the token, as [`JoinToken::id`] returns it.
    pub id: String,
    /// The end of the token's validity, or `None` if it never expires. A token whose expiration
    /// cannot be read is not accepted, and has the Unix epoch here.
    pub expires: Option<Timestamp>,
    /// The description that the token was created with.
    pub description: String,
}

impl fmt::Debug for JoinTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinTokens").finish_non_exhaustive()
    }
}

impl JoinTokens {
    /// Manages tokens through `client`, which needs access to the Secrets in `kube-system`.
    pub fn new(env: Env, client: Client) -> Self {
        let secrets = Api::namespaced(client, NAMESPACE);
        Self { env, secrets }
    }

    /// Creates a token that expires after `ttl`, or never if that is `None`. It pins the cluster's
    /// CA certificate, which [`authority_pem`] reads from a kubeconfig.
    ///
    /// # Errors
    /// Fails if `authority_pem` is not a certificate, or the request fails.
    #[compiled_once]
    pub async fn create(
        &self,
        authority_pem: &str,
        ttl: Option<Duration>,
        description: &str,
    ) -> Result<JoinToken, Error> {
        let (token, _) = self.issue(authority_pem, ttl, description).await?;
        Ok(token)
    }

    /// Creates a token, and returns it with its Secret.
    pub(super) async fn issue(
        &self,
        authority_pem: &str,
        ttl: Option<Duration>,
        description: &str,
    ) -> Result<(JoinToken, Secret), Error> {
        let new = NewToken::draw(&self.env, authority_pem, ttl.unwrap_or(Duration::MAX));
        let NewToken { token, expires, .. } =
            new.map_err(failed(ErrorKind::Certificate, "create"))?;
        let bearer = token.bearer();
        let (id, secret) = bearer.split_once('.').expect("a bearer token has a dot");
        let mut data = BTreeMap::from(
            [
                ("token-id", id),
                ("token-secret", secret),
                ("usage-bootstrap-authentication", "true"),
                ("usage-bootstrap-signing", "true"),
                ("description", description),
            ]
            .map(|(key, value)| (key.to_owned(), value.to_owned())),
        );
        if ttl.is_some() {
            let end = luthier_kube::time(expires);
            data.insert("expiration".to_owned(), format!("{:.0}", end.0));
        }
        let object = Secret {
            metadata: ObjectMeta {
                name: Some(secret_name(id)),
                ..ObjectMeta::default()
            },
            type_: Some(SECRET_TYPE.to_owned()),
            string_data: Some(data),
            ..Secret::default()
        };
        let created = self.secrets.create(&PostParams::default(), &object).await;
        Ok((
            token,
            created.map_err(failed(ErrorKind::Request, "create"))?,
        ))
    }

    /// Lists the tokens, ordered by ID.
    ///
    /// # Errors
    /// Fails if the request fails.
    #[compiled_once]
    pub async fn list(&self) -> Result<Vec<TokenInfo>, Error> {
        let params = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
        let found = self.secrets.list(&params).await;
        let found = found.map_err(failed(ErrorKind::Request, "list"))?;
        Ok(found.into_iter().map(TokenInfo::of).collect())
    }

    /// Deletes a token. Nodes that have joined with it are not affected.
    ///
    /// # Errors
    /// Fails if there is no token with this ID, or the request fails.
    #[compiled_once]
    pub async fn delete(&self, id: &str) -> Result<(), Error> {
        // A caller may have passed a whole token, whose secret must reach no log of a server.
        if id.contains('.') {
            let text = "expected the ID of a join token, which has no dot";
            return Err(Error::message(ErrorKind::Request, text).with_op("delete"));
        }

        let (name, params) = (secret_name(id), DeleteParams::default());
        let deleted = self.secrets.delete(&name, &params).await;
        deleted.map(drop).map_err(|e| {
            let text = if e.is_not_found() {
                format!(
                    "no join token has the ID {id}: it was deleted, has expired or is misspelled"
                )
            } else {
                format!("{id}: {}", describe(&e))
            };
            Error::message(ErrorKind::Request, text).with_op("delete")
        })
    }
}

impl TokenInfo {
    fn of(secret: Secret) -> Self {
        let data = secret.data.unwrap_or_default();
        let text = |key: &str| {
            let value = data.get(key).filter(|value| !value.0.is_empty())?;
            Some(String::from_utf8_lossy(&value.0).into_owned())
        };
        Self {
            id: text("token-id").unwrap_or_default(),
            expires: text("expiration").map(|end| end.parse().unwrap_or(Timestamp::UNIX_EPOCH)),
            description: text("description").unwrap_or_default(),
        }
    }
}

fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

/// Returns the CA certificate of a kubeconfig's current context, as PEM.
///
/// # Errors
/// Fails if the context has no cluster, or the cluster has no readable CA certificate.
pub fn authority_pem(kubeconfig: &Kubeconfig) -> Result<String, Error> {
    let invalid = |why: &str| Error::message(ErrorKind::Certificate, why).with_op("read");
    let current = kubeconfig.current_context.as_ref();
    let context = kubeconfig
        .contexts
        .iter()
        .find(|c| Some(&c.name) == current);
    let name = context.and_then(|c| Some(&c.context.as_ref()?.cluster));
    let cluster = kubeconfig.clusters.iter().find(|c| Some(&c.name) == name);
    let cluster = cluster.and_then(|c| c.cluster.as_ref());
    let cluster = cluster.ok_or_else(|| invalid("the current context has no cluster"))?;
    if let Some(path) = &cluster.certificate_authority {
        return luthier_pki::read_pem(path).map_err(|e| invalid(&format!("{path}: {e}")));
    }
    let data = cluster.certificate_authority_data.as_deref();
    let data = data.ok_or_else(|| invalid("no certificate authority for the token to pin"))?;
    let pem: ByteString =
        serde_json::from_value(data.into()).map_err(|e| invalid(&e.to_string()))?;
    String::from_utf8(pem.0).map_err(|e| invalid(&e.to_string()))
}
