//! `luthier controllers` and `luthier scheduler`: one part alone, against any API server.

use crate::{
    Outcome,
    args::{Controllers, Kubeconfig, Part, Scheduler},
    machine::{self, asked_to_end},
    master, monitoring,
};
use kube::{Client, config::Kubeconfig as File};
use luthier::{
    Leading, Role,
    core::Metrics,
    env::Env,
    kube::{Informers, ObjectKey},
    pki::Directory,
    sched_kube::{Configuration, Profiles},
};
use std::path::Path;

pub(crate) async fn controllers(args: Controllers) -> Outcome {
    let env = Env::real();
    let mut options = master::controllers(&args.loops)?.with_controllers(args.controllers);
    let mut authority = None;
    if let Some(dir) = args.signing_data_dir {
        let pki = Directory::open(env.clone(), dir.join("pki"))
            .map_err(|e| format!("--signing-data-dir: {e}"))?;
        options = options.with_root_ca(pki.authority().certificate_pem());
        authority = Some(pki.authority().clone());
    }
    let role = Role::Controllers(options, authority);
    let lease = ObjectKey::new("kube-system", role.name());
    run(env, role, Some(lease), &args.api, &args.part).await
}

pub(crate) async fn scheduler(mut args: Scheduler) -> Outcome {
    let (configuration, profiles) = scheduler_config(args.config.as_deref())?;
    if let Some(path) = configuration.kubeconfig() {
        args.api.kubeconfig = path.into();
    }
    let role = Role::Scheduler(profiles.with_pod_groups(args.enable_pod_groups));
    run(
        Env::real(),
        role,
        configuration.lease(),
        &args.api,
        &args.part,
    )
    .await
}

/// What a KubeSchedulerConfiguration says; the default without one.
pub(crate) fn scheduler_config(path: Option<&Path>) -> Outcome<(Configuration, Profiles)> {
    let Some(path) = path else {
        return Ok(Default::default());
    };
    let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let read = Configuration::parse(&text)
        .and_then(|file| file.profiles().map(|profiles| (file, profiles)));
    read.map_err(|mistakes| {
        let mistakes = Vec::from_iter(mistakes.iter()).join("\n  ");
        format!(
            "{} is not a valid scheduler configuration:\n  {mistakes}",
            path.display()
        )
    })
}

/// Without a `lease` there is no election.
async fn run(
    env: Env,
    role: Role,
    lease: Option<ObjectKey>,
    api: &Kubeconfig,
    args: &Part,
) -> Outcome {
    let client = client(api)?;
    client
        .apiserver_version()
        .await
        .map_err(|e| format!("the API does not answer: {e}"))?;
    if matches!(&role, Role::Scheduler(profiles) if profiles.pod_groups()) {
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
            Role::Scheduler(profiles) => format!("{loops}{}", profiles.metrics()),
            _ => loops.to_string(),
        };
        monitoring::serve(&env, address, text).await?;
    }
    let informers = Informers::new(env.clone(), client.clone());
    let mut part = Leading::new(env.clone(), role, client, informers).with_metrics(metrics);
    let mut doing = "runs without an election".to_owned();
    if let Some(lease) = lease {
        doing = format!("stands for election by the Lease {lease}");
        let holder = format!("{}_{}", machine::name(), env.rng("holder").uuid());
        part = part
            .with_lease(lease)
            .with_election(holder, args.leader_elect_lease_duration);
    }
    let end = env.spawn(name, part.run(asked_to_end(&env)));
    eprintln!("{name} {doing}; Ctrl-C ends it");
    end.await.map(drop).map_err(|e| e.to_string())
}

/// A client for what a kubeconfig says.
pub(crate) fn client(api: &Kubeconfig) -> Outcome<Client> {
    let said = |e: &dyn std::fmt::Display| format!("{}: {e}", api.kubeconfig.display());
    let file = File::read_from(&api.kubeconfig).map_err(|e| said(&e))?;
    Client::try_from(file).map_err(|e| said(&e))
}
