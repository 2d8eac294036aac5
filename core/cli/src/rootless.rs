//! Containers without root: the choice to enter a node's namespaces, made before any thread starts.

pub(crate) mod purge;

use crate::{
    Context, Outcome,
    args::{Agent, NetworkKind, Node, RuntimeKind, Server},
    progress::Progress,
};
use luthier_assembly::{DataDir, ErrorKind, worker::BuiltInRuntime};
use luthier_env::Env;
use luthier_rootless::{Namespaces, delegated_cgroup, in_user_scope, is_machine_root};
use std::{env, os::unix::process::CommandExt, path::Path};

/// The reason why an agent, or one of several servers, has no containers without root.
pub(crate) const ONE_NODE: &str = "without root, containers run only on a single server, because \
    other nodes cannot reach its pods";

/// Returns the reason why the flags of a server rule out containers without root.
pub(crate) fn obstacle(args: &Server) -> Option<&'static str> {
    let Server {
        node, clustering, ..
    } = args;
    let mut handlers = node.runtimes.runtime_handler.iter();
    let has_daemon = node.runtimes.daemon().is_some()
        || handlers.any(|(_, runtime)| !matches!(runtime, BuiltInRuntime::Local(_)));

    if clustering.cluster_init || clustering.server.is_some() || args.virtual_ip.is_some() {
        Some(ONE_NODE)
    } else if has_daemon {
        Some("containerd, CRI-O and Docker require root")
    } else if node.network.network == Some(NetworkKind::Macvlan) {
        Some("--network macvlan requires root")
    } else if node.runtime == Some(RuntimeKind::Process) {
        Some("--runtime process runs no containers")
    } else {
        None
    }
}

/// Returns what the machine lacks for the node of this process, other than what the node reports.
pub(crate) fn notes() -> Vec<String> {
    let Some(namespaces) = Namespaces::current() else {
        return Vec::new();
    };
    let lacks = [namespaces.ids().lack().cloned(), delegated_cgroup().err()];
    lacks.iter().flatten().map(ToString::to_string).collect()
}

/// Removes namespaces that this process has created for a node that did not start.
pub(crate) fn abandon(data: &DataDir) {
    if Namespaces::current().is_some_and(Namespaces::is_new)
        && let Err(error) = data.destroy_namespaces()
    {
        warn!("{error}; `luthier down` tries again");
    }
}

/// Fails for root in a directory whose pods are another user's, which root would not find.
pub(crate) fn check_user(data_dir: &Path) -> Outcome {
    if is_machine_root() && is_held(data_dir) {
        let dir = data_dir.display();
        return Err(format!("the node of {dir} runs without root: run this as its user").into());
    }
    Ok(())
}

/// Checks that an agent may run as this user.
pub(crate) fn for_agent(args: &Agent) -> Outcome {
    stay_outside(&args.node, &args.data.data_dir, Some(ONE_NODE))
}

/// Enters the namespaces of a server's node, unless the user, the flags or the machine rule them
/// out.
pub(crate) fn for_server(args: &Server) -> Outcome {
    let dir = &args.data.data_dir;
    let is_held = is_held(dir);
    // A server that has had peers stays as it was.
    let has_peers = !is_held && DataDir::has_own(dir, "peer-address");
    let obstacle = obstacle(args).or(has_peers.then_some(ONE_NODE));
    let is_of_interest = !args.disable_agent || args.node.rootless.is_some();
    if is_machine_root() || args.node.rootless == Some(false) || obstacle.is_some() {
        return stay_outside(&args.node, dir, obstacle.filter(|_| is_of_interest));
    }
    // Without a node, `up` still removes the pods of an earlier one when it ends.
    if args.disable_agent && !is_held {
        return Ok(());
    }

    let program = env::current_exe().context("cannot find this program")?;
    if let Some(mut command) = in_user_scope(program) {
        let error = command.args(env::args_os().skip(1)).exec();
        warn!("cannot move into a scope of the user's systemd: {error}");
    }

    match DataDir::open(dir)?.enter_namespaces() {
        Err(error) if error.kind() == ErrorKind::Forbidden && args.node.rootless.is_none() => {
            note(&error.to_string());
            Ok(())
        }
        entered => Ok(entered.map(drop)?),
    }
}

/// Checks that a node may run as this user, without namespaces. `why` is what rules them out.
fn stay_outside(node: &Node, data_dir: &Path, why: Option<&str>) -> Outcome {
    check_user(data_dir)?;
    if node.rootless == Some(true) {
        let why = why.filter(|_| !is_machine_root());
        return Err(format!("--rootless: {}", why.unwrap_or("this user is root")).into());
    }
    if is_machine_root() {
        return Ok(());
    }

    if is_held(data_dir) {
        return Err(format!(
            "the node of {} may still have containers, and these flags cannot run them: remove \
             them with `luthier down` first",
            data_dir.display()
        )
        .into());
    }
    let is_chosen = node.rootless.is_some() || node.runtime == Some(RuntimeKind::Process);
    why.filter(|_| !is_chosen).into_iter().for_each(note);
    Ok(())
}

/// Takes the node's IDs, because layers keep the owners of their files.
pub(crate) fn for_images(data_dir: &Path) -> Outcome {
    check_user(data_dir)?;
    if is_machine_root() {
        return Ok(());
    }
    let record = DataDir::namespaces_record(data_dir);
    if !is_held(data_dir) || Namespaces::enter_if_held(&record)?.is_none() {
        Namespaces::create(data_dir).context("images need root or a user namespace")?;
    }
    Ok(())
}

fn is_held(data_dir: &Path) -> bool {
    Namespaces::is_held(&DataDir::namespaces_record(data_dir))
}

/// Prints a note before the async runtime exists.
pub(crate) fn note(text: &str) {
    Progress::new(&Env::real()).note(text);
}
