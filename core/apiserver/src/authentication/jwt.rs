//! JSON Web Tokens (RFC 7519) in compact form, signed with ES256.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use luthier_pki::TokenKey;
use serde_json::{Value, json};

/// Signs `claims` and returns the token.
pub(super) fn sign(key: &TokenKey, claims: &Value) -> Result<String, luthier_pki::Error> {
    let header = json!({"alg": "ES256", "kid": key.id()});
    let part = |value: &Value| BASE64.encode(value.to_string());
    let signed = format!("{}.{}", part(&header), part(claims));
    let signature = key.sign(signed.as_bytes())?;
    Ok(format!("{signed}.{}", BASE64.encode(signature)))
}

/// Returns the claims of `token` if `key` signed it.
pub(super) fn verify(key: &TokenKey, token: &str) -> Option<Value> {
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let part = |text: &str| serde_json::from_slice::<Value>(&BASE64.decode(text).ok()?).ok();
    // The key determines the algorithm, not the header. A token that names another is rejected.
    let header = part(header)?;
    if header["alg"] != "ES256" || !key.verify(signed.as_bytes(), &BASE64.decode(signature).ok()?) {
        return None;
    }
    part(claims)
}
