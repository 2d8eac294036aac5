//! Turns directives into a [`Customization`]. What is not supported is an error.

use super::{
    Block, Customization, Forward, Texts, is_in_any,
    rewrite::Rule,
    syntax::{self, CustomizationError, Directive, Parsed},
};
use crate::forward::{
    MAX_LOOKUPS, Policy,
    resolv_conf::{MAX_NAME_SERVERS, name_server},
};
use hickory_proto::rr::Name;
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

/// The size of a ConfigMap.
const MAX_TEXT_BYTES: usize = 1 << 20;
const MAX_HOST_ENTRIES: usize = 10_000;
const MAX_ZONES: usize = 1000;
const MAX_REWRITES: usize = 1000;
const MAX_REGEXES: usize = 200;
const MAX_WARNINGS: usize = 5;
/// The TTL that a host entry has behind the `cache 30` of k3s and AKS.
const DEFAULT_HOST_TTL_SECONDS: u32 = 30;
const DNS_PORT: u16 = 53;

/// The places at which CoreDNS finds the ConfigMap's keys as files.
const KEY_DIRECTORIES: [&str; 2] = ["/etc/coredns/custom/", "custom/"];
/// Files that are named only so that zones can follow. The first is that of CoreDNS's own pod.
const EMPTY_HOSTS_FILES: [&str; 2] = ["/etc/hosts", "/dev/null"];

pub(super) fn parse(texts: &Texts, origin: &Name, own: &[IpAddr]) -> Parsed<Customization> {
    check_size(texts)?;
    let mut parser = Parser {
        texts,
        origin,
        own,
        unread: texts.keys().map(String::as_str).collect(),
        counts: Counts::default(),
        result: Customization::default(),
    };

    // The zones come first, because they decide which directives a name reaches.
    let servers = parser.read_keys(".server")?;
    let mut zones = vec![];
    for (index, server) in servers.iter().enumerate() {
        zones.push(parser.declare_zones(server, index)?);
    }
    for (index, (server, zones)) in servers.iter().zip(&zones).enumerate() {
        let directives = server.block.as_deref().unwrap_or_default();
        let block = parser.block(directives, zones, Some(index))?;
        parser.result.servers.push(block);
    }

    let overrides = parser.read_keys(".override")?;
    parser.result.overrides = parser.block(&overrides, &[Name::root()], None)?;

    for key in &parser.unread {
        let cause = "a key ends in `.override` or `.server`, or is the file of a `hosts` directive";
        let unused = CustomizationError::new(key, None, cause);
        // If no key is read, a misnamed one would undo the last valid version.
        if parser.unread.len() == texts.len() {
            return Err(unused);
        }
        parser.result.warnings.push(unused);
    }
    parser.result.warnings.truncate(MAX_WARNINGS);
    Ok(parser.result)
}

fn check_size(texts: &Texts) -> Parsed<()> {
    let mut bytes = 0;
    for (key, text) in texts {
        bytes += text.len();
        if bytes > MAX_TEXT_BYTES {
            let cause = format!("the texts together exceed {MAX_TEXT_BYTES} bytes");
            return Err(CustomizationError::new(key, None, cause));
        }
    }
    Ok(())
}

struct Parser<'a> {
    texts: &'a Texts,
    origin: &'a Name,
    /// The addresses of the cluster DNS.
    own: &'a [IpAddr],
    unread: BTreeSet<&'a str>,
    counts: Counts,
    result: Customization,
}

#[derive(Default)]
struct Counts {
    host_entries: usize,
    zones: usize,
    rewrites: usize,
    regexes: usize,
}

impl<'a> Parser<'a> {
    /// Returns the directives of all keys that end in `suffix`, in the order of the keys.
    fn read_keys(&mut self, suffix: &str) -> Parsed<Vec<Directive<'a>>> {
        let mut directives = vec![];
        for (key, text) in self.texts.iter().filter(|(key, _)| key.ends_with(suffix)) {
            self.unread.remove(key.as_str());
            directives.extend(syntax::parse(key, text)?);
        }
        Ok(directives)
    }

    /// Assigns the zones in the first line of a server block to that block.
    fn declare_zones(&mut self, server: &Directive, index: usize) -> Parsed<Vec<Name>> {
        if server.block.is_none() || matches!(server.name, "hosts" | "rewrite" | "forward") {
            return Err(server.error(format!(
                "`{}` is not a server block such as `example.org {{ ... }}`; directives for all \
                 names belong in a key that ends in `.override`",
                server.text()
            )));
        }

        let mut zones = vec![];
        for word in server.words() {
            let word = without_scheme(server, word.trim_end_matches(','))?;
            let (zone, port) = word.rsplit_once(':').unwrap_or((word, "53"));
            if port.parse() != Ok(DNS_PORT) {
                return Err(server.error(format!("`{word}`: only port {DNS_PORT} is served")));
            }

            let zone = self.outside_zone(server, zone)?;
            if zone.is_root() {
                let cause = "directives for the zone `.` belong in a key that ends in `.override`";
                return Err(server.error(cause));
            }
            let former = self.result.zones.insert(zone.clone(), Some(index));
            if former.is_some() {
                return Err(server.error(format!("the zone {zone} has a server block already")));
            }
            zones.push(zone);
        }
        self.result.zones.insert(self.origin.clone(), None);
        Ok(zones)
    }

    /// Parses the directives of the server block with the index `server`, or the overrides.
    fn block(
        &mut self,
        directives: &[Directive],
        zones: &[Name],
        server: Option<usize>,
    ) -> Parsed<Block> {
        let mut block = Block::default();
        for directive in directives {
            match directive.name {
                "hosts" => self.hosts(directive, zones, &mut block)?,
                "rewrite" => self.rewrite(directive, server, &mut block)?,
                "forward" => self.forward(directive, server, &mut block)?,
                _ => setting(directive, &mut block)?,
            }
        }
        Ok(block)
    }

    /// Parses `hosts [FILE [ZONES...]] { ... }`.
    fn hosts(&mut self, directive: &Directive, zones: &[Name], block: &mut Block) -> Parsed<()> {
        let from_file = match directive.arguments.first() {
            Some(file) => self.read_hosts_file(directive, file)?,
            None => vec![],
        };
        let zones = match directive.arguments.get(1..) {
            None | Some([]) => zones.to_vec(),
            Some(words) => self.zones(directive, words)?,
        };

        let mut entries = Vec::from_iter(&from_file);
        let mut ttl_seconds = DEFAULT_HOST_TTL_SECONDS;
        let mut has_reverse = true;
        let mut open = vec![];
        for option in directive.options()? {
            match (option.name, &option.arguments[..]) {
                ("fallthrough", []) => open.push(Name::root()),
                ("fallthrough", words) => open.extend(self.zones(option, words)?),
                ("ttl", [word]) => ttl_seconds = seconds(option, word)?,
                ("no_reverse", []) => has_reverse = false,
                // A change takes effect at once.
                ("reload", [_]) => {}
                _ => entries.push(option),
            }
        }

        for entry in entries {
            let (address, names) = host_entry(entry, &zones)?;
            self.counts.host_entries += names.len();
            check_count(
                entry,
                self.counts.host_entries,
                MAX_HOST_ENTRIES,
                "host names",
            )?;
            for name in names {
                let hosts = &mut self.result.hosts;
                hosts.add(name, address, ttl_seconds, has_reverse);
            }
        }

        for zone in zones.into_iter().filter(|zone| !is_in_any(&open, zone)) {
            if zone.is_root() {
                let cause = "add a line `fallthrough` to `hosts`, or no other name would resolve";
                return Err(directive.error(cause));
            }
            block.closed.insert(zone, open.clone());
        }
        Ok(())
    }

    fn read_hosts_file(&mut self, directive: &Directive, file: &str) -> Parsed<Vec<Directive<'a>>> {
        if EMPTY_HOSTS_FILES.contains(&file) {
            return Ok(vec![]);
        }

        let key = KEY_DIRECTORIES.iter().find_map(|d| file.strip_prefix(d));
        let Some((key, text)) = self.texts.get_key_value(key.unwrap_or(file)) else {
            // CoreDNS also warns, and serves the other entries.
            self.result.warnings.push(directive.error(format!(
                "the hosts file `{file}` does not exist; name a key as /etc/coredns/custom/KEY, \
                 or put the entries in a block"
            )));
            return Ok(vec![]);
        };
        // Parsing is then linear in the size of the texts.
        if !self.unread.remove(key.as_str()) {
            return Err(directive.error(format!("the key {key} is in use already")));
        }
        syntax::parse(key, text)
    }

    fn rewrite(
        &mut self,
        directive: &Directive,
        server: Option<usize>,
        block: &mut Block,
    ) -> Parsed<()> {
        let rule = Rule::parse(directive)?;
        self.counts.rewrites += 1;
        self.counts.regexes += rule.count_regexes();
        check_count(directive, self.counts.rewrites, MAX_REWRITES, "rewrites")?;
        check_count(directive, self.counts.regexes, MAX_REGEXES, "regexes")?;

        // After `continue`, a rule may see any name.
        let sees_asked_name = !block.rewrites.iter().any(|earlier| earlier.continues);
        if let Some(name) = rule.exact_name().filter(|_| sees_asked_name) {
            self.check_reached(directive, &name, server)?;
        }
        block.rewrites.push(rule);
        Ok(())
    }

    /// Parses `forward ZONE SERVERS... { ... }`.
    fn forward(
        &mut self,
        directive: &Directive,
        server: Option<usize>,
        block: &mut Block,
    ) -> Parsed<()> {
        let (zone, upstreams) = match &directive.arguments[..] {
            [] | [_] => return Err(directive.error("expected `forward ZONE ADDRESS...`")),
            [zone, "/etc/resolv.conf"] => (zone, None),
            [zone, words @ ..] => (zone, Some(self.upstreams(directive, words)?)),
        };
        let zone = self.outside_zone(directive, zone)?;
        if server.is_none() {
            self.check_reached(directive, &zone, None)?;
        }

        let mut except = vec![];
        let mut policy = Policy::default();
        let mut is_tcp_forced = false;
        let is_above_limit = |word: &str| word.parse().is_ok_and(|n: usize| n >= MAX_LOOKUPS);
        for option in directive.options()? {
            match (option.name, &option.arguments[..]) {
                ("except", words @ [_, ..]) => except.extend(self.zones(option, words)?),
                ("policy", ["sequential"]) => policy = Policy::Sequential,
                ("policy", ["random"]) => policy = Policy::Random,
                ("policy", ["round_robin"]) => policy = Policy::RoundRobin,
                ("force_tcp", []) => is_tcp_forced = true,
                // The forwarder judges health by its lookups, so there is no probe to configure.
                ("health_check", words) if is_health_check(words) => {}
                // These ask for what the forwarder does unless TCP is forced, or always.
                ("prefer_udp", []) => {}
                ("max_concurrent", [word]) if is_above_limit(word) => {}
                _ => {
                    let text = option.text();
                    return Err(option.error(format!("`{text}` is not supported in `forward`")));
                }
            }
        }

        let forward = Forward {
            upstreams,
            except,
            policy,
            is_tcp_forced,
        };
        if block.forwards.insert(zone.clone(), forward).is_some() {
            return Err(directive.error(format!("the zone {zone} is forwarded already")));
        }
        Ok(())
    }

    fn upstreams(&self, directive: &Directive, words: &[&str]) -> Parsed<Arc<[SocketAddr]>> {
        check_count(directive, words.len(), MAX_NAME_SERVERS, "name servers")?;
        let mut upstreams = vec![];
        for word in words {
            let upstream = name_server(without_scheme(directive, word)?);
            let upstream = upstream.map_err(|cause| directive.error(cause))?;
            if upstream.port() == 0 {
                return Err(directive.error(format!("`{word}` has the port 0")));
            }
            if self.is_cluster_dns(upstream) {
                return Err(directive.error(format!(
                    "`{word}` stands for the cluster DNS itself, which would be a loop; a name in \
                     the cluster resolves without `forward`"
                )));
            }
            if !upstreams.contains(&upstream) {
                upstreams.push(upstream);
            }
        }
        Ok(upstreams.into())
    }

    /// In a text for CoreDNS, port 53 of localhost means that server too.
    fn is_cluster_dns(&self, upstream: SocketAddr) -> bool {
        let ip = upstream.ip().to_canonical();
        let is_local =
            ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
        self.own.contains(&ip) || (is_local && upstream.port() == DNS_PORT)
    }

    /// Fails unless the queries for `name` arrive at the block of `server`.
    fn check_reached(
        &self,
        directive: &Directive,
        name: &Name,
        server: Option<usize>,
    ) -> Parsed<()> {
        let place = match self.result.server_of(name) {
            found if found == server => return Ok(()),
            Some(_) => "the server block that has its zone",
            None => "a key that ends in `.override`",
        };
        let cause = format!("queries for {name} never reach this line; move it to {place}");
        Err(directive.error(cause))
    }

    /// Parses a zone that is to be served by others.
    fn outside_zone(&mut self, directive: &Directive, word: &str) -> Parsed<Name> {
        let zone = self.zone(directive, word)?;
        if self.origin.zone_of(&zone) {
            let cause = format!("{zone} is in the cluster domain, which is never forwarded");
            return Err(directive.error(cause));
        }
        Ok(zone)
    }

    fn zones(&mut self, directive: &Directive, words: &[&str]) -> Parsed<Vec<Name>> {
        words
            .iter()
            .map(|word| self.zone(directive, word))
            .collect()
    }

    fn zone(&mut self, directive: &Directive, word: &str) -> Parsed<Name> {
        self.counts.zones += 1;
        check_count(directive, self.counts.zones, MAX_ZONES, "zones")?;
        if word.contains('/') {
            let cause = format!("`{word}` is not a zone; write a range as in `10.in-addr.arpa`");
            return Err(directive.error(cause));
        }
        if word == "." {
            return Ok(Name::root());
        }
        directive.parse_name(word)
    }
}

/// Parses a directive that has neither names nor addresses.
fn setting(directive: &Directive, block: &mut Block) -> Parsed<()> {
    match (directive.name, &directive.arguments[..]) {
        ("cache", [word]) => block.max_ttl_seconds = Some(seconds(directive, word)?),
        ("log", []) => block.logs_queries = true,
        ("loadbalance", [] | ["round_robin"]) => block.rotates_addresses = true,
        // The server always caches, logs failed lookups, ends loops and follows changes.
        ("cache" | "errors" | "loop", []) | ("reload", [] | [_]) => {}
        ("cache" | "errors" | "loop" | "reload" | "log" | "loadbalance", _) => {
            let text = directive.text();
            return Err(directive.error(format!("the arguments in `{text}` are not supported")));
        }
        (name, _) if name.contains('.') => {
            return Err(directive.error(format!(
                "`{name}` is not a directive; a host entry belongs in `hosts {{ ... }}`, and a \
                 server block at the top of a key that ends in `.server`"
            )));
        }
        (name, _) => {
            return Err(directive.error(format!(
                "`{name}` is not supported; the directives are hosts, rewrite, forward, cache, \
                 loadbalance, log, errors, loop and reload"
            )));
        }
    }
    directive.reject_block()
}

/// Returns whether `words` have the form `DURATION [no_rec] [domain NAME]`.
fn is_health_check(words: &[&str]) -> bool {
    let [interval, options @ ..] = words else {
        return false;
    };
    interval.starts_with(|c: char| c.is_ascii_digit())
        && matches!(
            options,
            [] | ["no_rec"] | ["domain", _] | ["no_rec", "domain", _] | ["domain", _, "no_rec"]
        )
}

/// Parses `ADDRESS NAME...`, whose names must be in one of `zones`.
fn host_entry(entry: &Directive, zones: &[Name]) -> Parsed<(IpAddr, Vec<Name>)> {
    entry.reject_block()?;
    let address = entry.name.parse::<IpAddr>().ok();
    let Some(address) = address.filter(|_| !entry.arguments.is_empty()) else {
        let cause = format!("`{}` is not an IP address followed by names", entry.text());
        return Err(entry.error(cause));
    };

    let mut names = vec![];
    for word in &entry.arguments {
        // Both are valid names, and appear here when lines have been joined.
        if *word == "fallthrough" || word.parse::<IpAddr>().is_ok() {
            return Err(entry.error(format!("`{word}` must begin a line of its own")));
        }
        let name = entry.parse_name(word)?;
        if !is_in_any(zones, &name) {
            return Err(entry.error(format!("{name} is outside the zones of this block")));
        }
        names.push(name);
    }
    Ok((address.to_canonical(), names))
}

fn without_scheme<'w>(directive: &Directive, word: &'w str) -> Parsed<&'w str> {
    match word.split_once("://") {
        None => Ok(word),
        Some(("dns", rest)) => Ok(rest),
        Some((scheme, _)) => Err(directive.error(format!("`{scheme}://` is not supported"))),
    }
}

fn seconds(directive: &Directive, word: &str) -> Parsed<u32> {
    match word.parse::<u16>() {
        Ok(seconds @ 1..) => Ok(seconds.into()),
        _ => Err(directive.error(format!(
            "`{word}` is not a number of seconds from 1 to 65535"
        ))),
    }
}

fn check_count(directive: &Directive, count: usize, limit: usize, what: &str) -> Parsed<()> {
    if count > limit {
        return Err(directive.error(format!("there are more than {limit} {what}")));
    }
    Ok(())
}
