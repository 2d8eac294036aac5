//! Secrets.
//!
//! Sources: `ValidateSecret` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/secret/strategy.go`.

use super::config_map::{MAX_DATA_BYTES, decoded_size, keeps_data};
use crate::{
    builtin::Rules,
    extend::Resource,
    tables::Column,
    validation::{Errors, Field, name},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_object::{
    kinds::Kind,
    status::FieldError,
    tree::{self, FieldIndex, Tree},
};
use rustls::{
    InconsistentKeys,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use std::sync::Arc;

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Type", |row| row.text("type")).like("core.v1.Secret.type"),
    Column::integer("Data", |row| row.count("data"))
        .declared_as("string")
        .like("core.v1.Secret.data"),
    Column::AGE,
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::new(validate)
        .with_defaults(merge_string_data)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
}

/// Moves a Secret's `stringData` into `data`. It is never stored or returned.
fn merge_string_data(new: &mut Tree) {
    let root = new.root();
    let Some(texts) = new.remove(root, "stringData") else {
        return;
    };
    let entries = new.fields(texts);
    let texts: Vec<(String, String)> = entries
        .map(|(key, at)| {
            (
                key.to_owned(),
                STANDARD.encode(&*new.str(at).unwrap_or_default()),
            )
        })
        .collect();
    if texts.is_empty() {
        return;
    }
    let data = new.object_at(root, "data");
    let index = FieldIndex::new(new, data);
    for (key, value) in texts {
        let at = index.get_or_append(new, data, &key);
        new.replace(at, &*value);
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (data, kind) = (new.get("data"), new.get("type"));
    if let Some(old) = old {
        errors.unchanged(&kind, &old.get("type"));
    }
    keeps_data(new, old, &["data"], errors);
    let mut size = 0;
    for (key, value) in data.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        size += decoded_size(&value);
    }
    if size > MAX_DATA_BYTES {
        errors.too_long(&data, MAX_DATA_BYTES);
    }
    let required = |key: &str, errors: &mut Errors| {
        errors.push(FieldError::required(format!("data[{key}]"), ""));
    };
    let has = |key| data.entries().any(|(k, _)| k == key);
    match &*kind.text() {
        "kubernetes.io/service-account-token" => {
            let metadata = new.get("metadata");
            let annotations = metadata.get("annotations");
            let key = "kubernetes.io/service-account.name";
            if annotations.get(key).is_empty() {
                let path = format!("metadata.annotations[{key}]");
                errors.push(FieldError::required(path, ""));
            }
        }
        "kubernetes.io/dockercfg" => docker(&data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => docker(&data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
            required("username", errors);
            required("password", errors);
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_empty() => {
            required("ssh-privatekey", errors);
        }
        "kubernetes.io/tls" => {
            for key in ["tls.crt", "tls.key"] {
                if !has(key) {
                    required(key, errors);
                }
            }
        }
        _ => {}
    }
}

/// Validates registry credentials, which must be a JSON object.
fn docker(data: &Field<'_>, key: &str, errors: &mut Errors) {
    let path = format!("data[{key}]");
    let Some((_, value)) = data.entries().find(|(k, _)| *k == key) else {
        return errors.push(FieldError::required(path, ""));
    };
    let text = STANDARD.decode(value.text().as_bytes()).unwrap_or_default();
    let fault = match Tree::parse(text.into()) {
        Ok(tree)
            if matches!(
                tree.kind(tree.root()),
                tree::Kind::Object | tree::Kind::Null
            ) =>
        {
            return;
        }
        Ok(_) => "must be a JSON object".into(),
        Err(e) => e.to_string(),
    };
    errors.push(FieldError::invalid(
        path,
        "<secret contents redacted>",
        fault,
    ));
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if new.get("type").is("kubernetes.io/tls") {
        let [certificate, key] = ["tls.crt", "tls.key"].map(|name| {
            STANDARD
                .decode(&*new.get("data").get(name).text())
                .unwrap_or_default()
        });
        warnings.extend(
            check_key_pair(&certificate, &key)
                .err()
                .map(|fault| format!("tls: {fault}")),
        );
    }
}

fn check_key_pair(certificate: &[u8], key: &[u8]) -> Result<(), &'static str> {
    let certificate = CertificateDer::from_pem_slice(certificate)
        .map_err(|_| "failed to find any PEM data in certificate input")?;
    let key = PrivateKeyDer::from_pem_slice(key)
        .map_err(|_| "failed to find any PEM data in key input")?;
    x509_parser::parse_x509_certificate(&certificate)
        .map_err(|_| "the certificate is malformed")?;
    match CertifiedKey::from_der(vec![certificate], key, &luthier_pki::provider()) {
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err("private key does not match public key")
        }
        // The consumer may support kinds of keys that this server does not.
        _ => Ok(()),
    }
}
