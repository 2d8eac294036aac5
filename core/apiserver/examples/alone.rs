//! A standalone in-memory API server, without controllers, scheduler or nodes. It prints its URL
//! and an admin token.
//!
//! ```text
//! cargo run -p luthier-apiserver --example alone -- [--attached] [ADDRESS:PORT]
//! ```
//!
//! With `--attached` it exits when its standard input closes, so it cannot outlive its parent.

use luthier_apiserver::{ApiServer, Identity, authentication::Authenticator};
use luthier_env::{Cancel, Env};
use luthier_pki::{
    CertificateAuthority, CertificateTemplate, ServerIdentity, TokenKey, server_config,
};
use luthier_store::MemoryStore;
use std::{error::Error, sync::Arc};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let env = Env::real();
    let mut args: Vec<String> = std::env::args().skip(1).collect();
    let attached = args.iter().any(|arg| arg == "--attached");
    args.retain(|arg| arg != "--attached");
    let address = args.into_iter().next();
    let address = address.unwrap_or_else(|| "127.0.0.1:0".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    let local = listener.local_addr()?;

    let authority = CertificateAuthority::create(&env, "alone")?;
    let names = ["localhost".to_owned(), local.ip().to_string()];
    let shown = authority.issue(&env, &CertificateTemplate::server("kube-apiserver", names))?;
    let tls = server_config(
        &env,
        &ServerIdentity::new(&shown)?,
        authority.certificate_pem(),
    )?;

    let mut secret = [0; 16];
    env.secret("admin token", &mut secret);
    let token: String = secret.iter().map(|b| format!("{b:02x}")).collect();
    let authenticator = Authenticator::new(Arc::new(TokenKey::generate_rsa()?))
        .with_issuer("https://kubernetes.default.svc.cluster.local")
        .with_token(&token, Identity::admin());

    let store = Arc::new(MemoryStore::new(&env));
    let api = ApiServer::builder(env.clone(), store)
        .with_token_authenticator(authenticator)
        .with_front_proxy(&authority)?
        .with_port(local.port())
        .build()
        .await?;
    println!("server: https://{local}");
    println!("token: {token}");
    let cancel = Cancel::new();
    if attached {
        let cancel = cancel.clone();
        let input = env.thread("input", async move {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            cancel.cancel();
        });
        input.detach();
    }
    api.serve(listener, Some(tls), cancel).await;
    Ok(())
}
