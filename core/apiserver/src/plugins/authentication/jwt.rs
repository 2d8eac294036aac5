//! JSON Web Tokens (RFC 7519) in compact form.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use luthier_pki::TokenKey;
use serde_json::{Value, json};

/// Signs `claims` and returns the token.
pub(super) fn sign(key: &TokenKey, claims: &Value) -> Result<String, luthier_pki::Error> {
    let header = json!({"alg": key.algorithm(), "kid": key.id()});
    let part = |value: &Value| BASE64.encode(value.to_string());
    let signed = format!("{}.{}", part(&header), part(claims));
    let signature = key.sign(signed.as_bytes())?;
    Ok(format!("{signed}.{}", BASE64.encode(signature)))
}

/// Returns the claims of `token` if `key` signed it.
pub(super) fn verify(key: &TokenKey, token: &str) -> Option<Value> {
    let token = Token::parse(token)?;
    // The key determines the algorithm, not the header. A token that names another is rejected.
    (token.header["alg"] == key.algorithm()
        && key.verify(token.signed.as_bytes(), &token.signature))
    .then_some(token.claims)
}

/// The parts of a token, not yet verified.
pub(super) struct Token<'a> {
    pub(super) header: Value,
    pub(super) claims: Value,
    pub(super) signed: &'a str,
    pub(super) signature: Vec<u8>,
}

impl<'a> Token<'a> {
    pub(super) fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let part = |text: &str| serde_json::from_slice(&BASE64.decode(text).ok()?).ok();
        Some(Self {
            header: part(header)?,
            claims: part(claims)?,
            signed,
            signature: BASE64.decode(signature).ok()?,
        })
    }
}

/// Reads a claim that is absent, a string or a list of strings.
pub(super) fn strings(claim: &Value) -> Option<Vec<String>> {
    let items = match claim {
        Value::Null => &[],
        Value::Array(items) => &items[..],
        one => std::slice::from_ref(one),
    };
    items
        .iter()
        .map(|item| item.as_str().map(str::to_owned))
        .collect()
}
