//! `luthier up` and `luthier server`: a control plane and an agent in one process.

use crate::{
    Outcome,
    args::{Cli, Command, Server, Up},
    data_dir::DataDir,
    down,
    machine::shutdown_signal,
    network::KnownRanges,
    node::{Access, Identity, RunningNode},
    progress::Progress,
    server::RunningServer,
};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, runtime::wait::await_condition};
use luthier::{
    core::error_chain,
    env::{Cancel, Env},
    pki::CertificateTemplate,
};
use std::{path::Path, time::Duration};

const SERVICE_EXAMPLE: &str = "  kubectl create deployment web --image=nginx
  kubectl expose deployment web --port 80
  kubectl rollout status deployment/web
  curl $(kubectl get service web -o 'jsonpath={.spec.clusterIP}')
";
const HOST_EXAMPLE: &str = "  kubectl create deployment hello --image=host:/bin/sh -- /bin/sh -c 'while echo hello; do sleep 5; done'
  kubectl logs -f deployment/hello
";

impl Cli {
    /// Returns the arguments of `up`. Panics for any other command.
    pub(crate) fn up(self) -> Up {
        match self.command {
            Some(Command::Up(up)) => up,
            _ => unreachable!("the caller parsed an `up` command line"),
        }
    }
}

/// Runs `luthier up`, which removes its pods on exit unless `--keep` is set.
pub(crate) async fn run(args: Up) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    let data = DataDir::open(&args.server.data.data_dir)?;
    let running = start(&env, &args.server, &data, &shutdown).await?;
    let config = display_path(&running.0.kubeconfig);
    println!(
        "\nThe cluster is ready. In another terminal:\n\n  export KUBECONFIG={config}\n  kubectl get nodes"
    );
    let pod_network = running.1.as_ref().is_some_and(RunningNode::has_pod_network);
    let example = if pod_network {
        SERVICE_EXAMPLE
    } else {
        HOST_EXAMPLE
    };
    println!("{example}");
    println!(
        "Ctrl-C stops the cluster{}.",
        if args.keep {
            "; pods keep running"
        } else {
            " and its pods; the data directory is kept"
        }
    );
    let ended = wait_for_shutdown(&running.0, &shutdown).await;
    println!("\nstopping ...");
    stop(running, !args.keep).await;
    if !args.keep {
        down::purge(&env, &data).await?;
    }
    data.release();
    ended
}

/// Runs `luthier server` until a shutdown signal arrives. Pods keep running afterwards.
pub(crate) async fn serve(args: Server) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    let data = DataDir::open(&args.data.data_dir)?;
    let running = start(&env, &args, &data, &shutdown).await?;
    let ended = wait_for_shutdown(&running.0, &shutdown).await;
    stop(running, false).await;
    data.release();
    ended
}

/// Waits for a shutdown signal. Fails if the store stops first.
async fn wait_for_shutdown(server: &RunningServer, shutdown: &Cancel) -> Outcome {
    luthier::env::select! {
        () = shutdown.cancelled() => Ok(()),
        why = server.store_stopped() => Err(why),
    }
}

async fn start(
    env: &Env,
    args: &Server,
    data: &DataDir,
    shutdown: &Cancel,
) -> Outcome<(RunningServer, Option<RunningNode>)> {
    let progress = Progress::new(env);
    progress.begin("starting the API server");
    let server = luthier::env::select! {
        // Startup may block until the other servers form a quorum.
        () = shutdown.cancelled() => return Err("interrupted before the API server started".to_owned()),
        server = RunningServer::start(env, args, data) => server?,
    };
    progress.done(&format!(
        "the API server is listening at https://{}",
        server.address
    ));
    progress.done(&format!(
        "the administrator's kubeconfig is {}",
        display_path(&server.kubeconfig)
    ));
    if args.disable_agent {
        return Ok((server, None));
    }
    let identity = Identity::of(&args.node);
    progress.begin(format!("starting node {}", identity.name));
    let names = [
        identity.name.clone(),
        identity.address.to_string(),
        "127.0.0.1".to_owned(),
    ];
    let template = CertificateTemplate::kubelet_server(&identity.name, names);
    let serving = server.pki.for_nodes();
    let serving = serving.and_then(|pki| pki.identity("kubelet-serving", &template));
    let user = luthier::apiserver::Identity::new(format!("system:node:{}", identity.name))
        .group("system:nodes");
    let access = Access {
        client: server.cluster.api().client(user),
        authority_pem: server.pki.authority().certificate_pem().to_owned(),
        serving: serving.map_err(|e| error_chain(&e))?,
        api: Some(server.address),
        ranges: KnownRanges::of(&server.settings),
        domain: server.settings.domain.clone(),
    };
    let node = luthier::env::select! {
        () = shutdown.cancelled() => return Ok((server, None)),
        node = RunningNode::start(env, &args.node, &identity, access, data, &progress) => node,
    };
    let node = match node {
        Ok(node) => node,
        Err(e) => {
            server.stop().await;
            return Err(e);
        }
    };
    let nodes = Api::<Node>::all(server.cluster.admin());
    let ready = await_condition(nodes, &identity.name, is_ready);
    let ready = luthier::env::select! {
        () = shutdown.cancelled() => return Ok((server, Some(node))),
        ready = env.timeout(Duration::from_secs(60), ready) => ready,
    };
    match ready {
        Ok(Ok(_)) => progress.done(&format!("node {} is ready", identity.name)),
        _ => {
            progress.note("the node is not ready after 60 s: see `kubectl describe node`");
        }
    }
    Ok((server, Some(node)))
}

async fn stop((server, node): (RunningServer, Option<RunningNode>), stop_pods: bool) {
    if let Some(node) = node {
        node.stop(stop_pods).await;
    }
    server.stop().await;
}

pub(crate) fn is_ready(node: Option<&Node>) -> bool {
    let conditions = node.and_then(|n| n.status.as_ref()?.conditions.as_ref());
    conditions
        .into_iter()
        .flatten()
        .any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Formats `path` relative to the working directory if it is inside it.
fn display_path(path: &Path) -> String {
    let cwd = std::env::current_dir().and_then(|d| d.canonicalize()).ok();
    let short = cwd.and_then(|cwd| {
        path.strip_prefix(cwd)
            .ok()
            .map(|p| format!("./{}", p.display()))
    });
    short.unwrap_or_else(|| path.display().to_string())
}
