//! `luthier up` and `luthier server`: a control plane and an agent in one process.

use crate::{
    Outcome,
    args::{Server, Up},
    catalog, console, displacement, down_request, kubectl, leftover_pods,
    machine::shutdown_signal,
    named, node,
    output::announce,
    own_parts::OwnParts,
    progress::Progress,
    rootless, server,
};
use luthier_apiserver::Identity;
use luthier_assembly::{ControlPlane, DataDir, Worker, manifests::apply_continuously};
use luthier_env::{Cancel, Env, Right, Rights};
use luthier_rootless::Namespaces;
use std::{path::Path, time::Duration};

/// The time that `Worker::shutdown` gives pods, for those of an earlier run.
const EXIT_GRACE_LIMIT: Duration = Duration::from_secs(10);

const SERVICE_EXAMPLE: &str = "  kubectl create deployment web --image=nginx
  kubectl expose deployment web --port 80
  kubectl rollout status deployment/web
  curl $(kubectl get service web -o 'jsonpath={.spec.clusterIP}')
";
/// Without root, the machine has no route to ClusterIPs.
const NODE_PORT_EXAMPLE: &str = "  kubectl create deployment web --image=nginx
  kubectl expose deployment web --port 80 --type NodePort
  kubectl rollout status deployment/web
  curl localhost:$(kubectl get service web -o 'jsonpath={.spec.ports[0].nodePort}')
";
/// With one ID, nginx cannot switch to its user.
const ONE_ID_EXAMPLE: &str =
    "  kubectl run hello --image=busybox --restart=Never --rm -i -- echo hello\n";
const HOST_EXAMPLE: &str = "  kubectl create deployment hello --image=host:/bin/sh -- /bin/sh -c 'while echo hello; do sleep 5; done'
  kubectl logs -f deployment/hello
";

/// Runs `luthier up`, which removes its pods on exit unless `--keep` is set.
pub(crate) async fn run(args: Up, parts: &OwnParts) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    let data = DataDir::open(&args.server.data.data_dir)?;
    let (cluster, worker) = start(&env, &args.server, &data, &shutdown, parts)
        .await
        .inspect_err(|_| rootless::abandon(&data))?;
    match console::admin_link(&cluster).await {
        Ok(link) => announce(&format!(
            "\nThis link logs in to the web console, once:\n\n  {link}"
        )),
        Err(why) => warn!("{why}; `luthier console` tries again"),
    }
    let config =
        luthier_assembly::terms::shell_word(cluster.kubeconfig_path().unwrap_or(Path::new("")));
    announce(&format!(
        "\nThe cluster is ready. In another terminal:\n\n  export KUBECONFIG={config}\n  kubectl get nodes"
    ));
    announce(example(worker.as_ref()));
    if !kubectl::is_installed() {
        announce(&format!("{}.\n", kubectl::MISSING));
    }
    if args.keep {
        announce("Ctrl-C stops the cluster; pods keep running.");
    } else {
        announce("Ctrl-C stops the cluster and its pods; the data directory is kept.");
    }
    let ended = wait_for_shutdown(&cluster, &shutdown).await;
    announce("\nstopping ...");
    // `luthier down` removes the rest itself.
    if args.keep || down_request::pending(data.path()).is_some() {
        stop(cluster, worker, &data).await;
        return ended;
    }
    let purged = match worker {
        Some(worker) => worker.shutdown().await.map_err(Into::into),
        None => leftover_pods::end_pods(&env, &data, EXIT_GRACE_LIMIT, parts).await,
    };
    stop(cluster, None, &data).await;
    purged?;
    data.destroy_namespaces()?;
    ended
}

/// Runs `luthier server` until a shutdown signal arrives. Pods keep running afterwards.
pub(crate) async fn serve(args: Server, parts: &OwnParts) -> Outcome {
    let env = Env::real();
    let shutdown = shutdown_signal(&env);
    let data = DataDir::open(&args.data.data_dir)?;
    let (cluster, worker) = start(&env, &args, &data, &shutdown, parts)
        .await
        .inspect_err(|_| rootless::abandon(&data))?;
    let ended = wait_for_shutdown(&cluster, &shutdown).await;
    stop(cluster, worker, &data).await;
    ended
}

/// Returns the commands that a new user can try on this node.
fn example(worker: Option<&Worker>) -> &'static str {
    match Namespaces::current() {
        _ if !worker.is_some_and(Worker::has_pod_network) => HOST_EXAMPLE,
        _ if !Rights::probe().has(Right::Namespaces) => HOST_EXAMPLE,
        Some(namespaces) if namespaces.ids().is_single() => ONE_ID_EXAMPLE,
        Some(_) => NODE_PORT_EXAMPLE,
        None => SERVICE_EXAMPLE,
    }
}

/// Reports readiness, and waits for a shutdown signal. Fails if the store stops first.
async fn wait_for_shutdown(cluster: &ControlPlane, shutdown: &Cancel) -> Outcome {
    crate::systemd::notify_ready();
    luthier_env::select! {
        () = shutdown.cancelled() => Ok(()),
        why = cluster.failed() => Err(why.into()),
    }
}

async fn start(
    env: &Env,
    args: &Server,
    data: &DataDir,
    shutdown: &Cancel,
    parts: &OwnParts,
) -> Outcome<(ControlPlane, Option<Worker>)> {
    if !args.disable_agent {
        data.reserve_for_worker()?;
    }
    displacement::watch(env, data, shutdown)?;
    let entry = catalog::Cluster::of_data_dir(&args.data.data_dir);
    let starting = entry.as_ref().and_then(named::starting::mark);
    let progress = Progress::new(env);
    progress.begin("starting the API server");
    let builder = server::builder(env, args, data, parts)?;
    let started = async {
        let builder = parts.add_to_server(builder, env, data).await?;
        Outcome::Ok(builder.start().await?)
    };
    let cluster = luthier_env::select! {
        // Startup may block until the other servers form a quorum.
        () = shutdown.cancelled() => return Err("interrupted before the API server started".into()),
        cluster = started => cluster?,
    };
    let address = cluster.address().ok_or("the API server has no address")?;
    progress.done(&server::listening_message(args, address));
    let config = kubeconfig_path(&cluster);
    progress.done(&format!("the administrator's kubeconfig is {config}"));
    let manifests = apply_continuously(
        env.clone(),
        cluster
            .api()
            .client(Identity::new("system:luthier-manifests")),
        data.join("manifests"),
        shutdown.clone(),
    );
    env.spawn("manifests", manifests).detach();
    if let Some(entry) = entry {
        env.spawn("named cluster", named::upkeep::run(env.clone(), entry))
            .detach();
    }
    if args.disable_agent {
        args.node.record.save(data.path());
        return Ok((cluster, None));
    }
    for note in rootless::notes() {
        progress.note(&note);
    }
    match node::start_local(env, &cluster, args, data, &progress, shutdown, parts).await {
        Ok(None) => {
            // The node will not start, so the mark stays until this process exits.
            std::mem::forget(starting);
            Ok((cluster, None))
        }
        Ok(worker) => Ok((cluster, worker)),
        Err(why) => {
            stop(cluster, None, data).await;
            Err(why)
        }
    }
}

async fn stop(cluster: ControlPlane, worker: Option<Worker>, data: &DataDir) {
    if let Some(worker) = worker {
        down_request::stop(worker, data).await;
    }
    let late = cluster.stop().await.stragglers;
    if !late.is_empty() {
        warn!("tasks did not stop before the shutdown deadline: {late:?}");
    }
}

/// Formats the kubeconfig's path, relative to the working directory if it is inside it.
fn kubeconfig_path(cluster: &ControlPlane) -> String {
    let path = cluster.kubeconfig_path().unwrap_or(Path::new(""));
    let cwd = std::env::current_dir().and_then(|d| d.canonicalize()).ok();
    shorten(path, cwd.as_deref())
}

fn shorten(path: &Path, cwd: Option<&Path>) -> String {
    // Every path is inside the root, and none is shorter for it.
    let cwd = cwd.filter(|cwd| cwd.parent().is_some());
    match cwd.and_then(|cwd| path.strip_prefix(cwd).ok()) {
        Some(relative) => format!("./{}", relative.display()),
        None => path.display().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_relative_only_to_a_working_directory_other_than_the_root() {
        let seen_from = |cwd| shorten(Path::new("/home/a/kubeconfig"), Some(Path::new(cwd)));

        assert_eq!(seen_from("/home"), "./a/kubeconfig");
        assert_eq!(seen_from("/"), "/home/a/kubeconfig");
        assert_eq!(seen_from("/tmp"), "/home/a/kubeconfig");
    }
}
