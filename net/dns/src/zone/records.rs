//! The records of the Kubernetes DNS specification 1.1, derived from the zone for each query.

use super::{Entry, Port, Zone, child};
use crate::message::Answer;
use hickory_proto::{
    op::ResponseCode,
    rr::{
        Name, RData, Record, RecordType,
        rdata::{CNAME, NS, PTR, SOA, SRV, TXT},
    },
};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// The TTL of every record and of negative answers.
const TTL_SECONDS: u32 = 5;
const SCHEMA_VERSION: &str = "1.1.0";
/// The number of labels below the origin in `_port._protocol.service.namespace.svc`.
const MAX_DEPTH: usize = 5;

enum Found {
    /// The name exists. It may have no record of the type, or only names below it.
    Name {
        data: Vec<RData>,
        additionals: Vec<Record>,
    },
    NoName,
    NotSynced,
}

impl Found {
    fn data(data: impl IntoIterator<Item = RData>) -> Self {
        Self::Name {
            data: data.into_iter().collect(),
            additionals: vec![],
        }
    }
}

impl Zone {
    /// Answers a question, or returns `None` if it is for an upstream. A CNAME is not followed.
    ///
    /// Addresses are rotated by `rotation`, because most clients use only the first.
    pub(crate) fn lookup(&self, name: &Name, kind: RecordType, rotation: usize) -> Option<Answer> {
        let found = if self.0.origin.zone_of(name) {
            self.find(name, kind)
        } else {
            self.find_pointers(reverse_address(name)?, kind)?
        };
        let mut answer = Answer {
            authoritative: true,
            ..Answer::default()
        };
        match found {
            Found::NotSynced => return Some(Answer::error(ResponseCode::ServFail)),
            Found::NoName => answer.code = ResponseCode::NXDomain,
            Found::Name {
                mut data,
                additionals,
            } => {
                if data.len() > 1 && matches!(kind, RecordType::A | RecordType::AAAA) {
                    let first = rotation % data.len();
                    data.rotate_left(first);
                }
                answer.answers = data.into_iter().map(|d| record(name.clone(), d)).collect();
                answer.additionals = additionals;
            }
        }
        if answer.answers.is_empty() && self.0.origin.zone_of(name) {
            answer.authorities = vec![record(self.0.origin.clone(), self.soa())];
        }
        Some(answer)
    }

    fn find(&self, name: &Name, kind: RecordType) -> Found {
        let name = name.to_lowercase();
        let depth = name.iter().len() - self.0.origin.iter().len();
        if depth > MAX_DEPTH {
            return Found::NoName;
        }
        let mut labels = [""; MAX_DEPTH];
        for (place, label) in labels[..depth].iter_mut().zip(name.iter()) {
            match std::str::from_utf8(label) {
                Ok(label) => *place = label,
                Err(_) => return Found::NoName,
            }
        }
        match &labels[..depth] {
            [] => Found::data(match kind {
                RecordType::SOA | RecordType::ANY => Some(self.soa()),
                RecordType::NS => Some(RData::NS(NS(self.fixed_name("ns.dns")))),
                _ => None,
            }),
            ["dns-version"] => {
                let version = TXT::try_new([SCHEMA_VERSION.as_bytes()].into_iter());
                let version = version.expect("the schema version is shorter than 256 bytes");
                Found::data(asks(kind, RecordType::TXT).then_some(RData::TXT(version)))
            }
            ["svc" | "pod"] | [_, "pod"] => Found::data([]),
            [dashed, _, "pod"] => match dashed_address(dashed) {
                Some(address) => Found::data(addresses([address], kind)),
                None => Found::NoName,
            },
            [below @ .., namespace, "svc"] => self.find_in_namespace(namespace, below, kind),
            _ => Found::NoName,
        }
    }

    fn find_in_namespace(&self, namespace: &str, labels: &[&str], kind: RecordType) -> Found {
        let state = self.read();
        let synced = state.synced;
        let services = state.services.get(namespace);
        let found = match labels {
            [] => services.map(|_| Found::data([])),
            [below @ .., service] => {
                let entry = services.and_then(|all| all.get(*service)).cloned();
                drop(state);
                entry.and_then(|entry| find_in_service(&entry, below, kind))
            }
        };
        found.unwrap_or(if synced {
            Found::NoName
        } else {
            Found::NotSynced
        })
    }

    fn find_pointers(&self, address: IpAddr, kind: RecordType) -> Option<Found> {
        let state = self.read();
        let Some(pointers) = state.pointers.get(&address) else {
            return (!state.synced).then_some(Found::NotSynced);
        };

        // Any namespace can list a cluster IP as an endpoint, and must not rename it that way.
        let is_cluster_ip = pointers.iter().any(|pointer| !pointer.is_endpoint);
        let pointers = pointers
            .iter()
            .filter(|pointer| !(is_cluster_ip && pointer.is_endpoint))
            .filter(|_| asks(kind, RecordType::PTR));
        Some(Found::data(
            pointers.map(|pointer| RData::PTR(PTR(pointer.name.clone()))),
        ))
    }

    fn soa(&self) -> RData {
        let (server, mailbox) = (self.fixed_name("ns.dns"), self.fixed_name("hostmaster"));
        let serial = self.read().serial;
        let (refresh, retry, expire) = (7200, 1800, 86_400);
        let soa = SOA::new(server, mailbox, serial, refresh, retry, expire, TTL_SECONDS);
        RData::SOA(soa)
    }

    fn fixed_name(&self, prefix: &str) -> Name {
        let mut labels = prefix.rsplit('.');
        labels
            .try_fold(self.0.origin.clone(), |parent, label| child(label, &parent))
            .expect("`Zone::new` checked a longer name")
    }
}

/// Looks up `labels` below a Service's name. Returns `None` if there is no such name.
fn find_in_service(entry: &Entry, labels: &[&str], kind: RecordType) -> Option<Found> {
    if let Some(alias) = &entry.alias {
        let alias = RData::CNAME(CNAME(alias.clone()));
        return labels.is_empty().then(|| Found::data([alias]));
    }
    match labels {
        // Not in the specification, but peer discovery in many images relies on it.
        [] if kind == RecordType::SRV => Some(services(entry, |_| true)),
        [] if entry.is_headless() => {
            let all = entry.endpoints.iter().map(|endpoint| endpoint.address);
            Some(Found::data(addresses(all, kind)))
        }
        [] => Some(Found::data(addresses(entry.addresses.clone(), kind))),
        [label] => match label.strip_prefix('_') {
            Some(protocol) => has_port(entry, |p| !p.name.is_empty() && p.protocol == protocol)
                .then(|| Found::data([])),
            None => {
                let named = entry.endpoints_named(label);
                let all = named.iter().map(|endpoint| endpoint.address);
                (!named.is_empty()).then(|| Found::data(addresses(all, kind)))
            }
        },
        [name, protocol] => {
            let (name, protocol) = (name.strip_prefix('_')?, protocol.strip_prefix('_')?);
            let wanted = |p: &Port| !name.is_empty() && p.name == name && p.protocol == protocol;
            has_port(entry, wanted).then(|| {
                if asks(kind, RecordType::SRV) {
                    services(entry, wanted)
                } else {
                    Found::data([])
                }
            })
        }
        _ => None,
    }
}

fn has_port(entry: &Entry, wanted: impl Fn(&Port) -> bool) -> bool {
    if entry.is_headless() {
        entry.endpoints.iter().flat_map(|e| &*e.ports).any(wanted)
    } else {
        entry.ports.iter().any(wanted)
    }
}

/// Returns SRV records for the wanted ports, with their targets' addresses as additional records.
fn services(entry: &Entry, wanted: impl Fn(&Port) -> bool) -> Found {
    let (mut data, mut additionals) = (vec![], vec![]);
    let mut add = |target: Name, ports: Vec<&Port>, at: Vec<IpAddr>| {
        let ports = ports.into_iter().filter(|port| wanted(port));
        let numbers: BTreeSet<u16> = ports.map(|port| port.number).collect();
        if !numbers.is_empty() {
            let at = addresses(at, RecordType::ANY);
            additionals.extend(at.map(|address| record(target.clone(), address)));
        }
        let srv = |number| RData::SRV(SRV::new(0, 100, number, target.clone()));
        data.extend(numbers.into_iter().map(srv));
    };
    if entry.is_headless() {
        for host in entry.endpoints.chunk_by(|a, b| a.hostname == b.hostname) {
            let ports = host.iter().flat_map(|endpoint| &*endpoint.ports);
            let at = host.iter().map(|endpoint| endpoint.address);
            add(entry.name_of(&host[0]), ports.collect(), at.collect());
        }
    } else {
        let ports = entry.ports.iter().collect();
        add(entry.name.clone(), ports, entry.addresses.clone());
    }
    Found::Name { data, additionals }
}

/// Returns the A or AAAA data that a question of type `kind` asks for, each address once.
pub(super) fn addresses(
    all: impl IntoIterator<Item = IpAddr>,
    kind: RecordType,
) -> impl Iterator<Item = RData> {
    let all = all.into_iter().filter(|address| match address {
        IpAddr::V4(_) => asks(kind, RecordType::A),
        IpAddr::V6(_) => asks(kind, RecordType::AAAA),
    });
    let mut all: Vec<IpAddr> = all.collect();
    all.sort_unstable();
    all.dedup();
    all.into_iter().map(RData::from)
}

pub(super) fn asks(question: RecordType, kind: RecordType) -> bool {
    question == kind || question == RecordType::ANY
}

fn record(name: Name, data: RData) -> Record {
    Record::from_rdata(name, TTL_SECONDS, data)
}

/// Parses `10-42-0-7` or `fd00--7`.
fn dashed_address(label: &str) -> Option<IpAddr> {
    if label.contains(['.', ':']) {
        return None;
    }
    let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6))
        .ok()
}

/// Returns the address that a complete name in `in-addr.arpa` or `ip6.arpa` stands for.
pub(super) fn reverse_address(name: &Name) -> Option<IpAddr> {
    if !name.iter().next_back()?.eq_ignore_ascii_case(b"arpa") {
        return None;
    }
    let address = name.parse_arpa_name().ok()?.addr();
    // The parser also accepts prefixes and other spellings of a number.
    (Name::from(address) == *name).then_some(address)
}
