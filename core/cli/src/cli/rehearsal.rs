//! The checks that a start would make one after the other, run before anything is created.

use crate::{
    Context, Failure, Outcome, agent,
    args::{Agent, JoinToken, Node, Server, install::Role},
    cli::Command,
    components,
    discovery::LOCAL_DATA_DIR,
    failure::Subject,
    node,
    own_parts::OwnParts,
    server,
};
use luthier_apiserver::node_may_label;
use luthier_assembly::{ControlPlane, ErrorKind, Worker};
use luthier_env::Env;
use luthier_runtime_oci::Registries;
use std::{collections::BTreeSet, fs, io, path::Path};
use tracing::{Dispatch, dispatcher};

impl Command {
    /// Returns the first fault of each part that would start.
    pub(crate) fn rehearse(&self, reads_files: bool, parts: &OwnParts) -> Vec<Failure> {
        // The start itself logs the warnings.
        let checks =
            dispatcher::with_default(&Dispatch::none(), || self.checks(reads_files, parts));
        checks.into_iter().filter_map(Result::err).collect()
    }

    fn checks(&self, reads_files: bool, parts: &OwnParts) -> Vec<Outcome> {
        match self {
            Self::Up(up) => starting_server(&up.server, reads_files, parts),
            Self::Server(args) => starting_server(args, reads_files, parts),
            Self::Agent(args) => starting_agent(args, reads_files),
            Self::Doctor(doctor) => {
                let args = &doctor.up.server;
                if doctor.agent {
                    let mut checks =
                        of_node(&args.node, args.clustering.server.as_deref(), reads_files);
                    checks.extend(of_registration(&args.node, &args.data.data_dir));
                    checks
                } else {
                    of_server(args, is_new(args), reads_files, parts)
                }
            }
            // A service may be installed before its files, and has another default directory.
            Self::Install(install) => match &install.role {
                Role::Server(args) => {
                    let has_own_dir = args.data.data_dir != Path::new(LOCAL_DATA_DIR);
                    of_server(args, has_own_dir && is_new(args), false, parts)
                }
                Role::Agent(args) => of_node(&args.node, args.server.as_deref(), false),
            },
            _ => Vec::new(),
        }
    }
}

fn starting_server(args: &Server, reads_files: bool, parts: &OwnParts) -> Vec<Outcome> {
    let mut checks = of_server(args, is_new(args), reads_files, parts);
    if args.clustering.server.is_some() && is_new(args) {
        checks.push(check_token(&args.clustering.token));
    }
    checks
}

fn starting_agent(args: &Agent, reads_files: bool) -> Vec<Outcome> {
    let mut checks = of_node(&args.node, args.server.as_deref(), reads_files);
    checks.extend(of_registration(&args.node, &args.data.data_dir));
    if args.server.is_some() && lacks(&args.data.data_dir, "pki") {
        checks.push(check_token(&args.token));
    }
    checks
}

fn of_server(args: &Server, is_new: bool, reads_files: bool, parts: &OwnParts) -> Vec<Outcome> {
    let env = Env::real();
    let builder = ControlPlane::builder(env.clone()).data_dir(args.data.data_dir.clone());
    let builder = server::with_values(builder, args, parts);
    let mut checks = vec![builder.and_then(|b| b.check(is_new, reads_files).map_err(of_builder))];
    checks.push(check_advertised(args));

    if reads_files {
        let access = args.access.to_access(&[]).check(&env);
        checks.push(access.map_err(|error| {
            let input = Subject::Input(error.subject().to_owned());
            Failure::from(error).about(input)
        }));
        let scheduler = components::scheduler_config(args.scheduler_config.as_deref(), parts);
        checks.push(scheduler.map(drop).of_flag("scheduler-config"));
    }
    if !args.disable_agent {
        checks.extend(of_node(&args.node, None, reads_files));
        if is_new {
            checks.extend(of_registration(&args.node, &args.data.data_dir));
        }
    }
    checks
}

fn of_node(args: &Node, servers: Option<&str>, reads_files: bool) -> Vec<Outcome> {
    let mut builder = Worker::builder(Env::real());
    if let Some(urls) = servers {
        builder = builder.join(urls);
    }
    let builder = check_handlers(args).and_then(|()| node::with_values(builder, args));
    let mut checks = vec![builder.and_then(|b| b.check().map_err(of_builder))];

    if reads_files && let Some(file) = &args.registry.private_registry {
        checks.push(Registries::load(file).map(drop).of_flag("private-registry"));
    }
    checks
}

/// Converts the error of a builder's check, which concerns a join only for its URLs.
fn of_builder(error: luthier_assembly::Error) -> Failure {
    match error.kind() {
        ErrorKind::Join => Failure::from(error).about(Subject::flag("server")),
        _ => error.into(),
    }
}

/// Checks the runtimes by themselves, because the library's errors have no term for a handler.
fn check_handlers(args: &Node) -> Outcome {
    let mut builder = Worker::builder(Env::real());
    if let Some(daemon) = args.runtimes.daemon() {
        builder = builder.with_built_in_runtime(daemon);
    }
    for (name, runtime) in &args.runtimes.runtime_handler {
        builder = builder.with_built_in_handler(name, runtime.clone());
    }
    builder.check().of_flag("runtime-handler")
}

/// Checks what the API would refuse in a new Node. An existing one may have such a label already.
fn of_registration(args: &Node, data_dir: &Path) -> Vec<Outcome> {
    let is_unused = match fs::read_dir(data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_unused {
        return Vec::new();
    }

    let mut faults = Vec::new();
    for text in &args.node_label {
        if node::label(text).is_ok_and(|(key, _)| !node_may_label(key)) {
            let why = format!(
                "--node-label {text} is reserved, so a node may not set it: use `kubectl label node`"
            );
            faults.push(Failure::from(why).about(Subject::item("node-label", text)));
        }
    }
    let mut seen = BTreeSet::new();
    for text in &args.node_taint {
        if node::taint(text).is_ok_and(|taint| !seen.insert((taint.key, taint.effect))) {
            let why = format!("--node-taint {text} has the key and the effect of another");
            faults.push(Failure::from(why).about(Subject::item("node-taint", text)));
        }
    }
    faults.into_iter().map(Err).collect()
}

fn check_advertised(args: &Server) -> Outcome {
    let is_of_node =
        server::bind_address(args).is_unspecified() && args.node.node_external_ip.is_empty();
    let (flag, ip) = match (args.advertise_address, args.node.node_ip.first()) {
        (Some(ip), _) => ("advertise-address", ip),
        (None, Some(ip)) if is_of_node => ("node-ip", *ip),
        _ => return Ok(()),
    };
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(format!("--{flag} is {ip}: expected a unicast address")).of_flag(flag);
    }
    Ok(())
}

fn check_token(args: &JoinToken) -> Outcome {
    match (&args.token, &args.token_file) {
        (None, None) => Err(Failure::of(
            &["server", "token", "token-file"],
            "--server requires --token or --token-file at the first start: \
            `luthier token create` prints an agent's, and `luthier member add` a server's",
        )),
        // A pipe can be read only once.
        (_, Some(file)) if file.exists() && !file.is_file() => Ok(()),
        (_, Some(_)) => agent::token(args).map(drop).of_flag("token-file"),
        (Some(_), None) => agent::token(args)
            .map(drop)
            .context("--token")
            .of_flag("token"),
    }
}

/// Returns whether the server's directory has neither a store nor the record of an external one.
fn is_new(args: &Server) -> bool {
    lacks(&args.data.data_dir, "store") && lacks(&args.data.data_dir, "datastore")
}

fn lacks(data_dir: &Path, name: &str) -> bool {
    matches!(data_dir.join(name).try_exists(), Ok(false))
}
