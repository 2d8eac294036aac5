//! The completion of a start's command line, by the scope of each flag.
//!
//! An omitted flag of the node is taken from the record of the last start, and any other returns to
//! its default. Each difference from the last start is named. The cluster's flags are left to the
//! server, which compares them with the store.

#[cfg(test)]
mod tests;

use crate::{
    Outcome,
    args::{
        Node, RuntimeKind, Server, StoreKind,
        record::{self, Flags, Record},
        scope::{ALL, Keeper, Scope, Trace},
    },
    cli::{Command, Root},
    config::{find, has_value_name, is_given},
    discovery,
    usage_error::cause,
};
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, parser::ValueSource};
use luthier_assembly::{DataDir, Defaults};
use std::{
    ffi::OsString,
    fs,
    path::{self, Path, PathBuf},
};

/// The flags whose effect outlasts a start, because it is stored in the Node.
const LABEL: &str = "node-label";
const TAINT: &str = "node-taint";

/// Adds the recorded flags and defaults to `cli`, which was parsed from `words` into `matches`.
/// `definition` is that of its subcommand. What a user should know is added to `notes`.
pub(super) fn complete(
    cli: &mut Root,
    definition: &clap::Command,
    mut words: Vec<OsString>,
    mut matches: ArgMatches,
    notes: &mut Vec<String>,
    program: Option<String>,
) -> Outcome {
    let has_api = server_of(cli).is_some();
    let has_node = server_of(cli).is_none_or(|server| !server.disable_agent);
    let Some((node, dir)) = node_of(cli) else {
        return Ok(());
    };
    let defaults = defaults_of(node, &dir)?;
    let mut last = match Record::read(&dir) {
        Err(_) if node.forget_flags.iter().any(|name| name == ALL) => Record::default(),
        read => read?,
    };
    last.check_program(program.as_deref(), &dir)?;
    if !has_api && let Some(urls) = record::servers(&dir)? {
        last.flags.insert("server".to_owned(), vec![urls]);
    }

    let start = Start {
        definition,
        matches: of_subcommand(&matches),
        node,
        has_api,
        has_node,
        defaults,
    };
    let Resolved { record, kept } = start.resolve(&last)?;
    notes.extend(start.differences(&last, &record));

    if !kept.is_empty() {
        notes.push(format!(
            "kept from the last start, until --forget-flags names them: {}",
            record::all_shown(&kept).join(" ")
        ));
        words.extend(record::words(&kept).into_iter().map(OsString::from));
        let parser = discovery::with_found_data_dir(Root::command());
        matches = parser.try_get_matches_from(words).map_err(|e| cause(&e))?;
        *cli = Root::from_arg_matches(&matches).map_err(|e| cause(&e))?;
    }
    if let Some((node, _)) = node_of(cli) {
        node.record = Record { program, ..record };
    }

    if defaults < Defaults::V0_1_1 {
        apply_defaults_of_0_1_0(cli, of_subcommand(&matches));
        notes.push(format!(
            "this data directory keeps the defaults of {defaults}; --defaults {} changes them \
             (docs/operate/defaults.md)",
            Defaults::LATEST
        ));
    }
    notes.extend(server_of(cli).and_then(ignore_peers_in_memory));
    Ok(())
}

/// A command line before its completion.
struct Start<'a> {
    definition: &'a clap::Command,
    matches: &'a ArgMatches,
    node: &'a Node,
    has_api: bool,
    has_node: bool,
    defaults: Defaults,
}

struct Resolved {
    /// The record to save once the start has succeeded.
    record: Record,
    /// The flags to add to the command line.
    kept: Flags,
}

impl Start<'_> {
    fn resolve(&self, last: &Record) -> Outcome<Resolved> {
        let given = self.given()?;
        let mut record = Record {
            flags: given.clone(),
            is_complete: true,
            program: None,
        };
        let mut omitted = last.clone();
        omitted
            .flags
            .retain(|name, _| !given.contains_key(name) && !self.forgets(name));

        let mut kept = Flags::new();
        for (name, values) in &omitted.flags {
            let Some(Scope::Node(keeper)) = self.scope(name) else {
                continue;
            };
            // The flags of a part that does not run stay in the record as they are.
            if self.runs(keeper) && self.rules_out(name, &given, &omitted) {
                continue;
            }
            record.flags.insert(name.clone(), values.clone());
            if self.runs(keeper) && keeper != Keeper::Library {
                kept.insert(name.clone(), values.clone());
            }
        }
        Ok(Resolved { record, kept })
    }

    /// Returns the flags of the command line that are recorded.
    fn given(&self) -> Outcome<Flags> {
        let mut flags = Flags::new();
        let all = self.definition.get_arguments();
        for arg in all.filter(|arg| is_given(self.matches, arg)) {
            let name = arg.get_long().unwrap_or_default();
            let values = match self.scope(name) {
                None | Some(Scope::Cluster | Scope::Start(Trace::Nothing)) => continue,
                Some(Scope::Node(keeper)) if !self.runs(keeper) => continue,
                Some(Scope::Start(Trace::Name)) => Vec::new(),
                Some(_) if !arg.get_action().takes_values() => Vec::new(),
                Some(_) => {
                    let mut values = self.values(arg);
                    values.retain(|item| Scope::of(&format!("{name}={item}")).is_none());
                    if values.is_empty() {
                        continue;
                    }
                    as_recorded(arg, values)?
                }
            };
            flags.insert(name.to_owned(), values);
        }
        Ok(flags)
    }

    /// Returns whether an omitted flag of the node ends, because it would contradict the command
    /// line. A line that is valid alone is thus never refused for it.
    fn rules_out(&self, name: &str, given: &Flags, omitted: &Record) -> bool {
        let node = self.node;
        let value = omitted.value(name).unwrap_or_default();
        let only_programs = node.runtime == Some(RuntimeKind::Process) && !node.runtimes.is_set();
        let fits = |network: &&str| match *network {
            "ptp" | "bridge" => !only_programs,
            "none" => !node.network.is_mesh(),
            _ => !only_programs && !node.network.is_mesh(),
        };
        let network = given.get("network").and_then(|values| values.first());
        let network = network
            .map(String::as_str)
            .or(omitted.value("network").filter(fits));

        match name {
            "network" => network.is_none(),
            "mtu" => matches!(network, Some("cni" | "none")),
            "cni-bin-dir" | "cni-conf-dir" => match network {
                Some("cni") => false,
                Some("none") => true,
                _ => node.runtimes.container_runtime_endpoint.is_none(),
            },
            "nodeport-addresses" => node.network.disable_kube_proxy,
            "host-programs" => only_programs,
            "disable-default-registry-endpoint" => node.runtimes.daemon().is_some(),
            "private-registry" | "resolv-conf" => {
                !value.is_empty() && matches!(fs::exists(value), Ok(false))
            }
            // Containers are then the default, and the flag only makes a start without them fail.
            "rootless" => value == "true" && self.defaults >= Defaults::V0_1_1,
            // The server's record of its datastore is replaced as a whole.
            "datastore-endpoint" | "datastore-cafile" | "datastore-certfile"
            | "datastore-keyfile" => {
                let changes = find(self.definition, "change-setting").map(|arg| self.values(arg));
                given.contains_key("datastore-endpoint")
                    || changes.is_some_and(|all| all.iter().any(|name| name == "datastore"))
            }
            _ => false,
        }
    }

    /// Returns the sentences that name each flag in which `next` differs from `last`.
    fn differences(&self, last: &Record, next: &Record) -> Vec<String> {
        let mut ended = Vec::new();
        let mut changed = Vec::new();
        let mut added = Vec::new();
        let mut of_node = Vec::new();
        for arg in self.definition.get_arguments() {
            let name = arg.get_long().unwrap_or_default();
            let shown = |values: &[String]| record::shown(name, values);
            let (old, new) = (last.flags.get(name), next.flags.get(name));
            if name == LABEL {
                of_node.extend(remaining_labels(old, new));
            }

            match (old, new) {
                _ if old == new || (old.is_none() && !last.is_complete) => {}
                _ if name == TAINT => of_node.push(unapplied_taints(old, new)),
                (_, None) if name == LABEL => {}
                (Some(old), None) if !is_default(arg, old) => ended.push(shown(old)),
                (Some(old), Some(new)) => {
                    changed.push(format!("{} (was {})", shown(new), shown(old)));
                }
                (None, Some(new)) if !is_default(arg, new) => {
                    added.push(shown(new));
                }
                _ => {}
            }
        }

        let lists = [
            ("these flags of the last start no longer apply", ended),
            ("these flags differ from the last start", changed),
            ("these flags are new since the last start", added),
        ];
        let filled = lists.into_iter().filter(|(_, flags)| !flags.is_empty());
        let sentences = filled.map(|(what, flags)| format!("{what}: {}", flags.join(" ")));
        sentences.chain(of_node).collect()
    }

    fn scope(&self, name: &str) -> Option<Scope> {
        let scope = Scope::of(name)?;
        Some(if self.has_api {
            scope
        } else {
            scope.on_agent()
        })
    }

    fn runs(&self, keeper: Keeper) -> bool {
        match keeper {
            Keeper::Agent => self.has_node,
            Keeper::ApiServer => self.has_api,
            Keeper::Library => true,
        }
    }

    fn forgets(&self, name: &str) -> bool {
        let mut named = self.node.forget_flags.iter();
        self.scope(name) != Some(Scope::Node(Keeper::Library))
            && named.any(|one| one == name || one == ALL)
    }

    fn values(&self, arg: &Arg) -> Vec<String> {
        let raw = self.matches.get_raw(arg.get_id().as_str());
        let texts = raw.into_iter().flatten();
        texts
            .map(|text| text.to_string_lossy().into_owned())
            .collect()
    }
}

/// Returns the note on the labels of the last start that this one neither sets nor removes.
fn remaining_labels(old: Option<&Vec<String>>, new: Option<&Vec<String>>) -> Option<String> {
    let key = |label: &String| label.split('=').next().map(str::to_owned);
    let keys = Vec::from_iter(new.into_iter().flatten().map(key));
    let mut remaining = old?.clone();
    remaining.retain(|label| !keys.contains(&key(label)));

    (!remaining.is_empty()).then(|| {
        format!(
            "the Node keeps these labels of the last start until `kubectl label node` removes \
             them: {}",
            record::shown(LABEL, &remaining)
        )
    })
}

/// Returns the note on taints that differ from those of the last start.
fn unapplied_taints(old: Option<&Vec<String>>, new: Option<&Vec<String>>) -> String {
    let [old, new] = [old, new].map(|taints| taints.map_or("none".to_owned(), |all| all.join(",")));
    format!(
        "--{TAINT} is {new} (was {old}), but a Node that exists keeps its taints until `kubectl \
         taint node` changes them"
    )
}

/// Returns the values with absolute paths, or none if an address among them may have a password.
fn as_recorded(arg: &Arg, mut values: Vec<String>) -> Outcome<Vec<String>> {
    let is_address = has_value_name(arg, &["URL", "URLS", "SOCKET", "NAME=RUNTIME"]);
    if is_address && values.iter().any(|value| value.contains(['@', '?'])) {
        return Ok(Vec::new());
    }

    if has_value_name(arg, &["FILE", "DIR", "DIRS", "PATH"]) {
        // `-` is standard output.
        let is_stream = |value: &str| value == "-" && arg.get_long() == Some("audit-log-path");
        for value in values.iter_mut().filter(|v| !v.is_empty() && !is_stream(v)) {
            *value = path::absolute(value.as_str())?.display().to_string();
        }
    }
    Ok(values)
}

fn is_default(arg: &Arg, values: &[String]) -> bool {
    let defaults = arg.get_default_values().iter();
    !values.is_empty()
        && values
            .iter()
            .map(String::as_str)
            .eq(defaults.filter_map(|v| v.to_str()))
}

fn defaults_of(node: &Node, dir: &Path) -> Outcome<Defaults> {
    Ok(match node.defaults {
        Some(given) => given,
        None if DataDir::has_own(dir, "id") || DataDir::has_own(dir, "id-copy") => {
            Defaults::of(dir)?
        }
        // The directory is new, or the start reports why it cannot be opened.
        None => Defaults::LATEST,
    })
}

/// Applies the defaults that the command line decides. The worker applies the others.
fn apply_defaults_of_0_1_0(cli: &mut Root, matches: &ArgMatches) {
    if let Some(server) = server_of(cli) {
        server.proxy_webhooks.get_or_insert(false);
    }
    if let Some((node, _)) = node_of(cli) {
        node.rootless.get_or_insert(false);
        node.inherit_limits.get_or_insert(true);
        if matches.value_source("standard_paths") == Some(ValueSource::DefaultValue) {
            node.standard_paths = false;
        }
    }
}

/// Removes the flags of replication from a server whose store is in memory, and returns a note.
fn ignore_peers_in_memory(server: &mut Server) -> Option<String> {
    let peers = &mut server.clustering;
    let has_peers = peers.cluster_init || peers.server.is_some();
    if server.store != Some(StoreKind::Memory) || !has_peers {
        return None;
    }

    peers.cluster_init = false;
    peers.server = None;
    Some("--store memory cannot be replicated, so --cluster-init and --server are ignored".into())
}

fn server_of(cli: &mut Root) -> Option<&mut Server> {
    match &mut cli.command {
        Command::Up(up) => Some(&mut up.server),
        Command::Server(server) => Some(server),
        Command::Doctor(doctor) => Some(&mut doctor.up.server),
        _ => None,
    }
}

/// Returns the node's flags and its data directory.
fn node_of(cli: &mut Root) -> Option<(&mut Node, PathBuf)> {
    let server = match &mut cli.command {
        Command::Agent(agent) => return Some((&mut agent.node, agent.data.data_dir.clone())),
        Command::Up(up) => &mut up.server,
        Command::Server(server) => server,
        Command::Doctor(doctor) => &mut doctor.up.server,
        _ => return None,
    };
    Some((&mut server.node, server.data.data_dir.clone()))
}

fn of_subcommand(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| inner)
}
