//! The claims of service account tokens, and their verification.

use super::{Authenticated, Authenticator, CREDENTIAL_ID_KEY, jwt};
use crate::{Identity, cache::View, tree::Tree};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::WallTime;
use luthier_pki::TokenKey;
use serde_json::{Value, json};

/// The lifetime of the tokens that the token controller writes into Secrets.
const SECRET_TOKEN_SECONDS: u64 = 1 << 32;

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

impl Authenticator {
    pub(super) fn by_account_token(
        &self,
        view: &View,
        now: WallTime,
        token: &str,
        audiences: &[String],
    ) -> Result<Authenticated, String> {
        let claims = jwt::verify(&self.key, token).ok_or("not a token of this cluster")?;
        if claims["iss"].as_str() != Some(&self.issuer) {
            return Err("the token has another issuer".into());
        }
        let claimed: Vec<&str> = match &claims["aud"] {
            Value::String(one) => vec![one],
            Value::Array(all) => all.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        let shared: Vec<String> = audiences
            .iter()
            .filter(|a| claimed.contains(&a.as_str()))
            .cloned()
            .collect();
        if shared.is_empty() {
            return Err("the token is for other audiences".into());
        }
        let seconds = now.0 / 1_000_000_000;
        let leeway = 60; // clocks of masters differ
        if claims["exp"].as_u64().is_none_or(|t| seconds > t + leeway) {
            return Err("service account token has expired".into());
        }
        if claims["nbf"].as_u64().is_some_and(|t| seconds + leeway < t) {
            return Err("service account token is not valid yet".into());
        }
        let own = &claims["kubernetes.io"];
        let namespace = own["namespace"].as_str().unwrap_or_default();
        let account = ObjectRef::read(&own["serviceaccount"]).ok_or("no service account")?;
        let check_exists = |resource: &str, namespace: &str, object: &ObjectRef| {
            let found = view.get("", resource, namespace, &object.name);
            let found = found.map(|o| o.tree());
            let same = found.is_some_and(|tree| {
                let deleted = tree.path(&["metadata", "deletionTimestamp"]);
                let deleted = deleted.and_then(|d| tree.str(d)?.parse::<jiff::Timestamp>().ok());
                let expired = deleted.is_some_and(|d| d.as_second() + 60 < seconds as i64);
                ObjectRef::of(&tree).uid == object.uid && !expired
            });
            let gone = || format!("{resource} {namespace}/{} is gone", object.name);
            if same { Ok(()) } else { Err(gone()) }
        };
        check_exists("serviceaccounts", namespace, &account)?;
        let (pod, node) = (ObjectRef::read(&own["pod"]), ObjectRef::read(&own["node"]));
        if let Some(secret) = ObjectRef::read(&own["secret"]) {
            check_exists("secrets", namespace, &secret)?;
            let lifetime = claims["exp"].as_u64().zip(claims["iat"].as_u64());
            if lifetime.is_some_and(|(end, start)| end == start + SECRET_TOKEN_SECONDS)
                && is_replaced(view, namespace, &secret.name, token)
            {
                return Err("the token does not match the copy in its Secret".into());
            }
        }
        match (&pod, &node) {
            (Some(pod), _) => check_exists("pods", namespace, pod)?,
            (None, Some(node)) => check_exists("nodes", "", node)?,
            _ => {}
        }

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
        Ok(Authenticated {
            identity: who,
            audiences: shared,
        })
    }

    /// Returns the body of `/.well-known/openid-configuration`. `address` is the `HOST:PORT` at
    /// which clients reach this server.
    pub(crate) fn configuration(&self, address: &str) -> Value {
        json!({
            "issuer": self.issuer, "jwks_uri": format!("https://{address}/openid/v1/jwks"), "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["ES256"]
        })
    }

    /// Returns the body of `/openid/v1/jwks`: the public keys that verify tokens.
    pub(crate) fn key_set(&self) -> Value {
        use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
        let (x, y) = self.key.point();
        json!({"keys": [{
            "use": "sig", "kty": "EC", "kid": self.key.id(), "crv": "P-256", "alg": "ES256", "x": BASE64.encode(x), "y": BASE64.encode(y)
        }]})
    }
}

/// Returns whether a Secret of type `service-account-token` holds another token, or none.
fn is_replaced(view: &View, namespace: &str, name: &str, token: &str) -> bool {
    view.get("", "secrets", namespace, name)
        .is_some_and(|secret| {
            let secret = secret.tree();
            let text = |path: &[&str]| secret.text(secret.root(), path);
            text(&["type"]) == "kubernetes.io/service-account-token"
                && text(&["data", "token"]) != STANDARD.encode(token)
        })
}
