//! `luthier agent`: a worker that joins a cluster elsewhere.

use crate::{
    Outcome,
    args::{Agent, JoinToken},
    data_dir::{DataDir, explain},
    machine::asked_to_end,
    network::KnownRanges,
    progress::Progress,
    worker::{Access, Identity, Worker},
};
use luthier::{Join, Joined, env::Env, pki::ServerIdentity};
use std::{
    error::Error,
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};

pub(crate) async fn run(args: Agent) -> Outcome {
    let env = Env::real();
    let data = DataDir::open(&args.data.data_dir)?;
    let progress = Progress::new(&env);
    let identity = Identity::of(&args.node);
    let server = args.server.trim_end_matches('/').to_owned();
    progress.begin(format!("joining {server}"));
    let mut join = Join::new(
        &server,
        &identity.name,
        vec![identity.address],
        data.join("pki"),
    );
    if let Some(token) = token(&args.token)? {
        join = join.with_token(token);
    }
    let joined = join.run(&env).await.map_err(|e| e.to_string())?;
    progress.done(&format!("joined {server} as {}", identity.name));
    let shown = ServerIdentity::pending();
    let access = Access {
        client: joined.client.clone(),
        authority_pem: joined.authority_pem.clone(),
        serving: shown.clone(),
        api: resolve(&server),
        ranges: KnownRanges::default(),
    };
    let asked = asked_to_end(&env);
    let worker = Worker::start(&env, &args.node, &identity, access, &data, &progress).await?;
    progress.done("pods can run here; what runs goes on when this program ends");
    drop(progress);
    luthier::env::select! {
        () = asked.cancelled() => {}
        () = keep_signed(&env, &join, &joined, &shown) => {}
    }
    worker.stop(false).await;
    data.release();
    Ok(())
}

/// Has the cluster sign anew what it knows the node by, and what the node's server shows, whenever that is due.
async fn keep_signed(env: &Env, join: &Join, joined: &Joined, shown: &ServerIdentity) {
    let soon = Duration::from_secs(10);
    loop {
        let known = join.renew(env, joined).await.unwrap_or_else(|why| {
            tracing::error!("this node may soon be unknown to the cluster: {why}");
            soon
        });
        let served = keep_shown(env, join, joined, shown).await;
        let served = served.unwrap_or_else(|why| {
            tracing::error!("no logs and no exec here: {why}");
            soon
        });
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
