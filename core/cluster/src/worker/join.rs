//! A worker that joins over the network: its credentials, their renewal, and the cluster's domain.

use super::{Access, Event, KnownRanges, settings::Settings};
use crate::{
    DataDir, Error, ErrorKind, Join, Joined, data_dir::write_atomically, join::check_authority,
    published,
};
use kube::Client;
use luthier_core::Runner;
use luthier_env::{Cancel, Check, Env, Impact, error_chain};
use luthier_pki::ServerIdentity;
use std::{
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};
use tokio::net::TcpStream;

/// Delay between attempts to reach the server at the first start.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failure to renew a certificate.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for reading the cluster's settings: a node must start its pods even if the API is
/// down.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(3);
/// Name of the file that caches the cluster domain.
const DOMAIN_FILE: &str = "cluster-domain";

/// Joins the cluster, or reconnects with the stored certificate.
pub(super) async fn access(
    env: &Env,
    join: Join,
    data: &DataDir,
    settings: &Settings,
) -> Result<Access, Error> {
    let server = join.server.clone();
    settings.report(Event::Joining {
        server: server.clone(),
    });
    if let Some(token) = &join.token {
        // A failed join leaves a CA certificate behind. Only a node certificate ties the directory
        // to a cluster.
        if join.folder.join(format!("node-{}", join.node)).exists() {
            check_authority(&join.folder, token)?;
        } else {
            wait_until_listening(env, &server).await;
        }
    }
    let joined = join.run(env).await.map_err(|e| {
        Error::worded(ErrorKind::Join, |w| {
            format!("{} {server}: {}", w.pick("joining", "--server"), e.text(w))
        })
    })?;
    let api = resolve(&server);
    let node = join.node.clone();
    settings.report(Event::Joined { server, node });
    Ok(Access {
        client: joined.client.clone(),
        authority_pem: joined.authority_pem.clone(),
        serving: ServerIdentity::pending(),
        api,
        advertised_api: api,
        ranges: KnownRanges::default(),
        domain: domain(env, &joined.client, data, settings).await?,
        renewal: Some(Renewal { join, joined }),
    })
}

/// Waits until the server accepts connections. Returns immediately if `server` does not resolve;
/// the join reports that error.
async fn wait_until_listening(env: &Env, server: &str) {
    let Some(address) = server
        .strip_prefix("https://")
        .filter(|_| resolve(server).is_some())
    else {
        return;
    };
    let check = env.check(
        "api-connection",
        format!("waiting for {server}"),
        Impact::Unready,
    );
    let check = check.with_grace(Duration::ZERO);
    loop {
        match env
            .timeout(CONNECT_TIMEOUT, TcpStream::connect(address))
            .await
        {
            Ok(Ok(_)) => return check.passed(),
            Ok(Err(error)) => check.failed(error),
            Err(error) => check.failed(error),
        }
        env.sleep(CONNECT_INTERVAL).await;
    }
}

fn resolve(server: &str) -> Option<SocketAddr> {
    server
        .trim_start_matches("https://")
        .to_socket_addrs()
        .ok()?
        .next()
}

/// Returns the node's cluster domain: its setting, or else the one that the cluster has recorded.
async fn domain(
    env: &Env,
    client: &Client,
    data: &DataDir,
    settings: &Settings,
) -> Result<String, Error> {
    let file = data.join(DOMAIN_FILE);
    let recorded = match env.timeout(SETTINGS_TIMEOUT, published::read(client)).await {
        Ok(Ok(mut values)) => values.remove(published::CLUSTER_DOMAIN),
        _ => std::fs::read_to_string(&file).ok(),
    };
    if let Some(recorded) = &recorded {
        write_atomically(&file, recorded)?;
        if let Some(own) = settings.domain.as_ref().filter(|own| *own != recorded) {
            tracing::warn!(
                "{} is {own}, but the cluster has recorded {recorded}: pods on this node use a \
                 different DNS domain from the rest of the cluster",
                settings
                    .wording
                    .pick("`with_cluster_domain`", "--cluster-domain")
            );
        }
    }
    let domain = settings.domain.clone().or(recorded);
    Ok(domain.unwrap_or_else(|| published::DEFAULT_DOMAIN.to_owned()))
}

/// The means to renew a node's client and serving certificates.
pub(super) struct Renewal {
    join: Join,
    joined: Joined,
}

impl Renewal {
    /// Adds a service that renews both whenever they are due. It signals `installed` once `serving`
    /// has a certificate.
    pub(super) fn add(self, runner: &mut Runner, serving: ServerIdentity, installed: Cancel) {
        runner.service("certificates", |env, stop| async move {
            luthier_env::select! {
                () = stop.cancelled() => {}
                () = self.run(&env, &serving, &installed) => {}
            }
        });
    }

    async fn run(&self, env: &Env, serving: &ServerIdentity, installed: &Cancel) {
        let check = |subject| env.check("certificates", subject, Impact::Unhealthy);
        let client = check("the node's client certificate, required to access the API server");
        let server = check("the node's serving certificate, required for logs and exec");
        let next = |check: &Check, renewed: Result<Duration, Error>| match renewed {
            Ok(due) => {
                check.passed();
                due
            }
            Err(error) => {
                check.failed(error_chain(&error));
                RENEWAL_RETRY_INTERVAL
            }
        };
        loop {
            let client_due = next(&client, self.join.renew(env, &self.joined).await);
            let renewed = self.renew_serving(env, serving).await;
            let serving_due = next(&server, renewed.inspect(|_| installed.cancel()));
            env.sleep(client_due.min(serving_due)).await;
        }
    }

    /// Installs a current serving certificate, which logs, exec and port-forward need. Returns the
    /// time until its renewal is due.
    async fn renew_serving(&self, env: &Env, serving: &ServerIdentity) -> Result<Duration, Error> {
        let signed = self.join.serving(env, &self.joined.client).await?;
        let validity = serving.replace(&signed).and_then(|()| signed.validity());
        let validity = validity.map_err(|e| Error::caused(ErrorKind::Certificate, &e))?;
        Ok(validity.renew_in(env.wall()))
    }
}
