//! `luthier controllers` and `luthier scheduler`: one component against any API server.

use crate::{
    Outcome,
    args::{ComponentOptions, Controllers, Kubeconfig, Scheduler},
    keys,
    machine::{self, shutdown_signal},
    monitoring, server,
    settings::{self, DEFAULT_CLUSTER_CIDR, Setting, published},
    token,
};
use kube::Client;
use luthier::{
    ComponentRunner, ControlPlaneComponent,
    core::{self, Metrics, Observer, error_chain},
    env::{Check, Env, Impact},
    kube::{Informers, ObjectKey},
    pki::CertificateAuthority,
    sched_kube::{Configuration, Profiles},
};
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

pub(crate) async fn controllers(args: Controllers) -> Outcome {
    let env = Env::real();
    let mut options = server::controllers(&args.loops).with_controllers(args.controllers);
    options
        .validate()
        .map_err(|e| format!("--controllers: {e}"))?;
    let given = settings::canonical_cidrs("--cluster-cidr", &args.loops.cluster_cidr)?;
    let dir = args.signing_data_dir.as_deref();
    let authority = dir.map(signing_authority).transpose()?;
    let (client, is_luthier) = connect(&env, &args.api).await?;
    let recorded = published::read(&client).await;
    let recorded = recorded.map_err(|e| format!("cannot read the cluster's settings: {e}"))?;
    let pods = match (given, recorded.get(&Setting::ClusterCidr.name())) {
        (Some(given), Some(recorded)) if given != *recorded => {
            return Err(format!(
                "--cluster-cidr is {given}, but the cluster has recorded {recorded}: remove \
                 the flag"
            ));
        }
        // With another API server, pod CIDRs are allocated only if the flag is set.
        (given, recorded) => given
            .or(recorded.cloned())
            .or(is_luthier.then(|| DEFAULT_CLUSTER_CIDR.to_owned())),
    };
    let pods = pods.iter().flat_map(|pods| pods.split(','));
    options = options.with_cluster_cidrs(settings::cidrs("--cluster-cidr", pods)?);
    if let (Some(dir), Some(authority)) = (dir, &authority) {
        let recorded = recorded.get(keys::AUTHORITY);
        if recorded.is_some_and(|hash| *hash != authority.public_key_hash()) {
            let dir = dir.display();
            return Err(format!(
                "--signing-data-dir: {dir} contains the CA of another cluster"
            ));
        }
        options = options.with_root_ca(authority.certificate_pem());
    } else if let Ok(pem) = token::authority(&args.api) {
        // As kube-controller-manager does without --root-ca-file.
        options = options.with_root_ca(pem);
    }
    let role = ControlPlaneComponent::Controllers(options, authority);
    let lease = ObjectKey::new("kube-system", role.name());
    run(env, role, Some(lease), client, &args.component).await
}

/// Reads the CA from a server's data directory. Never generates one.
fn signing_authority(dir: &Path) -> Outcome<Arc<CertificateAuthority>> {
    let file = dir.join("pki").join(keys::AUTHORITY);
    let invalid = |error: &dyn std::error::Error| {
        let (file, why) = (file.display(), error_chain(error));
        format!("--signing-data-dir: {file}: {why}; expected the data directory of a server")
    };
    let pem = std::fs::read_to_string(&file).map_err(|e| invalid(&e))?;
    let authority = CertificateAuthority::from_pem(&pem, &pem).map_err(|e| invalid(&e))?;
    Ok(Arc::new(authority))
}

/// Connects to the API server. Returns the client and whether the server is Luthier.
async fn connect(env: &Env, api: &Kubeconfig) -> Outcome<(Client, bool)> {
    let client = api.client(env)?;
    let version = client.apiserver_version().await;
    let version = version.map_err(|e| format!("cannot reach the API server: {e}"))?;
    Ok((client, version.compiler == "rustc"))
}

/// Returns an observer that fails the `authorization` health check while RBAC denies the reconciles
/// of any key. Unlike other reconcile errors, a denial is a problem with this process's credentials
/// and not with one object.
fn report_denials(env: Env) -> Observer {
    let denied = Mutex::<BTreeMap<String, Check>>::default();
    Arc::new(move |reconciled| {
        let mut denied = denied.lock().unwrap_or_else(PoisonError::into_inner);
        let subject = || format!("{} {:?}", reconciled.name, reconciled.key);
        match reconciled.outcome {
            core::ReconcileOutcome::Error(why) if why.contains(" is forbidden: User \"") => {
                let new = || env.check("authorization", subject(), Impact::Unhealthy);
                denied.entry(subject()).or_insert_with(new).failed(why);
            }
            _ if denied.is_empty() => {}
            _ => drop(denied.remove(&subject())),
        }
    })
}

pub(crate) async fn scheduler(mut args: Scheduler) -> Outcome {
    let (configuration, profiles) = scheduler_config(args.config.as_deref())?;
    if let Some(path) = configuration.kubeconfig() {
        args.api = Kubeconfig::at(path);
    }
    let role = ControlPlaneComponent::Scheduler(profiles.with_pod_groups(args.enable_pod_groups));
    let env = Env::real();
    let (client, _) = connect(&env, &args.api).await?;
    run(env, role, configuration.lease(), client, &args.component).await
}

/// Loads a KubeSchedulerConfiguration file, or returns the defaults if `path` is `None`.
pub(crate) fn scheduler_config(path: Option<&Path>) -> Outcome<(Configuration, Profiles)> {
    let Some(path) = path else {
        return Ok(Default::default());
    };
    let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let read = Configuration::parse(&text)
        .and_then(|file| file.profiles().map(|profiles| (file, profiles)));
    read.map_err(|errors| {
        let errors = Vec::from_iter(errors.iter()).join("\n  ");
        format!(
            "{} is not a valid scheduler configuration:\n  {errors}",
            path.display()
        )
    })
}

/// Runs `role` until a shutdown signal arrives, with leader election if `lease` is set.
async fn run(
    env: Env,
    role: ControlPlaneComponent,
    lease: Option<ObjectKey>,
    client: Client,
    args: &ComponentOptions,
) -> Outcome {
    if matches!(&role, ControlPlaneComponent::Scheduler(profiles) if profiles.pod_groups()) {
        let served = client
            .list_api_group_resources("scheduling.k8s.io/v1alpha2")
            .await;
        served.map_err(|e| {
            format!("--enable-pod-groups: the API does not serve scheduling.k8s.io/v1alpha2: {e}")
        })?;
    }
    let (name, metrics) = (role.name(), Metrics::default());
    if let Some(address) = args.metrics_bind_address {
        let (role, loops) = (role.clone(), metrics.clone());
        let text = move || match &role {
            ControlPlaneComponent::Scheduler(profiles) => format!("{loops}{}", profiles.metrics()),
            _ => loops.to_string(),
        };
        monitoring::serve(&env, address, text).await?;
    }
    let informers = Informers::new(env.clone(), client.clone());
    let mut runner = ComponentRunner::new(env.clone(), role, client, informers)
        .with_metrics(metrics)
        .with_observer(Some(report_denials(env.clone())));
    let mut status = "is running without leader election".to_owned();
    if let Some(lease) = lease {
        status = format!("is running with leader election on the Lease {lease}");
        let holder = format!("{}_{}", machine::name(), env.rng("holder").uuid());
        runner = runner
            .with_lease(lease)
            .with_election(holder, args.leader_elect_lease_duration);
    }
    let end = env.spawn(name, runner.run(shutdown_signal(&env)));
    eprintln!("{name} {status}; Ctrl-C stops it");
    end.await.map(drop).map_err(|e| e.to_string())
}

/// Builds a client from the kubeconfig.
pub(crate) fn client(api: &Kubeconfig) -> Outcome<Client> {
    api.client(&Env::real())
}
