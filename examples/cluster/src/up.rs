//! `luthier up` and `luthier server`: a master that is a worker too.

use crate::{
    Outcome,
    args::{Cli, Command, Server, Up},
    data_dir::DataDir,
    down,
    machine::asked_to_end,
    master::Master,
    network::KnownRanges,
    progress::Progress,
    worker::{Access, Identity, Worker},
};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, runtime::wait::await_condition};
use luthier::{
    env::{Cancel, Env},
    pki::Template,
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
    /// The arguments of `up`, of a command line that has it.
    pub(crate) fn up(self) -> Up {
        match self.command {
            Some(Command::Up(up)) => up,
            _ => unreachable!("this command line is ours"),
        }
    }
}

/// A cluster in this terminal.
pub(crate) async fn run(args: Up) -> Outcome {
    let env = Env::real();
    let asked = asked_to_end(&env);
    let data = DataDir::open(&args.server.data.data_dir)?;
    let running = start(&env, &args.server, &data, &asked).await?;
    let config = shown(&running.0.kubeconfig);
    println!(
        "\nThe cluster is ready. In another terminal:\n\n  export KUBECONFIG={config}\n  kubectl get nodes"
    );
    let pod_network = running.1.as_ref().is_some_and(Worker::has_pod_network);
    let example = if pod_network {
        SERVICE_EXAMPLE
    } else {
        HOST_EXAMPLE
    };
    println!("{example}");
    println!(
        "Ctrl-C ends it{}.",
        if args.keep {
            "; pods go on"
        } else {
            " and its pods; the data stay"
        }
    );
    let ended = until_ended(&running.0, &asked).await;
    println!("\nending ...");
    stop(running, !args.keep).await;
    if !args.keep {
        down::purge(&env, &data).await?;
    }
    data.release();
    ended
}

/// A master until it is told to end. What runs goes on.
pub(crate) async fn serve(args: Server) -> Outcome {
    let env = Env::real();
    let asked = asked_to_end(&env);
    let data = DataDir::open(&args.data.data_dir)?;
    let running = start(&env, &args, &data, &asked).await?;
    let ended = until_ended(&running.0, &asked).await;
    stop(running, false).await;
    data.release();
    ended
}

/// Waits until the end is asked for, or fails when the store stops before.
async fn until_ended(master: &Master, asked: &Cancel) -> Outcome {
    luthier::env::select! {
        () = asked.cancelled() => Ok(()),
        why = master.lost() => Err(why),
    }
}

async fn start(
    env: &Env,
    args: &Server,
    data: &DataDir,
    asked: &Cancel,
) -> Outcome<(Master, Option<Worker>)> {
    let progress = Progress::new(env);
    progress.begin("starting the API");
    let master = luthier::env::select! {
        // it may wait for other masters
        () = asked.cancelled() => return Err("ended before the API was there".to_owned()),
        master = Master::start(env, args, data) => master?,
    };
    progress.done(&format!("the API answers at https://{}", master.address));
    progress.done(&format!(
        "an administrator's way in is {}",
        shown(&master.kubeconfig)
    ));
    if args.disable_agent {
        return Ok((master, None));
    }
    let identity = Identity::of(&args.node);
    progress.begin(format!("starting node {}", identity.name));
    let names = [
        identity.name.clone(),
        identity.address.to_string(),
        "127.0.0.1".to_owned(),
    ];
    let template = Template::kubelet_server(&identity.name, names);
    let serving = master.pki.for_nodes();
    let serving = serving.and_then(|pki| pki.identity("kubelet-serving", &template));
    let user = luthier::apiserver::Identity::new(format!("system:node:{}", identity.name))
        .group("system:nodes");
    let access = Access {
        client: master.cluster.api().client(user),
        authority_pem: master.pki.authority().certificate_pem().to_owned(),
        serving: serving.map_err(|e| e.to_string())?,
        api: Some(master.address),
        ranges: KnownRanges::of(&master.settings),
        domain: master.settings.domain.clone(),
    };
    let worker = luthier::env::select! {
        () = asked.cancelled() => return Ok((master, None)),
        worker = Worker::start(env, &args.node, &identity, access, data, &progress) => worker,
    };
    let worker = match worker {
        Ok(worker) => worker,
        Err(e) => {
            master.stop().await;
            return Err(e);
        }
    };
    let nodes = Api::<Node>::all(master.cluster.admin());
    let ready = await_condition(nodes, &identity.name, is_ready);
    let ready = luthier::env::select! {
        () = asked.cancelled() => return Ok((master, Some(worker))),
        ready = env.timeout(Duration::from_secs(60), ready) => ready,
    };
    match ready {
        Ok(Ok(_)) => progress.done(&format!("node {} is ready", identity.name)),
        _ => {
            progress
                .note("the node is not ready after a minute: `kubectl describe node` tells why");
        }
    }
    Ok((master, Some(worker)))
}

async fn stop((master, worker): (Master, Option<Worker>), pods: bool) {
    if let Some(worker) = worker {
        worker.stop(pods).await;
    }
    master.stop().await;
}

pub(crate) fn is_ready(node: Option<&Node>) -> bool {
    let conditions = node.and_then(|n| n.status.as_ref()?.conditions.as_ref());
    conditions
        .into_iter()
        .flatten()
        .any(|c| c.type_ == "Ready" && c.status == "True")
}

/// A path as one would type it here.
fn shown(path: &Path) -> String {
    let here = std::env::current_dir().and_then(|d| d.canonicalize()).ok();
    let short = here.and_then(|here| {
        path.strip_prefix(here)
            .ok()
            .map(|p| format!("./{}", p.display()))
    });
    short.unwrap_or_else(|| path.display().to_string())
}
