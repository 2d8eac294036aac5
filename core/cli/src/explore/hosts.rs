//! Canned replies of the hosts outside the cluster.

mod http;
mod tcp;

use super::document::Field;
use ::http::uri::Authority;
use luthier_env::lock;
use luthier_testing::TestCluster;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Mutex},
};

const MAX_UNANSWERED_LINES: usize = 20;
const API_HOSTS: [&str; 5] = [
    "10.96.0.1",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

#[derive(Clone, Debug)]
pub(super) enum Host {
    /// With or without TLS.
    Http(Arc<[http::Reply]>),
    Tcp(Arc<[tcp::Reply]>),
    Tls(Arc<[tcp::Reply]>),
}

/// The first few requests of a search that matched no reply.
#[derive(Clone, Debug, Default)]
pub(super) struct Unanswered(Arc<Mutex<BTreeSet<String>>>);

impl Unanswered {
    pub(super) fn lines(&self) -> BTreeSet<String> {
        lock(&self.0).clone()
    }

    fn add(&self, request: String) {
        let mut lines = lock(&self.0);
        lines.insert(request);
        // Keeping the least ones makes the report independent of the order of runs.
        if lines.len() > MAX_UNANSWERED_LINES {
            lines.pop_last();
        }
    }
}

/// Reads the mapping `hosts`, and returns its hosts by `name:port`. Files are in `folder`.
pub(super) fn read(field: &Field<'_>, folder: &Path) -> BTreeMap<String, Host> {
    let mut hosts = BTreeMap::new();
    for (key, field) in field.entries() {
        let (scheme, authority) = key.split_once("://").unwrap_or(("", key));
        let replies = field.required().items();
        let http = || {
            Host::Http(
                replies
                    .iter()
                    .map(|it| http::Reply::read(it, folder))
                    .collect(),
            )
        };
        let tcp = || replies.iter().map(tcp::Reply::read).collect();
        let (host, default_ports): (_, &[u16]) = match scheme {
            "" if replies.iter().any(tcp::is_reply) => (Host::Tcp(tcp()), &[]),
            "" => (http(), &[80, 443]),
            "http" => (http(), &[80]),
            "https" => (http(), &[443]),
            "tcp" => (Host::Tcp(tcp()), &[]),
            "tls" => (Host::Tls(tcp()), &[]),
            _ => {
                field.refuse("expected the scheme http, https, tcp or tls, or none");
                continue;
            }
        };

        let addresses = addresses(authority, default_ports).inspect_err(|why| field.refuse(why));
        for address in addresses.unwrap_or_default() {
            if hosts.insert(address.clone(), host.clone()).is_some() {
                field.refuse(format!("{address} is given twice"));
            }
        }
    }
    hosts
}

fn addresses(text: &str, default_ports: &[u16]) -> Result<Vec<String>, &'static str> {
    const EXPECTED: &str = "expected NAME:PORT, without a path or a wildcard";
    let authority: Authority = text.trim_end_matches('/').parse().map_err(|_| EXPECTED)?;
    let name = authority.host().trim_end_matches('.').to_ascii_lowercase();
    if API_HOSTS.contains(&&*name) {
        return Err("the cluster itself answers at this address");
    }
    let ports = match authority.port_u16() {
        _ if name.is_empty() || text.contains(['@', '*']) => return Err(EXPECTED),
        Some(port) => vec![port],
        None if authority == authority.host() && !default_ports.is_empty() => {
            default_ports.to_vec()
        }
        None => return Err(EXPECTED),
    };
    Ok(ports.iter().map(|port| format!("{name}:{port}")).collect())
}

impl Host {
    /// Answers the connections that programs in `cluster` make to `address`.
    pub(super) fn serve(&self, cluster: &TestCluster, address: &str, unanswered: &Unanswered) {
        let name = address.to_owned();
        let unanswered = unanswered.clone();
        let report = move |request: String| unanswered.add(format!("{name}: {request}"));
        match self.clone() {
            Self::Http(replies) => {
                let answer = move |request| http::answer(replies.clone(), request, report.clone());
                cluster.mock_host(address, tower::service_fn(answer));
            }
            Self::Tcp(replies) => cluster.mock_tcp(address, move |stream| {
                tcp::converse(replies.clone(), stream, report.clone())
            }),
            Self::Tls(replies) => cluster.mock_tls(address, move |stream| {
                tcp::converse(replies.clone(), stream, report.clone())
            }),
        }
    }
}
