//! The flags of a named cluster's server: the user's, and those that keep it apart from other
//! clusters and other machines.

use crate::{
    Context, Outcome,
    args::Server,
    catalog::{self, Cluster},
    cli::{Command, Root, cluster::Create},
    config::{has_value_name, is_given},
    doctor::ranges::{is_unused, overlap},
    invocation::Invocation,
    own_parts::OwnParts,
    usage_error::cause,
};
use clap::{CommandFactory, parser::ValueSource};
use ipnet::IpNet;
use std::{
    ffi::OsString,
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    path,
};

pub(super) const ANY_API_PORT: &str = "--https-listen-port=0";
/// The variables that describe another cluster, which a named one does not inherit.
pub(super) const FOREIGN_VARIABLES: [&str; 5] = [
    "LUTHIER_CONFIG_FILE",
    "LUTHIER_DATA_DIR",
    "LUTHIER_TOKEN",
    "LUTHIER_TOKEN_FILE",
    "LUTHIER_URL",
];
/// The values of N in the ranges 10.N.0.0/16. 42 and 43 stay free for a cluster without a name.
const RANGE_NUMBERS: Range<u8> = 44..240;
const RANGE_FLAGS: [&str; 2] = ["cluster-cidr", "service-cidr"];

/// Returns the flags to record, or fails if a server would refuse them.
pub(super) fn of_new_cluster(
    cluster: &Cluster,
    args: &Create,
    parts: &OwnParts,
) -> Outcome<Vec<String>> {
    let mut given = args.flags.clone();
    given.extend(args.bind_address.map(|ip| format!("--bind-address={ip}")));
    let mut flags = normalize(&given)?;
    if !has(&flags, "config") {
        // The default file belongs to the machine's service.
        flags.push("--config=/dev/null".to_owned());
    }

    let chosen = with_implied(cluster, &flags, parts)?;
    let is_set = |name: &str| has(&chosen, name);
    let mut defaults = defaults(cluster, &server_of(invocation(cluster, &flags, parts)?));
    // Without root, each node has a network namespace of its own.
    if luthier_rootless::is_machine_root() {
        let missing = RANGE_FLAGS.into_iter().filter(|name| !is_set(name));
        defaults.extend(free_ranges(missing, &chosen)?);
    }
    defaults.retain(|flag| !is_set(name_of(flag)));

    flags.extend(defaults);
    parse(cluster, &flags, parts)?;
    Ok(flags)
}

/// As [`parse`], for an existing cluster, whose files may have moved.
pub(super) fn parse_recorded(
    cluster: &Cluster,
    flags: &[String],
    parts: &OwnParts,
) -> Outcome<Server> {
    parse(cluster, flags, parts).map_err(|why| {
        let record = cluster.record_file();
        format!(
            "{why}\nEach start reads the files that the cluster was created with. Correct them or \
             put them back, or change the cluster's flags in {}",
            record.display()
        )
        .into()
    })
}

/// Returns the settings that the cluster's server takes from `flags` and its configuration file.
fn parse(cluster: &Cluster, flags: &[String], parts: &OwnParts) -> Outcome<Server> {
    let parsed = invocation(cluster, flags, parts)?;
    if parsed.start_faults.is_empty() {
        return Ok(server_of(parsed));
    }
    Err(parsed.start_faults.join("\n").into())
}

fn server_of(parsed: Invocation) -> Server {
    match parsed.cli.command {
        Command::Server(server) => server,
        _ => unreachable!("the command is `server`"),
    }
}

/// Returns `flags`, and those that their configuration file adds.
fn with_implied(cluster: &Cluster, flags: &[String], parts: &OwnParts) -> Outcome<Vec<String>> {
    let mut all = flags.to_vec();
    let implied = invocation(cluster, flags, parts)?.implied;
    all.extend(implied.iter().map(|flag| flag.display().to_string()));
    Ok(all)
}

fn invocation(cluster: &Cluster, flags: &[String], parts: &OwnParts) -> Outcome<Invocation> {
    let mut words = Vec::from(["luthier", "server", "--data-dir"].map(OsString::from));
    words.push(cluster.data_dir().into());
    words.extend(flags.iter().map(OsString::from));
    Ok(Invocation::parse_with_faults(words, parts).map_err(|e| cause(&e))?)
}

fn defaults(cluster: &Cluster, given: &Server) -> Vec<String> {
    let node_ip = given.node.node_ip.first().copied();
    let address = given.bind_address.or(node_ip);
    let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));

    let mut flags = vec![
        format!("--bind-address={address}"),
        format!("--node-name={}", cluster.context_name()),
        ANY_API_PORT.to_owned(),
        "--kubelet-port=0".to_owned(),
        "--peer-port=0".to_owned(),
    ];
    if !address.is_unspecified() {
        flags.push(format!("--node-ip={address}"));
        flags.push("--bind-node-ip".to_owned());
        flags.push("--nodeport-addresses=primary".to_owned());
    }
    if address.is_loopback() {
        // A tunnel's port is open on all addresses.
        flags.push("--flannel-backend=host-gw".to_owned());
    }
    flags
}

/// Gives each of the flags `names` a range that neither the machine nor a named cluster uses.
fn free_ranges<'a>(names: impl Iterator<Item = &'a str>, own: &[String]) -> Outcome<Vec<String>> {
    let mut flags = own.to_vec();
    // A cluster with a damaged record does not start again.
    for other in catalog::all()? {
        let recorded = other.record().unwrap_or_default().flags;
        let implied = with_implied(&other, &recorded, &OwnParts::default());
        flags.extend(implied.unwrap_or(recorded));
    }
    flags.retain(|flag| RANGE_FLAGS.contains(&name_of(flag)));
    let ranges = flags
        .iter()
        .flat_map(|flag| flag.split(['=', ',']))
        .filter_map(|part| part.parse::<IpNet>().ok());
    let taken = Vec::from_iter(ranges);

    let mut free = RANGE_NUMBERS
        .map(|number| IpNet::new_assert(Ipv4Addr::new(10, number, 0, 0).into(), 16))
        .filter(|range| !taken.iter().any(|other| overlap(*range, *other)) && is_unused(*range));
    let mut chosen = Vec::new();
    for name in names {
        let none = || format!("no range in 10.0.0.0/8 is free: pass `-- --{name} CIDR`");
        chosen.push(format!("--{name}={}", free.next().ok_or_else(none)?));
    }
    Ok(chosen)
}

/// Returns flags as `--name=value`, which mean the same in any directory and any later shell.
fn normalize(given: &[String]) -> Outcome<Vec<String>> {
    let mut root = Root::command();
    let words = ["luthier", "server"]
        .into_iter()
        .chain(given.iter().map(String::as_str));
    let all = root
        .try_get_matches_from_mut(words)
        .map_err(|e| cause(&e))?;
    let server = root
        .find_subcommand("server")
        .zip(all.subcommand_matches("server"));
    let (command, matches) = server.expect("the command is `server`");

    let mut flags = Vec::new();
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let name = arg.get_long().unwrap_or_default();
        if name == "help" || !is_given(matches, arg) {
            continue;
        }
        let variable = arg.get_env().unwrap_or_default();
        let is_foreign = FOREIGN_VARIABLES.iter().any(|foreign| variable == *foreign);
        // A secret must not become visible in the process list.
        if matches.value_source(id) == Some(ValueSource::EnvVariable)
            && (is_foreign || arg.is_hide_env_values_set())
        {
            continue;
        }
        match name {
            "data-dir" => {
                let why = "a named cluster has its own directory, whose place XDG_DATA_HOME sets";
                return Err(why).context("--data-dir");
            }
            "write-kubeconfig" => {
                let why = "--kubeconfig names the file that gets a named cluster's context";
                return Err(why).context("--write-kubeconfig");
            }
            _ => {}
        }

        let is_path = has_value_name(arg, &["FILE", "DIR", "DIRS", "PATH"]);
        for value in matches.get_raw(id).into_iter().flatten() {
            flags.push(if !arg.get_action().takes_values() {
                format!("--{name}")
            } else if is_path && !value.is_empty() && value != "-" {
                format!("--{name}={}", path::absolute(value)?.display())
            } else {
                format!("--{name}={}", value.display())
            });
        }
    }
    Ok(flags)
}

fn name_of(flag: &str) -> &str {
    let name = flag.split_once('=').map_or(flag, |(name, _)| name);
    name.trim_start_matches("--")
}

fn has(flags: &[String], name: &str) -> bool {
    flags.iter().any(|flag| name_of(flag) == name)
}
