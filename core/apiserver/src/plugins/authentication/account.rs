//! The claims of service account tokens, and their verification.
//!
//! Source: `pkg/serviceaccount/claims.go`.

use super::{Authenticated, Authenticator, CREDENTIAL_ID_KEY, jwt};
use crate::{extend::Context, plugins::access::lookup, request::Identity, storage::Object};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_object::tree::Tree;
use luthier_pki::TokenKey;
use serde_json::{Value, json};

/// The lifetime of the tokens that the token controller writes into Secrets.
const SECRET_TOKEN_SECONDS: u64 = 1 << 32;
/// The difference between the clocks of servers that is tolerated.
const LEEWAY_SECONDS: u64 = 60;

/// The objects that a token is bound to besides its service account.
#[derive(Debug, Default)]
pub(super) struct BoundObjects {
    pub(super) pod: Option<ObjectRef>,
    pub(super) secret: Option<ObjectRef>,
    pub(super) node: Option<ObjectRef>,
}

/// A reference to an object. The UID distinguishes it from earlier objects of the same name.
#[derive(Clone, Debug, Default)]
pub(super) struct ObjectRef {
    pub(super) name: String,
    pub(super) uid: String,
}

impl ObjectRef {
    pub(super) fn of(tree: &Tree) -> Self {
        let text = |field| {
            let at = tree.path(&["metadata", field])?;
            Some(tree.str(at)?.into_owned())
        };
        Self {
            name: text("name").unwrap_or_default(),
            uid: text("uid").unwrap_or_default(),
        }
    }

    fn read(claim: &Value) -> Option<Self> {
        let text = |field: &str| claim[field].as_str().unwrap_or_default().to_owned();
        claim.is_object().then(|| Self {
            name: text("name"),
            uid: text("uid"),
        })
    }

    fn claim(&self) -> Value {
        match self.uid.as_str() {
            "" => json!({"name": self.name}),
            uid => json!({"name": self.name, "uid": uid}),
        }
    }
}

/// The claims of a token that is about to be signed. Times are in seconds since the Unix epoch.
#[derive(Debug)]
pub(super) struct Claims<'a> {
    pub(super) id: String,
    pub(super) issuer: &'a str,
    pub(super) audiences: &'a [String],
    pub(super) from: u64,
    pub(super) until: u64,
    /// The time by which the client should have renewed the token.
    pub(super) warn_after: Option<u64>,
    pub(super) namespace: &'a str,
    pub(super) account: ObjectRef,
    pub(super) bound: BoundObjects,
}

impl Claims<'_> {
    pub(super) fn sign(&self, key: &TokenKey) -> Result<String, luthier_pki::Error> {
        let mut own = json!({"namespace": self.namespace, "serviceaccount": self.account.claim()});
        let bound = &self.bound;
        let parts = [
            ("pod", &bound.pod),
            ("secret", &bound.secret),
            ("node", &bound.node),
        ];
        for (name, part) in parts {
            if let Some(part) = part {
                own[name] = part.claim();
            }
        }
        if let Some(time) = self.warn_after {
            own["warnafter"] = time.into();
        }
        let claims = json!({
            "aud": self.audiences, "exp": self.until, "iat": self.from, "iss": self.issuer, "jti": self.id, "kubernetes.io": own,
            "nbf": self.from, "sub": format!("system:serviceaccount:{}:{}", self.namespace, self.account.name)
        });
        jwt::sign(key, &claims)
    }
}

/// The claims of a token whose signature and issuer are right.
pub(super) struct Verified {
    user: Authenticated,
    from: u64,
    until: u64,
    /// The objects that must exist, each with its collection and namespace.
    objects: Vec<(&'static str, String, ObjectRef)>,
    /// For a token that the token controller issued, its entry in the Secret's `data`, as JSON.
    copy: Option<String>,
}

impl Verified {
    /// Returns the user, unless the token has expired or one of its objects is gone.
    pub(super) async fn check(&self, cx: &Context) -> Result<Authenticated, String> {
        let now = cx.env.wall().0 / 1_000_000_000;
        if now > self.until + LEEWAY_SECONDS {
            return Err("service account token has expired".into());
        }
        if now + LEEWAY_SECONDS < self.from {
            return Err("service account token is not valid yet".into());
        }
        for (collection, namespace, wanted) in &self.objects {
            let found = lookup(cx, collection, namespace, &wanted.name)
                .await
                .map_err(|status| status.message)?;
            // These texts are all that the client of a TokenReview has to distinguish the causes.
            let object = match (found, *collection == "/serviceaccounts") {
                (Some(object), _) if object.uid() == wanted.uid && !is_deleted(cx, &object) => {
                    object
                }
                (Some(object), true) if object.uid() != wanted.uid => {
                    let uid = object.uid();
                    let claim = &wanted.uid;
                    return Err(format!(
                        "service account UID ({uid}) does not match claim ({claim})"
                    ));
                }
                (None, true) => return Err(format!("serviceaccounts {:?} not found", wanted.name)),
                _ => return Err("service account token has been invalidated".into()),
            };
            if *collection == "/secrets"
                && self
                    .copy
                    .as_ref()
                    .is_some_and(|copy| is_replaced(&object, copy))
            {
                return Err("the token does not match the copy in its Secret".into());
            }
        }
        Ok(self.user.clone())
    }
}

impl Authenticator {
    /// Returns the claims of a token that this cluster issued.
    pub(super) fn verify(&self, token: &str) -> Option<Verified> {
        let claims =
            jwt::verify(&self.key, token).filter(|claims| claims["iss"] == *self.issuer)?;
        let audiences = jwt::strings(&claims["aud"]).filter(|all| !all.is_empty())?;
        let own = &claims["kubernetes.io"];
        let until = claims["exp"].as_u64()?;
        let namespace = own["namespace"].as_str()?;
        let account = ObjectRef::read(&own["serviceaccount"])?;
        let (pod, node) = (ObjectRef::read(&own["pod"]), ObjectRef::read(&own["node"]));
        let objects = [
            ("/serviceaccounts", namespace, Some(account.clone())),
            ("/secrets", namespace, ObjectRef::read(&own["secret"])),
            ("/pods", namespace, pod.clone()),
            // The node of a pod is only information.
            ("/nodes", "", node.clone().filter(|_| pod.is_none())),
        ];
        let objects = objects
            .into_iter()
            .filter_map(|(collection, namespace, object)| {
                Some((collection, namespace.to_owned(), object?))
            });
        let is_in_secret = claims["iat"]
            .as_u64()
            .is_some_and(|start| until == start + SECRET_TOKEN_SECONDS);

        let mut who = Identity::new(format!(
            "system:serviceaccount:{namespace}:{}",
            account.name
        ));
        let groups = [
            "system:serviceaccounts".to_owned(),
            format!("system:serviceaccounts:{namespace}"),
        ];
        who.groups.splice(0..0, groups);
        who.uid = account.uid;
        let mut add_extra = |key: &str, value: String| {
            if !value.is_empty() {
                let key = format!("authentication.kubernetes.io/{key}");
                who.extra.insert(key, vec![value]);
            }
        };
        for (kind, object) in [("pod", pod), ("node", node)] {
            if let Some(object) = object {
                add_extra(&format!("{kind}-name"), object.name);
                add_extra(&format!("{kind}-uid"), object.uid);
            }
        }
        if let Some(id) = claims["jti"].as_str() {
            who.extra
                .insert(CREDENTIAL_ID_KEY.into(), vec![format!("JTI={id}")]);
        }
        Some(Verified {
            user: (who, audiences),
            from: claims["nbf"].as_u64().unwrap_or(0),
            until,
            objects: objects.collect(),
            copy: is_in_secret.then(|| format!(r#""token":"{}""#, STANDARD.encode(token))),
        })
    }

    /// Returns the body of `/.well-known/openid-configuration`. `address` is the `HOST:PORT` at
    /// which clients reach this server.
    pub(crate) fn configuration(&self, address: &str) -> Value {
        json!({
            "issuer": self.issuer, "jwks_uri": format!("https://{address}/openid/v1/jwks"), "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": [self.key.algorithm()]
        })
    }

    /// Returns the body of `/openid/v1/jwks`: the public keys that verify tokens.
    pub(crate) fn key_set(&self) -> Value {
        json!({"keys": [Value::from_iter(self.key.jwk())]})
    }
}

/// Returns whether a Secret of type `service-account-token` holds another token, or none.
fn is_replaced(secret: &Object, copy: &str) -> bool {
    secret.field("type") == "kubernetes.io/service-account-token"
        && memchr::memmem::find(secret.member("data").unwrap_or_default(), copy.as_bytes())
            .is_none()
}

/// Returns whether an object's deletion is overdue, as when a finalizer holds it.
fn is_deleted(cx: &Context, object: &Object) -> bool {
    object.is_terminating() && {
        let now_seconds = cx.object_clock.wall().0 / 1_000_000_000;
        let tree = object.metadata_tree();
        let time = tree
            .text(tree.root(), &["metadata", "deletionTimestamp"])
            .parse::<jiff::Timestamp>();
        time.is_ok_and(|time| time.as_second() < now_seconds.saturating_sub(LEEWAY_SECONDS) as i64)
    }
}
