//! Serves the API on a loopback port, and writes a kubeconfig for it.

use luthier::{
    env::{Cancel, Env},
    pki::{CertificateTemplate, PkiDir, ServerIdentity, kubeconfig, server_config},
};
use std::{error::Error, fs};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let (env, stop) = (Env::real(), Cancel::new());
    let reminders = luthier_example_own_api::start(&env, stop.clone()).await?;

    // Clients authenticate with a certificate from the CA in this directory.
    let pki = PkiDir::open(env.clone(), "own-api-data")?;
    let authority = pki.authority().certificate_pem();
    let server = pki.credentials(
        "server",
        &CertificateTemplate::server("own-api", ["127.0.0.1"]),
    )?;
    let user = CertificateTemplate::client("me").with_group("system:masters");
    let user = pki.credentials("me", &user)?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let config = kubeconfig("own-api", &url, authority, &user);
    fs::write("own-api-data/kubeconfig", config)?;
    println!("serving at {url}; run: export KUBECONFIG=own-api-data/kubeconfig");

    let tls = server_config(&env, &ServerIdentity::new(&server)?, authority)?;
    reminders.api().serve(listener, Some(tls), stop).await;
    Ok(())
}
