//! Service account tokens: what they say, and whether it still holds.

use super::{Authenticator, CREDENTIAL, Known, jwt};
use crate::{Identity, cache::View, tree::Tree};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_env::Wall;
use luthier_pki::TokenKey;
use serde_json::{Value, json};

/// The lifetime of the tokens that the token controller writes into Secrets.
const SECRET_TOKEN_SECONDS: u64 = 1 << 32;

/// What a token is bound to beside its account.
#[derive(Debug, Default)]
pub(super) struct Bound {
    pub(super) pod: Option<Named>,
    pub(super) secret: Option<Named>,
    pub(super) node: Option<Named>,
}

/// An object, told apart from others that had its name.
#[derive(Clone, Debug, Default)]
pub(super) struct Named {
    pub(super) name: String,
    pub(super) uid: String,
}

impl Named {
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

/// A token in the making. Times are in seconds since 1970.
#[derive(Debug)]
pub(super) struct Claims<'a> {
    pub(super) id: String,
    pub(super) issuer: &'a str,
    pub(super) audiences: &'a [String],
    pub(super) from: u64,
    pub(super) until: u64,
    /// When its user should have renewed it.
    pub(super) warn_after: Option<u64>,
    pub(super) namespace: &'a str,
    pub(super) account: Named,
    pub(super) bound: Bound,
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
        now: Wall,
        token: &str,
        audiences: &[String],
    ) -> Result<Known, String> {
        let claims = jwt::verify(&self.key, token).ok_or("not a token of this cluster")?;
        if claims["iss"].as_str() != Some(&self.issuer) {
            return Err("the token has another issuer".into());
        }
        let said: Vec<&str> = match &claims["aud"] {
            Value::String(one) => vec![one],
            Value::Array(all) => all.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        let shared: Vec<String> = audiences
            .iter()
            .filter(|a| said.contains(&a.as_str()))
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
        let account = Named::read(&own["serviceaccount"]).ok_or("no service account")?;
        let still = |resource: &str, namespace: &str, thing: &Named| {
            let found = view.get("", resource, namespace, &thing.name);
            let found = found.map(|o| o.tree());
            let same = found.is_some_and(|tree| {
                let deleted = tree.path(&["metadata", "deletionTimestamp"]);
                let deleted = deleted.and_then(|d| tree.str(d)?.parse::<jiff::Timestamp>().ok());
                let over = deleted.is_some_and(|d| d.as_second() + 60 < seconds as i64);
                Named::of(&tree).uid == thing.uid && !over
            });
            let gone = || format!("{resource} {namespace}/{} is gone", thing.name);
            if same { Ok(()) } else { Err(gone()) }
        };
        still("serviceaccounts", namespace, &account)?;
        let (pod, node) = (Named::read(&own["pod"]), Named::read(&own["node"]));
        if let Some(secret) = Named::read(&own["secret"]) {
            still("secrets", namespace, &secret)?;
            let lifetime = claims["exp"].as_u64().zip(claims["iat"].as_u64());
            if lifetime.is_some_and(|(end, start)| end == start + SECRET_TOKEN_SECONDS)
                && is_replaced(view, namespace, &secret.name, token)
            {
                return Err("the token does not match the copy in its Secret".into());
            }
        }
        match (&pod, &node) {
            (Some(pod), _) => still("pods", namespace, pod)?,
            (None, Some(node)) => still("nodes", "", node)?,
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
        let mut say = |key: &str, value: String| {
            if !value.is_empty() {
                let key = format!("authentication.kubernetes.io/{key}");
                who.extra.insert(key, vec![value]);
            }
        };
        for (kind, thing) in [("pod", pod), ("node", node)] {
            if let Some(thing) = thing {
                say(&format!("{kind}-name"), thing.name);
                say(&format!("{kind}-uid"), thing.uid);
            }
        }
        if let Some(id) = claims["jti"].as_str() {
            who.extra
                .insert(CREDENTIAL.into(), vec![format!("JTI={id}")]);
        }
        Ok(Known {
            identity: who,
            audiences: shared,
        })
    }

    /// The body of `/.well-known/openid-configuration`. `address` is where clients reach this server, as `HOST:PORT`.
    pub(crate) fn configuration(&self, address: &str) -> Value {
        json!({
            "issuer": self.issuer, "jwks_uri": format!("https://{address}/openid/v1/jwks"), "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["ES256"]
        })
    }

    /// The body of `/openid/v1/jwks`: the keys by which others can check tokens.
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
