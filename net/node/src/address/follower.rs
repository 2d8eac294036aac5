//! The choice of a node's address among those of its machine.

use super::survey::{LinkAddress, Survey};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

/// A node on another LAN returns to its first link once that has worked in this many surveys in a
/// row, so that a loose cable does not move it back and forth.
const SURVEYS_BEFORE_RETURN: u32 = 10;

/// The prefixes of the links that hold a node's addresses in its pod range.
const POD_LINKS: [&str; 4] = ["luthier", "lvx", "lwg", "lwr"];
/// The prefixes of the links that lead only to this machine's containers and virtual machines.
const GUEST_LINKS: [&str; 12] = [
    "br-", "cni", "docker", "flannel", "incusbr", "kube-", "lxcbr", "lxdbr", "podman", "vboxnet",
    "virbr", "vmnet",
];

/// The state from which a node's address of one IP family is chosen, again and again.
///
/// Other machines depend on the address, so it changes only when it must. The first of these wins:
///
/// 1. An address on the node's first link, preferably the source of a route. A VPN that takes the
///    default route moves nothing, and a node that had to leave its link returns to it.
/// 2. The current address.
/// 3. The source address of the default route, or of the route to a server; a tunnel's comes last.
/// 4. The current address, on a link that has lost its carrier.
/// 5. The address of any link to other machines, for a network without a gateway.
#[derive(Debug)]
pub struct Follower {
    is_ipv6: bool,
    record: Record,
    /// Keeps `record` for the next start, which may happen offline or under a VPN.
    file: Option<PathBuf>,
    write: fn(&Path, &str) -> io::Result<()>,
    /// The cluster's own ranges, in which a CNI plugin gives the machine addresses.
    ranges: Vec<IpNet>,
    /// The surveys for which the first link must still work before the node returns to it.
    surveys_until_return: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    address: Option<IpAddr>,
    /// The first link whose address was chosen for its route, other than a tunnel.
    link: Option<String>,
}

impl Follower {
    /// Starts from the record in `file`. Without a usable one, the machine's routes decide.
    pub fn new(is_ipv6: bool, file: Option<PathBuf>) -> Self {
        let json = file.as_ref().and_then(|file| std::fs::read(file).ok());
        let record = json.and_then(|json| serde_json::from_slice::<Record>(&json).ok());
        let is_of_family = |r: &Record| r.address.is_some_and(|ip| ip.is_ipv6() == is_ipv6);
        Self {
            is_ipv6,
            record: record.filter(is_of_family).unwrap_or_default(),
            file,
            write: replace_record,
            ranges: vec![],
            surveys_until_return: 0,
        }
    }

    /// Sets the ranges of pods and Services.
    pub fn with_ranges(mut self, pods: &[IpNet], services: &[IpNet]) -> Self {
        self.ranges = [pods, services].concat();
        self
    }

    /// Sets the function that replaces the record's file, for a directory with rules of its own.
    pub fn with_writer(mut self, write: fn(&Path, &str) -> io::Result<()>) -> Self {
        self.write = write;
        self
    }

    /// Returns the address that was last adopted, by this process or an earlier one.
    pub fn last(&self) -> Option<IpAddr> {
        self.record.address
    }

    /// Returns the address that the node should have, or `None` if the machine is offline.
    pub fn choose(&self, survey: &Survey) -> Option<IpAddr> {
        self.best(survey).map(|address| address.ip)
    }

    /// As [`choose`](Self::choose), and records the choice.
    pub fn adopt(&mut self, survey: &Survey) -> Option<IpAddr> {
        let best = self.best(survey)?;
        let first_link = self.record.link.clone();
        self.surveys_until_return = match &first_link {
            Some(link) if best.is_lan && best.link != *link => {
                let mut all = survey.addresses.iter();
                let is_of_family = |a: &LinkAddress| a.ip.is_ipv6() == self.is_ipv6;
                if all.any(|a| a.link == *link && a.has_carrier && is_of_family(a)) {
                    self.surveys_until_return.saturating_sub(1)
                } else {
                    SURVEYS_BEFORE_RETURN
                }
            }
            _ => 0,
        };

        // Without a route that uses it, an address is only a guess.
        let is_confirmed = best.is_lan && survey.sources.contains(&best.ip);
        let record = Record {
            address: Some(best.ip),
            link: first_link.or_else(|| is_confirmed.then(|| best.link.clone())),
        };
        if record != self.record {
            self.record = record;
            self.save();
        }
        Some(best.ip)
    }

    fn save(&self) {
        let json = serde_json::json!(self.record).to_string();
        if let Some(Err(error)) = self.file.as_ref().map(|file| (self.write)(file, &json)) {
            tracing::warn!("cannot save the node's address for the next start: {error}");
        }
    }

    fn best<'a>(&self, survey: &'a Survey) -> Option<&'a LinkAddress> {
        let is_named = |address: &LinkAddress, prefixes: &[&str]| {
            prefixes.iter().any(|name| address.link.starts_with(name))
        };
        let mut all = Vec::from_iter(&survey.addresses);
        all.retain(|a| a.ip.is_ipv6() == self.is_ipv6 && !is_named(a, &POD_LINKS));
        let find = |ip: &IpAddr| all.iter().copied().find(|address| address.ip == *ip);

        let current = self.record.address.as_ref().and_then(find);
        let mut routed = Vec::from_iter(survey.sources.iter().filter_map(find));
        routed.sort_by_key(|address| !address.is_lan);
        let routed = || routed.iter().copied();
        let with_subnet = || all.iter().copied().filter(|address| address.has_subnet);

        // The source of an IPv6 route is often a temporary address, which is replaced daily.
        let stable = current.filter(|_| self.is_ipv6);
        let mut by_rank = stable
            .into_iter()
            .chain(routed())
            .chain(current)
            .chain(with_subnet());
        let at_home = match &self.record.link {
            Some(link) => by_rank.find(|a| a.has_carrier && a.link == *link),
            None => routed().find(|a| a.has_carrier && a.is_lan),
        };
        let working = current.filter(|address| address.has_carrier);
        let is_on_probation = working.is_some() && self.surveys_until_return > 0;

        let leads_elsewhere = |a: &&LinkAddress| {
            let is_of_cluster = self.ranges.iter().any(|range| range.contains(&a.ip));
            a.has_carrier && a.is_lan && !is_of_cluster && !is_named(a, &GUEST_LINKS)
        };
        (at_home.filter(|_| !is_on_probation))
            .or(working)
            .or_else(|| routed().find(|address| address.has_carrier))
            .or(current)
            .or_else(|| routed().next())
            .or_else(|| with_subnet().find(leads_elsewhere))
    }
}

pub(super) fn replace_record(path: &Path, text: &str) -> io::Result<()> {
    luthier_env::replace_file(path, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shows one follower each machine in turn, and compares its choices.
    #[track_caller]
    fn assert_choices(steps: &[(&str, &str)]) {
        let pods = ["10.42.0.0/16".parse().unwrap()];
        let mut follower = Follower::new(false, None).with_ranges(&pods, &[]);
        for (machine, expected) in steps {
            let chosen = follower.adopt(&Survey::of_text(machine));
            let chosen = chosen.map(|ip| ip.to_string()).unwrap_or_default();
            assert_eq!(chosen, *expected, "on `{machine}`");
        }
    }

    #[test]
    fn vpn_is_chosen_only_while_the_first_link_has_no_address() {
        assert_choices(&[
            ("eth1=10.0.1.1 eth0=10.0.0.1*", "10.0.0.1"),
            ("eth0=10.0.0.1 tun0=10.8.0.2*", "10.0.0.1"),
            ("eth0=10.0.0.2 tun0=10.8.0.2*", "10.0.0.2"),
            ("tun0=10.8.0.2*", "10.8.0.2"),
            ("eth0=10.0.0.3 tun0=10.8.0.2*", "10.0.0.3"),
        ]);
    }

    #[test]
    fn node_that_started_under_a_vpn_does_not_return_to_it() {
        assert_choices(&[
            ("eth0=10.0.0.1 tun0=10.8.0.2*", "10.8.0.2"),
            ("eth0=10.0.0.1*", "10.0.0.1"),
            ("eth0=10.0.0.1 tun0=10.8.0.2*", "10.0.0.1"),
        ]);
        assert_choices(&[("tun0=10.8.0.2* eth0=10.0.0.1*", "10.0.0.1")]);
    }

    #[test]
    fn further_address_on_the_link_yields_to_that_of_the_route() {
        assert_choices(&[
            ("eth0=10.0.0.100/ eth0=10.0.0.1*", "10.0.0.1"),
            ("eth0=10.0.0.100/", ""),
            ("eth0=10.0.0.100/ eth0=10.0.0.9", "10.0.0.9"),
            ("eth0=10.0.0.9 eth0=10.0.0.1*", "10.0.0.1"),
        ]);
    }

    #[test]
    fn address_without_a_route_yields_to_a_routed_link_but_not_to_a_tunnel() {
        assert_choices(&[
            ("eth1=10.0.1.1", "10.0.1.1"),
            ("eth1=10.0.1.1 tun0=10.8.0.2*", "10.0.1.1"),
            ("eth1=10.0.1.1 eth0=10.0.0.1*", "10.0.0.1"),
        ]);
    }

    #[test]
    fn node_returns_to_a_flapping_link_only_once_it_stays_up() {
        let down = ("eth0=10.0.0.1! wlan0=10.0.1.1*", "10.0.1.1");
        let up = "eth0=10.0.0.1* wlan0=10.0.1.1";
        let mut steps = vec![(up, "10.0.0.1"), down, (up, "10.0.1.1"), down];
        steps.extend([(up, "10.0.1.1"); SURVEYS_BEFORE_RETURN as usize]);
        steps.push((up, "10.0.0.1"));
        assert_choices(&steps);
    }

    #[test]
    fn link_without_a_carrier_is_left_only_for_another_route() {
        assert_choices(&[
            ("eth0=10.0.0.1* wlan0=10.0.1.1", "10.0.0.1"),
            ("eth0=10.0.0.1*! wlan0=10.0.1.1", "10.0.0.1"),
            ("eth0=10.0.0.1! wlan0=10.0.1.1*", "10.0.1.1"),
        ]);
    }

    #[test]
    fn machine_without_a_route_uses_only_a_link_to_other_machines() {
        let private = "lo=10.1.0.1 tun0=10.8.0.2 docker0=172.17.0.1 mynet=10.42.0.1 \
                       luthier0a=10.52.0.1* eth1=10.0.1.1! eth2=fd00::1*";
        let with_lan = format!("{private} eth0=10.0.0.1");
        assert_choices(&[(private, ""), (&with_lan, "10.0.0.1"), (private, "")]);
    }

    #[test]
    fn choice_survives_a_restart_and_a_damaged_record_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node-address");
        let restart = |is_ipv6| Follower::new(is_ipv6, Some(file.clone()));
        std::fs::write(&file, "{\"address\": 7").unwrap();

        let first = restart(false).adopt(&Survey::of_text("eth0=10.0.0.1*"));

        assert_eq!(first, Some([10, 0, 0, 1].into()));
        let under_vpn = Survey::of_text("eth0=10.0.0.1 tun0=10.8.0.2*");
        assert_eq!(restart(false).choose(&under_vpn), first);
        assert_eq!(restart(false).last(), first);
        assert_eq!(restart(true).last(), None);
    }
}
