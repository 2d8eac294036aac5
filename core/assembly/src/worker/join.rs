//! A worker that joins over the network: credentials, their renewal, and the cluster's settings.

use super::{
    Access, Certificates, Event, KnownRanges,
    addresses::{Addresses, Given, Servers},
    settings::Settings,
};
use crate::{
    ClusterNetwork, DataDir, Error, ErrorKind, Join, Joined,
    data_dir::write_atomically,
    join::{
        check_authority,
        expiry::{self, ROTATE_FILE},
        server_list,
    },
    machine::{Latest, RECORD_FILE, Survey},
    published,
    remote::Failover,
    terms::{CLUSTER_DOMAIN, UNUSABLE_SERVER},
};
use futures::future::select_ok;
use kube::Client;
use luthier_env::{Cancel, Check, Env, Impact, Message, WallTime, error_chain, message};
use luthier_pki::{RenewalTimer, ServerIdentity, Validity};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::net::TcpStream;

/// Delay between attempts to reach the server at the first start.
const CONNECT_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for reading the cluster's settings: a node must start its pods even if the API is
/// down.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for a node that has never read the settings, and so would run with the wrong ones.
const FIRST_SETTINGS_TIMEOUT: Duration = Duration::from_secs(30);
/// Name of the file that caches the cluster domain, in a data directory without `published::CACHE_FILE`.
const DOMAIN_FILE: &str = "cluster-domain";

/// Joins the cluster, or reconnects with the stored certificate.
pub(super) async fn access(
    env: &Env,
    join: Join,
    given: Given,
    data: &DataDir,
    settings: &Settings,
) -> Result<(Access, Addresses), Error> {
    let server = join.server.clone();
    settings.report(Event::Joining {
        server: server.clone(),
    });
    if let Some(token) = &join.token {
        // A failed join leaves a CA certificate behind. Only a node certificate ties the directory
        // to a cluster. The token replaces a CA certificate that is damaged.
        let authority = std::fs::read_to_string(join.folder.join(published::AUTHORITY));
        let has_authority = authority.is_ok_and(|pem| Validity::of_pem(&pem).is_ok());
        if has_authority && join.folder.join(format!("node-{}", join.node)).exists() {
            check_authority(&join.folder, token)?;
        } else {
            wait_until_listening(env, &join).await;
        }
    }
    // Before joining, which takes the node's name for good.
    let servers = server_list::resolve(&server);
    given.check(&servers, &Survey::take(&[]))?;
    let joined = join.run(env).await.map_err(|e| {
        Error::message(
            ErrorKind::Join,
            message!("{UNUSABLE_SERVER} {server}: {}", Message::from_error(&e)),
        )
    })?;
    let node = join.node.clone();
    settings.report(Event::Joined { server, node });
    let recorded = recorded_settings(env, &joined.client, data).await?;
    let api = resolve(&joined.connection.server());
    let cidrs = |key| {
        let texts = recorded.get(key).into_iter().flat_map(|all| all.split(','));
        texts.filter_map(|text| text.parse().ok()).collect()
    };
    let ranges = KnownRanges {
        services: cidrs(published::SERVICE_CIDR),
        pods: cidrs(published::CLUSTER_CIDR),
    };
    let survey = Survey::take(&servers);
    let record = Some(data.join(RECORD_FILE));
    let addresses = given.complete(&ranges, Servers::At(servers), record, survey)?;
    let network = ClusterNetwork::from_values(&recorded)?;
    let access = Access {
        client: joined.client.clone(),
        authority_pem: joined.authority_pem.clone(),
        serving: ServerIdentity::pending(),
        api,
        advertised_api: api,
        store_sockets: None,
        #[cfg(feature = "net-linux")]
        cluster_dns: crate::cluster_network::dns_addresses(&network.dns, &ranges.services),
        ranges,
        domain: domain(recorded.get(published::CLUSTER_DOMAIN), settings),
        network,
        defaults: crate::Defaults::of_cluster(&recorded),
        certificates: Certificates::Requested(Box::new(Renewal {
            join,
            joined,
            external_addresses: settings.external_addresses.clone(),
            failures: Arc::default(),
        })),
    };
    Ok((access, addresses))
}

/// Waits until a server accepts connections. Returns immediately if a URL is invalid or none
/// resolves; the join reports that error.
async fn wait_until_listening(env: &Env, join: &Join) {
    let (server, urls) = (&join.server, join.servers().unwrap_or_default());
    let resolved = urls.iter().filter(|url| resolve(url).is_some());
    let addresses = Vec::from_iter(resolved.filter_map(|url| server_list::address(url).ok()));
    if addresses.is_empty() {
        return;
    }
    let check = env.check(
        "api-connection",
        format!("waiting for {server}"),
        Impact::Unready,
    );
    let check = check.with_grace(Duration::ZERO);
    loop {
        let attempts = Vec::from_iter(
            addresses
                .iter()
                .map(|to| Box::pin(TcpStream::connect(to.clone()))),
        );
        match env.timeout(CONNECT_TIMEOUT, select_ok(attempts)).await {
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

/// Returns the settings that the cluster publishes, or the last known ones if the API is down.
async fn recorded_settings(
    env: &Env,
    client: &Client,
    data: &DataDir,
) -> Result<BTreeMap<String, String>, Error> {
    let file = data.join(published::CACHE_FILE);
    let cached = std::fs::read(&file).ok();
    let cached: Option<BTreeMap<String, String>> = cached
        .and_then(|json| serde_json::from_slice(&json).ok())
        .or_else(|| {
            let domain = std::fs::read_to_string(data.join(DOMAIN_FILE)).ok();
            let domain = domain.filter(|_| !data.is_foreign(DOMAIN_FILE))?;
            Some(BTreeMap::from([(
                published::CLUSTER_DOMAIN.to_owned(),
                domain,
            )]))
        });
    let limit = match cached {
        Some(_) => SETTINGS_TIMEOUT,
        None => FIRST_SETTINGS_TIMEOUT,
    };
    let Ok(Ok(values)) = env.timeout(limit, published::read(client)).await else {
        if cached.is_none() {
            warn!(
                "cannot read the cluster's settings: this node uses the defaults until it is restarted"
            );
        }
        return Ok(cached.unwrap_or_default());
    };
    // Losing the right to read the settings must not turn encryption off.
    if let Some(cached) =
        cached.filter(|cached| values.is_empty() && published::is_encrypted(cached))
    {
        return Ok(cached);
    }
    write_atomically(&file, &serde_json::json!(values).to_string())?;
    Ok(values)
}

/// Returns the node's cluster domain: its setting, or else the one that the cluster has recorded.
fn domain(recorded: Option<&String>, settings: &Settings) -> String {
    if let Some((own, recorded)) = settings.domain.as_ref().zip(recorded)
        && own != recorded
    {
        warn!(
            "{CLUSTER_DOMAIN} is {own}, but the cluster has recorded {recorded}: pods on this \
             node use a different DNS domain from the rest of the cluster"
        );
    }
    let domain = settings.domain.as_ref().or(recorded);
    domain
        .map_or(published::DEFAULT_DOMAIN, |domain| domain)
        .to_owned()
}

/// The means to renew a node's client and serving certificates.
pub(super) struct Renewal {
    pub(super) join: Join,
    joined: Joined,
    external_addresses: Vec<IpAddr>,
    pub(super) failures: Arc<RenewalFailures>,
}

/// The numbers of failed attempts to renew each certificate.
#[derive(Default)]
pub(super) struct RenewalFailures {
    pub(super) client: AtomicU64,
    pub(super) serving: AtomicU64,
}

impl Renewal {
    pub(super) fn connection(&self) -> Failover {
        self.joined.connection.clone()
    }

    /// Renews both whenever they are due, and the serving certificate when `addresses` change. It
    /// signals `installed` once `serving` has a certificate.
    pub(super) async fn keep_valid(
        mut self,
        env: Env,
        addresses: Latest<Vec<IpAddr>>,
        serving: ServerIdentity,
        installed: Cancel,
    ) {
        loop {
            let own = addresses.get();
            let external = self.external_addresses.iter();
            let external = external.filter(|ip| !own.contains(ip));
            self.join.addresses = own.iter().chain(external).copied().collect();
            // A request for former addresses would never be signed, so it is not awaited.
            luthier_env::select! {
                _ = addresses.other_than(&own) => {}
                () = self.run(&env, &serving, &installed) => {}
            }
        }
    }

    async fn run(&self, env: &Env, serving: &ServerIdentity, installed: &Cancel) {
        let check = |subject| env.check("certificates", subject, Impact::Unhealthy);
        let client = check("the node's client certificate, required to access the API server");
        let server = check("the node's serving certificate, required for logs and exec");
        let report = |check: &Check, renewed: Result<WallTime, Error>| {
            match &renewed {
                Ok(_) => check.passed(),
                Err(error) => {
                    let cause = std::error::Error::source(error).unwrap_or(error);
                    check.failed(error_chain(cause));
                }
            }
            renewed.ok()
        };
        let request = self.join.folder.join(ROTATE_FILE);
        let mut timer = RenewalTimer::new(env);
        loop {
            let is_forced = expiry::is_requested(&request);
            let is_due = |validity: Validity| is_forced || validity.renew_early_at() <= env.wall();
            let renewed = self.join.renew_if(env, &self.joined, is_due).await;
            let valid_from = renewed
                .as_ref()
                .map_or(WallTime(0), |validity| validity.from);
            let client_due = report(&client, renewed.map(|validity| validity.renew_early_at()));
            let renewed = self.renew_serving(env, serving, is_forced).await;
            let serving_due = report(&server, renewed.inspect(|_| installed.cancel()));
            let RenewalFailures {
                client: of_client,
                serving: of_serving,
            } = &*self.failures;
            of_client.fetch_add(client_due.is_none().into(), Ordering::Relaxed);
            of_serving.fetch_add(serving_due.is_none().into(), Ordering::Relaxed);

            if let Some((client_due, serving_due)) = client_due.zip(serving_due) {
                if is_forced && let Err(error) = std::fs::remove_file(&request) {
                    warn!("cannot remove {}: {error}", request.display());
                    env.sleep(RenewalTimer::MAX_REPEAT_DELAY).await;
                }
                timer.succeeded(valid_from..client_due.min(serving_due));
            } else {
                timer.failed();
            }
            timer.wait(|| expiry::is_requested(&request)).await;
        }
    }

    /// Installs a current serving certificate, which logs, exec and port-forward need. Returns the
    /// time at which its renewal is due.
    async fn renew_serving(
        &self,
        env: &Env,
        serving: &ServerIdentity,
        is_forced: bool,
    ) -> Result<WallTime, Error> {
        let signed = self
            .join
            .renew_serving(env, &self.joined.client, is_forced)
            .await?;
        let validity = serving.replace(&signed).and_then(|()| signed.validity());
        let validity = validity.map_err(|e| Error::caused(ErrorKind::Certificate, &e))?;
        Ok(validity.renew_at())
    }
}
