//! `luthier token`: creates, lists and deletes join tokens.

use crate::{
    Outcome,
    args::{Kubeconfig, Token},
    components::client,
};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api,
    api::{DeleteParams, ListParams, PostParams},
};
use luthier::{core::error_chain, env::Env, kube::time, pki::JoinToken};
use serde_json::json;
use std::time::Duration;

const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const TOKEN_ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

pub(crate) async fn run(command: Token) -> Outcome {
    match command {
        Token::Create {
            api,
            ttl,
            description,
        } => create(&api, ttl, &description).await,
        Token::List { api } => list(&api).await,
        Token::Delete { api, ids } => delete(&api, &ids).await,
    }
}

fn secrets(api: &Kubeconfig) -> Outcome<Api<Secret>> {
    Ok(Api::namespaced(client(api)?, "kube-system"))
}

async fn create(api: &Kubeconfig, ttl: Duration, description: &str) -> Outcome {
    let (token, _) = issue(&Env::real(), api, ttl, description).await?;
    println!("{token}");
    Ok(())
}

/// Creates a join token. Returns it with its bootstrap token Secret.
pub(crate) async fn issue(
    env: &Env,
    api: &Kubeconfig,
    ttl: Duration,
    description: &str,
) -> Outcome<(JoinToken, Secret)> {
    let mut random = [0; 22];
    env.secret("join token", &mut random);
    let text: String = random
        .iter()
        .map(|b| char::from(TOKEN_ALPHABET[usize::from(*b) % TOKEN_ALPHABET.len()]))
        .collect();
    let (id, secret) = text.split_at(6);
    let mut data = json!({
        "token-id": id,
        "token-secret": secret,
        "usage-bootstrap-authentication": "true",
        "usage-bootstrap-signing": "true",
        "description": description,
    });
    if !ttl.is_zero() {
        let end = luthier::env::WallTime(env.wall().0.saturating_add(ttl.as_nanos() as u64));
        data["expiration"] = serde_json::to_value(time(end)).map_err(|e| e.to_string())?;
    }
    let object = json!({ "metadata": { "name": format!("bootstrap-token-{id}") }, "type": SECRET_TYPE, "stringData": data });
    let object: Secret = serde_json::from_value(object).map_err(|e| e.to_string())?;
    let created = secrets(api)?
        .create(&PostParams::default(), &object)
        .await
        .map_err(|e| e.to_string())?;
    let token = JoinToken::pinning(&authority(api)?, id, secret).map_err(|e| error_chain(&e))?;
    Ok((token, created))
}

/// Returns the cluster's CA certificate from the kubeconfig, as PEM.
pub(crate) fn authority(api: &Kubeconfig) -> Outcome<String> {
    let invalid = |why: &str| api.error_with_paths(why);
    let file = api.read()?;
    let context = file
        .contexts
        .iter()
        .find(|c| Some(&c.name) == file.current_context.as_ref());
    let name = context
        .and_then(|c| c.context.as_ref())
        .map(|c| c.cluster.as_str());
    let cluster = file
        .clusters
        .iter()
        .find(|c| Some(c.name.as_str()) == name)
        .and_then(|c| c.cluster.as_ref());
    let cluster = cluster.ok_or_else(|| invalid("the current context has no cluster"))?;
    if let Some(path) = &cluster.certificate_authority {
        return std::fs::read_to_string(path).map_err(|e| format!("{path}: {e}"));
    }
    let data = cluster
        .certificate_authority_data
        .as_ref()
        .ok_or_else(|| invalid("no certificate authority for the token to pin"))?;
    let pem: ByteString =
        serde_json::from_value(json!(data)).map_err(|e| invalid(&e.to_string()))?;
    String::from_utf8(pem.0).map_err(|e| invalid(&e.to_string()))
}

async fn list(api: &Kubeconfig) -> Outcome {
    let params = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
    let found = secrets(api)?
        .list(&params)
        .await
        .map_err(|e| e.to_string())?;
    println!("{:8} {:22} DESCRIPTION", "ID", "EXPIRES");
    for secret in found {
        let data = secret.data.unwrap_or_default();
        let text = |key: &str| {
            data.get(key)
                .map(|v| String::from_utf8_lossy(&v.0).into_owned())
                .unwrap_or_default()
        };
        let expires = text("expiration");
        println!(
            "{:8} {:22} {}",
            text("token-id"),
            if expires.is_empty() {
                "never"
            } else {
                &expires
            },
            text("description")
        );
    }
    Ok(())
}

async fn delete(api: &Kubeconfig, ids: &[String]) -> Outcome {
    let secrets = secrets(api)?;
    for id in ids {
        let deleted = secrets
            .delete(&format!("bootstrap-token-{id}"), &DeleteParams::default())
            .await;
        deleted.map_err(|e| format!("{id}: {e}"))?;
        println!("{id} deleted");
    }
    Ok(())
}
