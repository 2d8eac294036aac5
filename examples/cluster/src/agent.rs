//! `luthier agent`: a node that joins an existing cluster.

use crate::{
    Outcome,
    args::{Agent, JoinToken},
    data_dir::{DataDir, explain},
    machine::shutdown_signal,
    monitoring,
    network::KnownRanges,
    node::{Access, Identity, RunningNode},
    peers,
    progress::Progress,
    settings::published,
};
use luthier::{
    Join, Joined,
    core::error_chain,
    env::{Check, Env, Impact},
    pki::ServerIdentity,
};
use std::{
    error::Error,
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};
use tokio::net::TcpStream;

/// Delay between attempts to reach the server at the first start.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: Agent) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    let data = DataDir::open(&args.data.data_dir)?;
    if let Some(address) = args.metrics_bind_address {
        monitoring::serve(&env, address, String::new).await?;
    }
    let serving = ServerIdentity::pending();
    // Startup waits for the server without a timeout.
    let started = luthier::env::select! {
        () = shutdown.cancelled() => None,
        started = start(&env, &args, &data, &serving) => Some(started?),
    };
    if let Some((join, joined, node)) = started {
        luthier::env::select! {
            () = shutdown.cancelled() => {}
            () = renew_certificates(&env, &join, &joined, &serving) => {}
        }
        node.stop(false).await;
    }
    data.release();
    Ok(())
}

async fn start(
    env: &Env,
    args: &Agent,
    data: &DataDir,
    serving: &ServerIdentity,
) -> Outcome<(Join, Joined, RunningNode)> {
    let progress = Progress::new(env);
    let identity = Identity::of(&args.node);
    let server = args.server.trim_end_matches('/').to_owned();
    progress.begin(format!("joining {server}"));
    let pki_dir = data.join("pki");
    let mut join = Join::new(&server, &identity.name, vec![identity.address], &pki_dir);
    if let Some(token) = token(&args.token)? {
        // A failed join leaves a CA certificate behind. Only a node certificate ties the directory
        // to a cluster.
        if pki_dir.join(format!("node-{}", identity.name)).exists() {
            peers::check_authority(&pki_dir, &token)?;
        } else {
            wait_until_listening(env, &server).await;
        }
        join = join.with_token(token);
    }
    let joined = join.run(env).await;
    let joined = joined.map_err(|e| format!("--server {server}: {}", error_chain(&e)))?;
    progress.done(&format!("joined {server} as {}", identity.name));
    let domain = args.node.network.cluster_domain.as_deref();
    let access = Access {
        client: joined.client.clone(),
        authority_pem: joined.authority_pem.clone(),
        serving: serving.clone(),
        api: resolve(&server),
        ranges: KnownRanges::default(),
        domain: published::agent_domain(env, &joined.client, data, domain).await?,
    };
    let node = RunningNode::start(env, &args.node, &identity, access, data, &progress).await?;
    progress.done("pods can run here; they keep running when the agent exits");
    Ok((join, joined, node))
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

/// Renews the node's client and serving certificates whenever they are due. Never returns.
async fn renew_certificates(env: &Env, join: &Join, joined: &Joined, serving: &ServerIdentity) {
    let check = |subject| env.check("certificates", subject, Impact::Unhealthy);
    let client = check("the node's client certificate, required to access the API server");
    let server = check("the node's serving certificate, required for logs and exec");
    let next = |check: &Check, renewed: Outcome<Duration>| match renewed {
        Ok(due) => {
            check.passed();
            due
        }
        Err(why) => {
            check.failed(why);
            Duration::from_secs(10)
        }
    };
    loop {
        let client_due = join.renew(env, joined).await;
        let client_due = next(&client, client_due.map_err(|e| error_chain(&e)));
        let serving_due = renew_serving_certificate(env, join, joined, serving).await;
        let serving_due = next(&server, serving_due.map_err(|e| error_chain(&*e)));
        env.sleep(client_due.min(serving_due)).await;
    }
}

/// Installs a current serving certificate, which logs, exec and port-forward need. Returns the time
/// until its renewal is due.
async fn renew_serving_certificate(
    env: &Env,
    join: &Join,
    joined: &Joined,
    serving: &ServerIdentity,
) -> Result<Duration, Box<dyn Error>> {
    let signed = join.serving(env, &joined.client).await?;
    serving.replace(&signed)?;
    Ok(signed.validity()?.renew_in(env.wall()))
}

/// Parses the join token from `--token` or `--token-file`, if either is set.
pub(crate) fn token(args: &JoinToken) -> Outcome<Option<luthier::pki::JoinToken>> {
    let text = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => std::fs::read_to_string(file).map_err(|e| explain(file, &e))?,
        (None, None) => return Ok(None),
    };
    text.trim()
        .parse()
        .map(Some)
        .map_err(|_| "invalid join token: expected L1.<hash>.<id>.<secret>".to_owned())
}

fn resolve(server: &str) -> Option<SocketAddr> {
    server
        .trim_start_matches("https://")
        .to_socket_addrs()
        .ok()?
        .next()
}
