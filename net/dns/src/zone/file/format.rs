//! The lines of a zone's file, each a JSON value: a [`Header`], the Services, [`Line::Complete`],
//! and then the changes in their order.

use crate::zone::{Endpoint, Entry, Key, Port, Service};
use serde::{Deserialize, Serialize};
use std::{io, net::IpAddr, sync::Arc};

const MAGIC: &str = "luthier-dns-records";
const VERSION: u32 = 1;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    magic: String,
    version: u32,
    /// The required features. None is defined.
    features: Vec<String>,
}

impl Header {
    pub(super) fn current() -> Self {
        Self {
            magic: MAGIC.into(),
            version: VERSION,
            features: vec![],
        }
    }

    pub(super) fn check(line: &[u8]) -> io::Result<()> {
        if serde_json::from_slice::<Self>(line).is_ok_and(|found| found == Self::current()) {
            return Ok(());
        }
        let why = format!("it is not version {VERSION} of a {MAGIC} file");
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Line {
    Set(Key, SavedService),
    Remove(Key),
    /// The lines so far are a whole zone.
    Complete,
}

/// The name, protocol and number of a port.
type SavedPort = (String, String, u16);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedService {
    addresses: Vec<IpAddr>,
    ports: Vec<SavedPort>,
    subsets: Vec<Subset>,
    alias: Option<String>,
}

/// Endpoints that have the same ports.
#[derive(Debug, Serialize, Deserialize)]
struct Subset {
    ports: Vec<SavedPort>,
    /// Each address, with its hostname unless that is generated.
    endpoints: Vec<(IpAddr, Option<String>)>,
}

impl From<&Entry> for SavedService {
    fn from(entry: &Entry) -> Self {
        let save_endpoint = |e: &Endpoint| (e.address, (!e.generated).then(|| e.hostname.clone()));
        let subsets = entry.endpoints.chunk_by(|a, b| a.ports == b.ports);
        let subsets = subsets.map(|endpoints| Subset {
            ports: save_ports(&endpoints[0].ports),
            endpoints: endpoints.iter().map(save_endpoint).collect(),
        });
        Self {
            addresses: entry.addresses.clone(),
            ports: save_ports(&entry.ports),
            subsets: subsets.collect(),
            // The zone parses names without escapes.
            alias: entry
                .alias
                .as_ref()
                .map(|name| name.to_ascii().replace('\\', "")),
        }
    }
}

impl SavedService {
    pub(super) fn restore(self) -> Service {
        if let Some(target) = self.alias {
            return Service::external_name(target);
        }

        let mut endpoints = Vec::new();
        for subset in self.subsets {
            let ports: Arc<[Port]> = restore_ports(subset.ports).collect();
            for (address, hostname) in subset.endpoints {
                let endpoint = Endpoint::new(address, ports.clone());
                endpoints.push(match hostname {
                    Some(hostname) => endpoint.with_hostname(&hostname),
                    None => endpoint,
                });
            }
        }
        Service::cluster_ip(self.addresses, restore_ports(self.ports)).with_endpoints(endpoints)
    }
}

fn save_ports(ports: &[Port]) -> Vec<SavedPort> {
    let save = |port: &Port| (port.name.clone(), port.protocol.clone(), port.number);
    ports.iter().map(save).collect()
}

fn restore_ports(ports: Vec<SavedPort>) -> impl Iterator<Item = Port> {
    let ports = ports.into_iter();
    ports.map(|(name, protocol, number)| Port::new(&name, &protocol, number))
}

pub(super) fn push_line(text: &mut Vec<u8>, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *text, line)?;
    text.push(b'\n');
    Ok(())
}
