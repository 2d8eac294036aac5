//! The rules of the table, as an nft script. They depend on the node's primary addresses alone.
//!
//! Everything but the loopback rewrite is in NAT chains, which see only the first packet of a
//! connection. No packet or connection mark is used, and no verdict map grows with the number of
//! services, because the kernel validates all of such a map whenever it gains an element.

use super::elements::{
    FAMILIES, MAX_ENDPOINTS, MAX_EXACT_CLASS, NodeAddresses, Set, first_slot, version,
};
use luthier_net::IpFamily;

/// Each try finds an endpoint with a chance above one half, so that after five an endpoint's
/// share is within 3% of even.
const TRIES_PER_CLASS: usize = 5;
const MAX_AFFINITY_ENTRIES: usize = 65_535;
/// nft needs it to know the type of `ct original proto-dst`.
const HAS_PORTS: &str = "meta l4proto { tcp, udp, sctp }";

/// Returns the script that replaces the table `name` with one whose sets are empty.
pub(super) fn script(name: &str, node: &NodeAddresses, rewrite_loopback: bool) -> String {
    let refuse = ["meta l4proto tcp reject with tcp reset", "reject"];
    let mut body = chain("refuse", refuse.map(str::to_owned));
    for family in FAMILIES {
        let words = Words::of(family);
        body += &words.sets();
        body += &words.destination_chains(node);
        body += &words.source_chains(node);
    }
    body += &base_chains();
    if rewrite_loopback {
        body += &loopback_chains(node);
    }
    format!("add table inet {name}\ndelete table inet {name}\ntable inet {name} {{\n{body}}}\n")
}

/// The nft keywords of one IP family.
struct Words {
    family: IpFamily,
    /// The suffix of its sets and chains.
    v: u8,
    ip: &'static str,
    /// The frontend of a packet before DNAT.
    target: String,
    /// The frontend of a packet after DNAT.
    original: String,
}

impl Words {
    fn of(family: IpFamily) -> Self {
        let ip = match family {
            IpFamily::V4 => "ip",
            IpFamily::V6 => "ip6",
        };
        Self {
            family,
            v: version(family),
            ip,
            target: format!("{ip} daddr . meta l4proto . th dport"),
            original: format!(
                "{HAS_PORTS} ct original {ip} daddr . meta l4proto . ct original proto-dst"
            ),
        }
    }

    fn sets(&self) -> String {
        let Self { v, ip, target, .. } = self;
        let address = format!("ipv{v}_addr");
        let frontend = format!("{address} . inet_proto . inet_service");
        let declare = |set: Set| {
            let (kind, definition) = match set {
                Set::Frontends
                | Set::Refused
                | Set::External
                | Set::LocalPolicy
                | Set::Restricted => ("set", format!("type {frontend}")),
                Set::AllowedSources => (
                    "set",
                    format!("type {frontend} . {address}; flags interval"),
                ),
                Set::Endpoints | Set::LocalEndpoints => (
                    "map",
                    format!("typeof {target} . numgen random mod 2 : {ip} daddr . th dport"),
                ),
                Set::ClusterIps => ("set", format!("type {address}")),
                Set::Hairpin => ("set", format!("type {address} . {address}")),
                Set::PodRanges | Set::OwnPods | Set::RemotePods | Set::ServiceRanges => {
                    ("set", format!("type {address}; flags interval"))
                }
                Set::AffinityTimeouts => ("map", format!("type {frontend} : verdict")),
                Set::Affinity => (
                    "map",
                    format!(
                        "type {frontend} . {address} : {address} . inet_service; \
                         flags dynamic, timeout; size {MAX_AFFINITY_ENTRIES}"
                    ),
                ),
                Set::Stamp => ("set", "type mark".to_owned()),
            };
            format!("  {kind} {} {{ {definition}; }}\n", set.name(self.family))
        };
        let all = Set::DERIVED.into_iter().chain([Set::Affinity]);
        all.map(declare).collect()
    }

    fn destination_chains(&self, node: &NodeAddresses) -> String {
        let Self { v, ip, target, .. } = self;
        let frontend = [
            // For `meta l4proto` in a key of an interval set, nft 1.0.6 emits a byte swap of one
            // byte, which Linux 7.3 rejects.
            format!(
                "{target} @restricted{v} \
                 {ip} daddr . ct protocol . th dport . {ip} saddr != @allowed-sources{v} drop"
            ),
            format!("{target} @refused{v} goto refuse"),
            format!("dnat {ip} to {target} . {ip} saddr map @affinity{v}"),
            format!(
                "{target} @local-policy{v} {ip} saddr != @pod-ranges{v} \
                 fib saddr type != local goto outside{v}"
            ),
        ];
        // A node port is external to the pods of other nodes. Upstream they arrive masqueraded;
        // here they can keep their address. All other frontends are translated on the pod's node.
        let remote_pods = node.routable(self.family).map(|address| {
            format!(
                "{ip} daddr {address} {target} @local-policy{v} {ip} saddr @remote-pods{v} \
                 goto outside{v}"
            )
        });
        // A commit can move the endpoints to a class that the packet has passed, hence twice.
        // Should that fail too, a drop makes the client retransmit.
        let pick = |chain: &str| {
            let jump = format!("jump {chain}{v}");
            [jump.clone(), jump, "drop".to_owned()]
        };
        [
            chain(&format!("pick{v}"), self.pick(Set::Endpoints)),
            chain(&format!("pick-local{v}"), self.pick(Set::LocalEndpoints)),
            chain(&format!("outside{v}"), pick("pick-local")),
            chain(
                &format!("frontend{v}"),
                frontend.into_iter().chain(remote_pods).chain(pick("pick")),
            ),
        ]
        .concat()
    }

    /// A rule whose random slot is not in the map passes the packet on to the next.
    fn pick(&self, map: Set) -> Vec<String> {
        let (ip, target, map) = (self.ip, &self.target, map.name(self.family));
        let rule = |class, slots| {
            let slot = format!("numgen random mod {slots} offset {}", first_slot(class));
            format!("dnat {ip} to {target} . {slot} map @{map}")
        };
        let mut rules = Vec::from_iter((1..=MAX_EXACT_CLASS).map(|class| rule(class, class)));
        let mut class = MAX_EXACT_CLASS;
        while class < MAX_ENDPOINTS {
            class *= 2;
            rules.extend(std::iter::repeat_n(rule(class, class), TRIES_PER_CLASS));
            // The lower half of a class is always full.
            rules.push(rule(class, class / 2));
        }
        rules
    }

    fn remember(&self) -> String {
        format!("{} vmap @affinity-timeouts{}", self.original, self.v)
    }

    fn source_chains(&self, node: &NodeAddresses) -> String {
        let Self {
            v, ip, original, ..
        } = self;
        let masquerade = "masquerade fully-random";
        // A pod that may be on another node must get its reply from here.
        let remote_endpoint = |address| {
            format!(
                "ct original {ip} daddr {address} {ip} saddr @pod-ranges{v} \
                 {ip} saddr != @own-pods{v} {ip} daddr . {ip} daddr != @hairpin{v} {masquerade}"
            )
        };
        let keep_source = node.routable(self.family).map(remote_endpoint);
        let source = [
            self.remember(),
            "oif lo return".to_owned(),
            format!("{ip} saddr . {ip} daddr @hairpin{v} {masquerade}"),
            format!("fib saddr type local {masquerade}"),
            format!("{original} @external{v} {masquerade}"),
            format!("{original} @local-policy{v} goto keep-source{v}"),
            format!("{ip} saddr != @pod-ranges{v} {masquerade}"),
        ];
        chain(&format!("keep-source{v}"), keep_source) + &chain(&format!("source{v}"), source)
    }
}

fn base_chains() -> String {
    let families = FAMILIES.map(Words::of);
    let each = |rule: fn(&Words) -> String| Vec::from_iter(families.iter().map(rule));
    let nat = |name: &str, hook: &str, priority: i32, rules: Vec<String>| {
        let head = format!("type nat hook {hook} priority {priority}");
        chain(name, [head].into_iter().chain(rules))
    };
    let services =
        each(|Words { v, target, .. }| format!("{target} @frontends{v} goto frontend{v}"));
    // A neighbor on the link can address 127.0.0.1 too, and must not reach its node ports.
    let not_loopback = vec!["ip daddr 127.0.0.0/8 return".to_owned()];
    // In chains of their own, which see only what no other table has translated.
    let unclaimed = [
        each(|Words { v, ip, .. }| format!("{ip} daddr @cluster-ips{v} goto refuse")),
        each(|Words { v, ip, .. }| format!("{ip} daddr @service-ranges{v} drop")),
    ]
    .concat();
    let source =
        each(|Words { v, original, .. }| format!("{original} @frontends{v} goto source{v}"));
    [
        nat(
            "prerouting",
            "prerouting",
            -110,
            [not_loopback, services.clone()].concat(),
        ),
        nat("output", "output", -110, services),
        nat("prerouting-unclaimed", "prerouting", -90, unclaimed.clone()),
        nat("output-unclaimed", "output", -90, unclaimed),
        nat("input", "input", 90, each(Words::remember)),
        nat("postrouting", "postrouting", 90, source),
    ]
    .concat()
}

/// Lets the node reach node ports on 127.0.0.1.
///
/// The kernel routes a packet from 127.0.0.1 only through interfaces with `route_localnet`, which
/// would open the node's loopback to its neighbors (CVE-2020-8558), and it routes before SNAT. So
/// the source is replaced before conntrack sees the packet, and restored in replies afterwards.
fn loopback_chains(node: &NodeAddresses) -> String {
    let Some(address) = node.routable(IpFamily::V4).next() else {
        return String::new();
    };
    let target = Words::of(IpFamily::V4).target;
    let on_loopback = "ip daddr 127.0.0.1 ip saddr 127.0.0.1";
    let requests = [
        "type filter hook output priority -300".to_owned(),
        // The ICMP error quotes the packet, and would not find its socket with another source.
        format!("{on_loopback} meta l4proto != tcp {target} @refused4 return"),
        format!("{on_loopback} {target} @frontends4 ip saddr set {address}"),
    ];
    let replies = [
        "type filter hook input priority 200".to_owned(),
        format!(
            "ip saddr 127.0.0.1 ip daddr {address} \
             ip saddr . meta l4proto . th sport @frontends4 ip daddr set 127.0.0.1"
        ),
    ];
    chain("loopback-requests", requests) + &chain("loopback-replies", replies)
}

fn chain(name: &str, rules: impl IntoIterator<Item = String>) -> String {
    let rules = String::from_iter(rules.into_iter().map(|rule| format!("    {rule};\n")));
    format!("  chain {name} {{\n{rules}  }}\n")
}
