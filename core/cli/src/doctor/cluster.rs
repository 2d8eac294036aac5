//! The checks that involve a server: the way to it, its health, and this machine's Node.

use super::{
    Cause, Findings, Problem, Skipped, remedies,
    start::{Start, skip_if},
};
use crate::{
    Outcome, agent,
    args::record,
    health::{Health, ask},
    kubeconfig::{FILE_NAME, Kubeconfig},
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, Config};
use luthier_assembly::{DataDir, Failover, Join};
use luthier_env::{Env, error_chain};
use luthier_kube::rules::diagnosis::Blame;
use luthier_pki::{self as pki, Credentials};
use std::{fs, time::Duration};
use tokio::net::TcpStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const SEE_LOG: &str = "see its log, as with `journalctl -u luthier`";

pub(super) fn node_name(start: &Start<'_>) -> String {
    let given = start.node.node_name.clone();
    given.unwrap_or_else(|| luthier_assembly::machine::name_in(start.data_dir))
}

/// Checks that a machine which joins can reach a server, and that its token is of that cluster.
pub(super) async fn server(start: &Start<'_>) -> Findings {
    let urls = server_urls(start);
    skip_if(urls.is_empty(), "no --server is given")?;
    let is_member = !start.is_agent && DataDir::has_own(start.data_dir, "store");
    skip_if(is_member, "this server has joined already")?;

    let results = join_all(urls.iter().map(|url| reach(&start.env, url))).await;
    if results.iter().all(Result::is_err) {
        return Ok(results.into_iter().filter_map(Result::err).collect());
    }

    let Ok(Some(token)) = agent::token(&start.server.clustering.token) else {
        return Ok(Vec::new());
    };
    let join = Join::new(urls.join(","), node_name(start), Vec::new(), start.data_dir);
    let foreign = join.greet(&start.env, &token).await.err().map(|error| {
        let cause = error_chain(std::error::Error::source(&error).unwrap_or(&error));
        Problem::new(
            format!("the token does not verify the server: {cause}"),
            "correct --server, or get a token on that server: `luthier token create` for an agent, \
             `luthier member add` for a server",
        )
    });
    Ok(Vec::from_iter(foreign))
}

/// Returns the servers that the machine is given, or was given last, and those that it has learned.
fn server_urls(start: &Start<'_>) -> Vec<String> {
    let given = start.server.clustering.server.as_deref();
    // A server does not need the one through which it has joined.
    let recorded = record::servers(start.data_dir).unwrap_or_default();
    let recorded = recorded.as_deref().filter(|_| start.is_agent);
    let given = given.or(recorded).unwrap_or_default();
    let learned = DataDir::learned_servers(start.data_dir);

    let mut urls = Vec::<String>::new();
    for url in given.split(',').chain(learned.iter().map(String::as_str)) {
        let url = url.trim().trim_end_matches('/').to_owned();
        if !url.is_empty() && !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

async fn reach(env: &Env, url: &str) -> Result<(), Problem> {
    let parsed = url.parse::<http::Uri>().ok();
    let parsed = parsed.filter(|url| url.scheme_str() == Some("https"));
    let Some(authority) = parsed.as_ref().and_then(http::Uri::authority) else {
        let cause = format!("`{url}` is not the URL of a server");
        return Err(Problem::new(
            cause,
            "give --server the form https://host:6443",
        ));
    };

    let host = authority.host().trim_matches(['[', ']']);
    let port = authority.port_u16().unwrap_or(443);
    let why = match env
        .timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port)))
        .await
    {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {CONNECT_TIMEOUT:?}"),
    };
    Err(Problem::new(
        format!("cannot connect to {url}: {why}"),
        format!(
            "correct --server, start that server, or open the port in its firewall, as with `ufw \
             allow {port}/tcp` or `firewall-cmd --add-port={port}/tcp`"
        ),
    ))
}

pub(super) async fn health(start: &Start<'_>) -> Findings {
    skip_if(!start.is_running, "nothing is running")?;
    skip_if(start.is_agent, "an agent reports through its Node")?;

    let read = async { Health::read(&start.env, &client(start)?).await };
    let health = match read.await {
        Ok(health) => health,
        Err(why) => {
            let cause = format!("the server is running, but its API does not respond: {why}");
            return Ok(vec![
                Problem::new(cause, SEE_LOG).with_kind(Cause::ApiUnresponsive),
            ]);
        }
    };

    let failed = health.failed(Blame::Server);
    Ok(failed.map(remedies::of_check).collect())
}

pub(super) async fn node(start: &Start<'_>) -> Findings {
    skip_if(!start.is_running, "nothing is running")?;
    start.needs_node()?;
    let is_lost = start.is_agent && server_urls(start).is_empty();
    skip_if(is_lost, "no --server is given")?;

    let name = node_name(start);
    let read = async { ask(&start.env, Api::<Node>::all(client(start)?).get_opt(&name)).await };
    let node = match read.await {
        Ok(node) => node.ok_or(Skipped("the cluster has no Node of this machine's name"))?,
        Err(why) => {
            let cause = format!("cannot read the Node {name}: {why}");
            return Ok(vec![
                Problem::new(cause, SEE_LOG).with_kind(Cause::NodeUnreadable),
            ]);
        }
    };

    Ok(remedies::of_node(&name, &node))
}

/// Returns a client with the administrator's credentials on a server, and the node's on an agent.
pub(super) fn client(start: &Start<'_>) -> Outcome<Client> {
    if !start.is_agent {
        return Kubeconfig::at(start.data_dir.join(FILE_NAME)).client(&start.env);
    }

    let pki = start.data_dir.join("pki");
    let node = Credentials::load(&pki.join(format!("node-{}", node_name(start))))?;
    let node = node.ok_or("the agent has not joined yet")?;
    let authority = fs::read_to_string(pki.join("authority.pem"))?;
    let urls = server_urls(start);
    let first = urls.first().ok_or("no --server is given")?;

    let text = pki::kubeconfig("node", first, &authority, &node);
    let config = Config::try_from(luthier_assembly::parse_kubeconfig(&text)?)?;
    Ok(Failover::new(&start.env, config, &urls, None)?.client())
}
