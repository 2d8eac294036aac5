//! The settings that all servers of a cluster must share. They are recorded in the store at the
//! first start and checked at every later one.

pub(crate) mod published;
#[cfg(test)]
mod tests;

use crate::{Outcome, args::Server, keys};
use clap::ValueEnum;
use ipnet::IpNet;
use luthier::{
    apiserver::encryption::Encryptor,
    env::Env,
    pki::PkiDir,
    store::{self, ErrorKind, Revision, Store, StoreExt},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive, path::Path};

/// The key of the [`Record`]. It is outside `/registry/`, so the API cannot change it.
const KEY: &str = "/luthier/settings";
const VERSION: u32 = 1;

pub(crate) const DEFAULT_CLUSTER_CIDR: &str = "10.42.0.0/16";
pub(crate) const DEFAULT_DOMAIN: &str = "cluster.local";
/// The settings that are set by flags, with their defaults.
const FLAGS: [(Setting, &str); 4] = [
    (Setting::ServiceCidr, "10.43.0.0/16"),
    (Setting::ServiceNodePortRange, "30000-32767"),
    (Setting::ClusterCidr, DEFAULT_CLUSTER_CIDR),
    (Setting::ClusterDomain, DEFAULT_DOMAIN),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Setting {
    /// Service IP ranges; existing Services keep their addresses
    ServiceCidr,
    /// NodePort range; existing Services keep their ports
    ServiceNodePortRange,
    /// Pod IP ranges; existing nodes keep their pod CIDRs
    ClusterCidr,
    /// Cluster DNS domain; running pods keep their search domains
    ClusterDomain,
    /// The keys in the `pki` directory; Secrets that they cannot decrypt are hidden from the API
    Keys,
    /// Storage backend; no data is copied
    Datastore,
}

impl Setting {
    /// Returns the name in the record, which is also that of the flag.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_name().to_owned()
    }
}

/// Setting values in canonical form, keyed by flag name or key file name.
pub(crate) type Values = BTreeMap<String, String>;

#[derive(Debug, Deserialize, Serialize)]
struct Record {
    version: u32,
    settings: Values,
}

/// The settings requested by a starting server.
#[derive(Debug)]
pub(crate) struct Request {
    /// The flags that were given.
    flags: Values,
    changes: Vec<Setting>,
    /// The key files that were missing and have been generated.
    pub(crate) missing_keys: Vec<&'static str>,
    /// Whether other servers may be running with flags that this one was not given.
    pub(crate) has_peers: bool,
}

/// The effective settings of a server.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) services: Vec<IpNet>,
    pub(crate) node_ports: RangeInclusive<u16>,
    pub(crate) pods: Vec<IpNet>,
    pub(crate) domain: String,
    recorded: Values,
}

/// Returns whether an API server has ever initialized `store`.
pub(crate) async fn has_cluster(store: &dyn Store) -> Outcome<bool> {
    let namespace = store.get("/registry/core/namespaces/default").await;
    Ok(namespace.map_err(read_error)?.is_some())
}

impl Request {
    /// Parses and validates the flags.
    pub(crate) fn of(args: &Server) -> Outcome<Self> {
        let ports = args
            .service_node_port_range
            .as_deref()
            .map(ports)
            .transpose()?;
        let given = [
            (
                Setting::ServiceCidr,
                canonical_cidrs("--service-cidr", &args.service_cidr)?,
            ),
            (
                Setting::ServiceNodePortRange,
                ports.map(|p| format!("{}-{}", p.start(), p.end())),
            ),
            (
                Setting::ClusterCidr,
                canonical_cidrs("--cluster-cidr", &args.loops.cluster_cidr)?,
            ),
            (
                Setting::ClusterDomain,
                args.node.network.cluster_domain.clone(),
            ),
        ];
        let given = given
            .into_iter()
            .filter_map(|(setting, value)| Some((setting.name(), value?)));
        Ok(Self {
            flags: given.collect(),
            changes: args.change_setting.clone(),
            missing_keys: vec![],
            has_peers: false,
        })
    }

    /// Checks the request against the record, and saves new settings and requested changes.
    pub(crate) async fn reconcile(
        &self,
        env: &Env,
        store: &dyn Store,
        pki: &PkiDir,
        pki_dir: &Path,
    ) -> Outcome<Settings> {
        let encryptor = Encryptor::new(env.clone(), pki.sealing_key());
        let changes_keys = self.changes.contains(&Setting::Keys);
        loop {
            // The order matters: a new cluster's first server writes the record before any object.
            let is_new = !has_cluster(store).await?;
            let (recorded, revision) = load(store).await?;
            let mut values = recorded.clone();
            let mut foreign = vec![];
            for (file, fingerprint) in keys::fingerprints(env, pki) {
                match values.insert(file.to_owned(), fingerprint.clone()) {
                    Some(old) if old != fingerprint => foreign.push(file),
                    None if !is_new && self.missing_keys.contains(&file) => foreign.push(file),
                    _ => {}
                }
            }
            if !changes_keys && !foreign.is_empty() {
                return Err(keys::refusal(pki_dir, &foreign));
            }
            if !changes_keys && recorded.is_empty() {
                keys::check_secrets(store, &encryptor, pki_dir).await?;
            }
            let existing = ExistingCluster::read(store, is_new).await?;
            let settings = self.resolve(values, existing.as_ref())?;
            if settings.recorded != recorded && !save(store, &settings.recorded, revision).await? {
                continue; // another server wrote the record first
            }
            if changes_keys {
                let sorted = keys::quarantine_secrets(store, &encryptor).await;
                sorted.map_err(|e| format!("cannot move undecryptable Secrets: {e}"))?;
            }
            return Ok(settings);
        }
    }

    /// Resolves each flag's effective value. `existing` is `None` for a new cluster.
    fn resolve(
        &self,
        mut recorded: Values,
        existing: Option<&ExistingCluster>,
    ) -> Outcome<Settings> {
        let mut effective = Values::new();
        for (setting, default) in FLAGS {
            let name = setting.name();
            let (given, is_change) = (self.flags.get(&name), self.changes.contains(&setting));
            let (value, is_certain) = match (recorded.get(&name), given, existing) {
                (_, None, _) if is_change => {
                    return Err(format!("--change-setting {name} requires --{name}"));
                }
                (Some(old), Some(new), _) if old != new && !is_change => {
                    return Err(format!(
                        "--{name} is {new}, but the cluster has recorded {old}. Remove the flag, \
                         or add --change-setting {name} to change the setting and then restart \
                         the other servers"
                    ));
                }
                (Some(old), given, _) => (given.unwrap_or(old).clone(), true),
                // Earlier releases recorded nothing. A wrong guess would lock out the right value.
                (None, given, Some(existing)) if setting == Setting::ServiceCidr => {
                    let value = given
                        .or(existing.service_cidr.as_ref())
                        .map_or(default, |v| v);
                    (value.to_owned(), is_change || existing.is_in_use(value))
                }
                (None, Some(new), _) => (new.clone(), true),
                (None, None, _) => (default.to_owned(), existing.is_none() || !self.has_peers),
            };
            if is_certain {
                recorded.insert(name.clone(), value.clone());
            }
            effective.insert(name, value);
        }
        let value = |setting: Setting| effective[&setting.name()].as_str();
        let settings = Settings {
            services: cidrs("--service-cidr", value(Setting::ServiceCidr).split(','))?,
            node_ports: ports(value(Setting::ServiceNodePortRange))?,
            pods: cidrs("--cluster-cidr", value(Setting::ClusterCidr).split(','))?,
            domain: value(Setting::ClusterDomain).to_owned(),
            recorded,
        };
        if let [used, _, ..] = &settings.services[..] {
            tracing::warn!("--service-cidr: Services get addresses from {used} only");
        }
        let changes_ranges = |s: &Setting| matches!(s, Setting::ServiceCidr | Setting::ClusterCidr);
        if existing.is_none() || self.changes.iter().any(changes_ranges) {
            settings.check_ranges()?;
        }
        Ok(settings)
    }
}

impl Settings {
    fn check_ranges(&self) -> Outcome {
        let loops = luthier::controllers::Options::default();
        for pods in &self.pods {
            let node_prefix = match pods {
                IpNet::V4(_) => loops.node_mask_v4,
                IpNet::V6(_) => loops.node_mask_v6,
            };
            if pods.prefix_len() > node_prefix {
                return Err(format!(
                    "--cluster-cidr: {pods} is smaller than the /{node_prefix} that one node gets"
                ));
            }
            let overlaps = |services: &&IpNet| pods.contains(*services) || services.contains(pods);
            if let Some(services) = self.services.iter().find(overlaps) {
                return Err(format!(
                    "--cluster-cidr {pods} overlaps --service-cidr {services}"
                ));
            }
        }
        Ok(())
    }
}

/// The Service range of an existing cluster, as inferred from its objects.
#[derive(Debug)]
struct ExistingCluster {
    /// From the ServiceCIDR `kubernetes`, if it agrees with `api_address`.
    service_cidr: Option<String>,
    /// The address of the Service `kubernetes`, which is the first of the range.
    api_address: Option<IpAddr>,
}

impl ExistingCluster {
    async fn read(store: &dyn Store, is_new: bool) -> Outcome<Option<Self>> {
        if is_new {
            return Ok(None);
        }
        let field = async |key: &'static str, pointer| {
            let kv = store.get(key).await.map_err(read_error)?;
            let object = kv.and_then(|kv| serde_json::from_slice::<Value>(&kv.value).ok());
            Outcome::Ok(object.and_then(|o| Some(o.pointer(pointer)?.as_str()?.to_owned())))
        };
        let address = field(
            "/registry/core/services/default/kubernetes",
            "/spec/clusterIP",
        )
        .await?;
        let range = field(
            "/registry/networking.k8s.io/servicecidrs/kubernetes",
            "/spec/cidrs/0",
        );
        let mut existing = Self {
            service_cidr: None,
            api_address: address.and_then(|address| address.parse().ok()),
        };
        existing.service_cidr = range.await?.filter(|range| existing.is_in_use(range));
        Ok(Some(existing))
    }

    fn is_in_use(&self, ranges: &str) -> bool {
        let first = ranges
            .split(',')
            .next()
            .and_then(|r| r.parse::<IpNet>().ok());
        match (first, self.api_address) {
            (Some(range), Some(address)) => first_address(range) == address,
            _ => true,
        }
    }
}

/// Returns the address of the Service `kubernetes` in a service range.
pub(crate) fn first_address(range: IpNet) -> IpAddr {
    match range.network() {
        IpAddr::V4(network) => IpAddr::V4(u32::from(network).saturating_add(1).into()),
        IpAddr::V6(network) => IpAddr::V6(u128::from(network).saturating_add(1).into()),
    }
}

async fn load(store: &dyn Store) -> Outcome<(Values, Revision)> {
    let Some(kv) = store.get(KEY).await.map_err(read_error)? else {
        return Ok(Default::default());
    };
    match serde_json::from_slice::<Record>(&kv.value) {
        Ok(record) if record.version <= VERSION => Ok((record.settings, kv.modified)),
        Ok(_) => Err(format!("{KEY} in the store was written by a newer release")),
        Err(e) => Err(format!("{KEY} in the store is corrupt: {e}")),
    }
}

/// Returns `false` if the record has changed since `revision`.
async fn save(store: &dyn Store, settings: &Values, revision: Revision) -> Outcome<bool> {
    let record = Record {
        version: VERSION,
        settings: settings.clone(),
    };
    let json = serde_json::to_vec(&record).map_err(|e| e.to_string())?;
    match store.update(KEY, revision, json).await {
        Ok(written) => Ok(written.is_some()),
        // Not fatal: only a running server can free space.
        Err(e) if *e.kind() == ErrorKind::NoSpace => {
            tracing::warn!("the cluster's settings are not recorded until the next start: {e}");
            Ok(true)
        }
        Err(e) => Err(format!("cannot record the cluster's settings: {e}")),
    }
}

fn read_error(error: store::Error) -> String {
    format!("cannot read the cluster's settings: {error}")
}

/// Returns the value of a flag as it is recorded, or `None` if it was not given.
pub(crate) fn canonical_cidrs(flag: &str, texts: &[String]) -> Outcome<Option<String>> {
    let ranges = cidrs(flag, texts.iter().map(String::as_str))?;
    let texts: Vec<_> = ranges
        .iter()
        .map(|range| range.trunc().to_string())
        .collect();
    Ok((!texts.is_empty()).then(|| texts.join(",")))
}

pub(crate) fn cidrs<'a>(flag: &str, texts: impl Iterator<Item = &'a str>) -> Outcome<Vec<IpNet>> {
    let read = |text: &str| {
        let range = text.trim().parse::<IpNet>();
        range.map_err(|_| {
            format!("invalid value `{text}` for {flag}: expected a CIDR, such as 10.42.0.0/16")
        })
    };
    texts.map(read).collect()
}

fn ports(text: &str) -> Outcome<RangeInclusive<u16>> {
    let parts = text
        .split_once('-')
        .and_then(|(from, to)| Some((from.trim().parse().ok()?, to.trim().parse().ok()?)));
    match parts {
        Some((from, to)) if 0 < from && from <= to => Ok(from..=to),
        _ => Err(format!(
            "invalid value `{text}` for --service-node-port-range: expected a port range, such as \
             30000-32767"
        )),
    }
}
