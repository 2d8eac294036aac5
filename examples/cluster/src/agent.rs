//! `luthier agent`: a worker that joins a cluster elsewhere.

use crate::{
    Outcome,
    args::{Agent, JoinToken},
    data_dir::{DataDir, explain},
    machine::asked_to_end,
    monitoring,
    network::KnownRanges,
    peers,
    progress::Progress,
    settings::published,
    worker::{Access, Identity, Worker},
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

/// Between attempts to reach the master at the first start.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: Agent) -> Outcome {
    let env = Env::real();
    let asked = asked_to_end(&env);
    let data = DataDir::open(&args.data.data_dir)?;
    if let Some(address) = args.metrics_bind_address {
        monitoring::serve(&env, address, String::new).await?;
    }
    let shown = ServerIdentity::pending();
    // The start waits for the master, for as long as that takes.
    let started = luthier::env::select! {
        () = asked.cancelled() => None,
        started = start(&env, &args, &data, &shown) => Some(started?),
    };
    if let Some((join, joined, worker)) = started {
        luthier::env::select! {
            () = asked.cancelled() => {}
            () = keep_signed(&env, &join, &joined, &shown) => {}
        }
        worker.stop(false).await;
    }
    data.release();
    Ok(())
}

async fn start(
    env: &Env,
    args: &Agent,
    data: &DataDir,
    shown: &ServerIdentity,
) -> Outcome<(Join, Joined, Worker)> {
    let progress = Progress::new(env);
    let identity = Identity::of(&args.node);
    let server = args.server.trim_end_matches('/').to_owned();
    progress.begin(format!("joining {server}"));
    let folder = data.join("pki");
    let mut join = Join::new(&server, &identity.name, vec![identity.address], &folder);
    if let Some(token) = token(&args.token)? {
        // A join that failed leaves an authority behind, which binds the folder to no cluster.
        if folder.join(format!("node-{}", identity.name)).exists() {
            peers::check_authority(&folder, &token)?;
        } else {
            wait_until_listening(env, &server).await;
        }
        join = join.with_token(token);
    }
    let joined = join.run(env).await;
    let joined = joined.map_err(|e| format!("--server {server}: {e}"))?;
    progress.done(&format!("joined {server} as {}", identity.name));
    let domain = args.node.network.cluster_domain.as_deref();
    let access = Access {
        client: joined.client.clone(),
        authority_pem: joined.authority_pem.clone(),
        serving: shown.clone(),
        api: resolve(&server),
        ranges: KnownRanges::default(),
        domain: published::agent_domain(env, &joined.client, data, domain).await?,
    };
    let worker = Worker::start(env, &args.node, &identity, access, data, &progress).await?;
    progress.done("pods can run here; what runs goes on when this program ends");
    Ok((join, joined, worker))
}

/// Waits for a master that is not up yet. Returns at once for a `server` that does not resolve,
/// which the join reports.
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

/// Has the cluster sign anew what it knows the node by, and what the node's server shows, whenever that is due.
async fn keep_signed(env: &Env, join: &Join, joined: &Joined, shown: &ServerIdentity) {
    let check = |subject| env.check("certificates", subject, Impact::Unhealthy);
    let client = check("the node's client certificate, without which the cluster forgets it");
    let server = check("the node's serving certificate, without which logs and exec fail");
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
        let known = join.renew(env, joined).await;
        let known = next(&client, known.map_err(|e| error_chain(&e)));
        let served = keep_shown(env, join, joined, shown).await;
        let served = next(&server, served.map_err(|e| error_chain(&*e)));
        env.sleep(known.min(served)).await;
    }
}

/// Logs, exec and port-forward need what is shown. Returns how long it is good for.
async fn keep_shown(
    env: &Env,
    join: &Join,
    joined: &Joined,
    shown: &ServerIdentity,
) -> Result<Duration, Box<dyn Error>> {
    let signed = join.serving(env, &joined.client).await?;
    shown.replace(&signed)?;
    Ok(signed.validity()?.renew_in(env.wall()))
}

pub(crate) fn token(args: &JoinToken) -> Outcome<Option<luthier::pki::JoinToken>> {
    let text = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => std::fs::read_to_string(file).map_err(|e| explain(file, &e))?,
        (None, None) => return Ok(None),
    };
    text.trim()
        .parse()
        .map(Some)
        .map_err(|_| "the token is none of ours: it looks like L1.<hash>.<id>.<secret>".to_owned())
}

fn resolve(server: &str) -> Option<SocketAddr> {
    server
        .trim_start_matches("https://")
        .to_socket_addrs()
        .ok()?
        .next()
}
