//! The completion of a start's command line from its data directory.

use crate::{
    Outcome,
    args::node_flags::{ADMISSION_PLUGINS, NodeFlags},
    args::{Node, Server, StoreKind},
    cli::{Cli, Command},
    discovery,
    usage_error::cause,
};
use clap::{ArgMatches, CommandFactory, FromArgMatches, parser::ValueSource};
use luthier::{DataDir, Defaults};
use std::{ffi::OsString, path::PathBuf};

/// Adds the recorded flags and defaults to `cli`, which was parsed from `words` into `matches`.
/// `definition` is that of its subcommand. What a user should know is added to `notes`.
pub(super) fn complete(
    cli: &mut Cli,
    definition: &clap::Command,
    mut words: Vec<OsString>,
    mut matches: ArgMatches,
    notes: &mut Vec<String>,
) -> Outcome {
    let has_api = server_of(cli).is_some();
    let has_node = server_of(cli).is_none_or(|server| !server.disable_agent);
    let Some((node, dir)) = node_of(cli) else {
        return Ok(());
    };
    let defaults = match node.defaults {
        Some(given) => given,
        None if DataDir::has_own(&dir, "id") || DataDir::has_own(&dir, "id-copy") => {
            Defaults::of(&dir)?
        }
        // The directory is new, or the start reports why it cannot be opened.
        None => Defaults::LATEST,
    };

    // The flags of a part that does not run stay in the record as they are.
    let is_unused = |name: &str| match name {
        ADMISSION_PLUGINS => !has_api,
        _ => !has_node,
    };
    let given = NodeFlags::given(definition, of_subcommand(&matches))?;
    let mut recorded = NodeFlags::read(&dir, &node.forget_flags)?;
    let unused = recorded.take(is_unused);
    if defaults >= Defaults::V0_1_1 {
        // Containers are then the default, and the flag only makes a start without them fail.
        recorded.forget_value("rootless", "true");
    }
    let (kept, ended) = recorded.omitted(&given, node);
    let ended = ended.words().join(" ");
    if !ended.is_empty() {
        notes.push(format!(
            "these flags of the last start no longer apply: {ended}"
        ));
    }

    let kept = kept.words();
    if !kept.is_empty() {
        notes.push(format!(
            "kept from the last start, until --forget-flags names them: {}",
            kept.join(" ")
        ));
        words.extend(kept.into_iter().map(OsString::from));
        let parser = discovery::with_found_data_dir(Cli::command());
        matches = parser.try_get_matches_from(words).map_err(|e| cause(&e))?;
        *cli = Cli::from_arg_matches(&matches).map_err(|e| cause(&e))?;
    }

    let matches = of_subcommand(&matches);
    if let Some((node, _)) = node_of(cli) {
        node.flags = NodeFlags::given(definition, matches)?;
        node.flags.take(is_unused);
        node.flags.extend(unused);
    }
    if defaults < Defaults::V0_1_1 {
        apply_defaults_of_0_1_0(cli, matches);
        notes.push(format!(
            "this data directory keeps the defaults of {defaults}; --defaults {} changes them \
             (docs/operate/defaults.md)",
            Defaults::LATEST
        ));
    }
    notes.extend(server_of(cli).and_then(ignore_peers_in_memory));
    Ok(())
}

/// Applies the defaults that the command line decides. The worker applies the others.
fn apply_defaults_of_0_1_0(cli: &mut Cli, matches: &ArgMatches) {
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

fn server_of(cli: &mut Cli) -> Option<&mut Server> {
    match &mut cli.command {
        Command::Up(up) => Some(&mut up.server),
        Command::Server(server) => Some(server),
        Command::Doctor(doctor) => Some(&mut doctor.up.server),
        _ => None,
    }
}

/// Returns the node's flags and its data directory.
fn node_of(cli: &mut Cli) -> Option<(&mut Node, PathBuf)> {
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
