//! Reads the connections that the administrator has allowed in the zones of firewalld.
//!
//! Sources: firewalld.zone(5) and firewalld.richlanguage(5).

use super::{Firewalld, Kind, Setting, TRUSTED, Zones, parse_source};
use crate::firewall::guard::{Opening, Origin};
use luthier_net::Result;
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    All,
    Ports(String),
    Service(String),
}

/// Returns the openings of the zones in use, without the settings that this node has `added`.
pub(super) async fn read(
    firewalld: &Firewalld,
    default: &str,
    added: &BTreeSet<Setting>,
) -> Result<BTreeSet<Opening>> {
    let mut seen = of_zones(&firewalld.listing, default, added);
    let mut pending = seen.clone();
    let mut openings = BTreeSet::new();
    while let Some((target, from)) = pending.pop_first() {
        let ports = match target {
            Target::All => None,
            Target::Ports(ports) => Some(ports),
            Target::Service(name) => {
                let argument = format!("--info-service={name}");
                let listing = firewalld.program.run(&[argument.as_str()], "").await?;
                for part in listing.lines().flat_map(targets) {
                    if seen.insert((part.clone(), from.clone())) {
                        pending.insert((part, from.clone()));
                    }
                }
                continue;
            }
        };
        openings.insert(Opening { from, ports });
    }
    Ok(openings)
}

fn of_zones(listing: &str, default: &str, added: &BTreeSet<Setting>) -> BTreeSet<(Target, Origin)> {
    let zones = Zones::parse(listing);
    let settings = &zones.settings - added;

    let mut allowed = BTreeSet::new();
    let mut origins = Vec::new();
    for line in listing.lines() {
        if line.starts_with(|first: char| !first.is_whitespace()) {
            let zone = line.split_whitespace().next().unwrap_or_default();
            origins = Vec::from_iter(
                settings
                    .iter()
                    .filter(|s| s.zone == zone)
                    .filter_map(origin),
            );
            if zones.accepting.contains(zone) {
                allowed.extend(origins.iter().map(|from| (Target::All, from.clone())));
            }
            // Pods arrive through no interface of the administrator's, and get the ports of each.
            let has_interface = origins
                .iter()
                .any(|from| matches!(from, Origin::Interface(_)));
            if has_interface || [default, TRUSTED].contains(&zone) {
                origins = vec![Origin::Any];
            }
            continue;
        }

        for from in &origins {
            allowed.extend(targets(line).into_iter().map(|to| (to, from.clone())));
            allowed.extend(rich_rule(line, from));
        }
    }
    allowed
}

fn origin(setting: &Setting) -> Option<Origin> {
    match setting.kind {
        Kind::Interface => Some(Origin::Interface(setting.value.clone())),
        Kind::Source => Some(parse_source(&setting.value).map_or(Origin::Unknown, Origin::Range)),
        Kind::Port => None,
    }
}

/// Returns the ports and services in a line of the listing of a zone or a service.
fn targets(line: &str) -> Vec<Target> {
    let mut words = line.split_whitespace().map(str::to_owned);
    match words.next().as_deref() {
        Some("ports:") => words.map(Target::Ports).collect(),
        Some("services:" | "includes:") => words.map(Target::Service).collect(),
        Some("protocols:") => words.map(|protocol| all_ports(&protocol)).collect(),
        _ => Vec::from_iter(forwarded_port(line)),
    }
}

fn all_ports(protocol: &str) -> Target {
    Target::Ports(format!("1-65535/{protocol}"))
}

/// Returns the target of a line such as `port=80:proto=tcp:toport=8080:toaddr=`, if it is local.
fn forwarded_port(line: &str) -> Option<Target> {
    let (_, rest) = line
        .trim_end()
        .strip_suffix(":toaddr=")?
        .split_once(":proto=")?;
    let (protocol, port) = rest.split_once(":toport=")?;
    Some(Target::Ports(format!("{port}/{protocol}")))
}

/// Parses a rich rule that accepts. Its destination address and its rate limit are ignored.
fn rich_rule(line: &str, of_zone: &Origin) -> Option<(Target, Origin)> {
    // Values, such as the prefix for the log, are in quotes.
    let has = |keyword| {
        line.split('"')
            .step_by(2)
            .flat_map(str::split_whitespace)
            .any(|word| word == keyword)
    };
    let value = |name: &str| line.split_once(&format!(" {name}=\""))?.1.split('"').next();
    if !has("rule") || !has("accept") || has("icmp-type") || has("source-port") {
        return None;
    }

    let target = if has("port") {
        Target::Ports(format!("{}/{}", value("port")?, value("protocol")?))
    } else if has("service") {
        Target::Service(value("name")?.to_owned())
    } else if has("protocol") {
        all_ports(value("protocol value")?)
    } else {
        Target::All
    };
    let from = match value("source address").and_then(parse_source) {
        Some(range) => Origin::Range(range),
        None if has("source") || target == Target::All => Origin::Unknown,
        None => of_zone.clone(),
    };
    Some((target, from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = r#"home
  services: samba
  rich rules:
    rule family="ipv4" source address="203.0.113.1" accept

internal (active)
  sources: 198.51.100.0/24
  services: nfs

public (default)
  ports: 443/tcp
  source-ports: 99/udp
  forward-ports:
    port=80:proto=tcp:toport=8080:toaddr=
  rich rules:
    rule family="ipv4" source address="198.51.100.0/24" port port="179" protocol="tcp" accept
    rule source ipset="nodes" service name="etcd-client" accept
    rule port port="23" protocol="tcp" log prefix="do not accept it" drop

trusted (active)
  target: ACCEPT
  interfaces: eth1
  sources: 10.42.1.0/24
"#;

    #[test]
    fn zones_in_use_allow_their_ports_services_and_rules_but_not_the_nodes_own_sources() {
        let added = Setting {
            zone: TRUSTED.into(),
            kind: Kind::Source,
            value: "10.42.1.0/24".into(),
        };
        let subnet = Origin::Range("198.51.100.0/24".parse().unwrap());

        let expected = [
            (Target::Service("nfs".into()), subnet.clone()),
            (Target::Ports("443/tcp".into()), Origin::Any),
            (Target::Ports("8080/tcp".into()), Origin::Any),
            (Target::Ports("179/tcp".into()), subnet),
            (Target::Service("etcd-client".into()), Origin::Unknown),
            (Target::All, Origin::Interface("eth1".into())),
        ];
        assert_eq!(
            of_zones(LISTING, "public", &[added].into()),
            expected.into()
        );
    }
}
