//! `luthier controllers` and `luthier scheduler`: one component against any API server.

use crate::{
    Outcome,
    args::{ComponentOptions, Controllers, Kubeconfig, Scheduler},
    failure::Context,
    machine::shutdown_signal,
    own_parts::OwnParts,
    progress::Progress,
};
use kube::Client;
use luthier_assembly::{ComponentRunner, ControlPlaneComponent, admin};
use luthier_core::{MetricRecorder, MetricSet, Metrics};
use luthier_env::Env;
use luthier_kube::{Informers, Monitoring, ObjectKey, measured};
use luthier_sched_kube::{Configuration, Profiles};
use std::path::Path;

pub(crate) async fn controllers(args: Controllers) -> Outcome {
    let env = Env::real();
    let mut options = args.loops.options().with_controllers(args.controllers);
    options.validate().context("--controllers")?;
    for text in &args.loops.cluster_cidr {
        options.cluster_cidrs.push(text.trim().parse().map_err(|_| {
            format!(
                "invalid value `{text}` for --cluster-cidr: expected a CIDR, such as 10.42.0.0/16"
            )
        })?);
    }
    let signing = args.signing_data_dir.as_deref();
    // A mistyped flag is reported before a missing kubeconfig.
    signing.map(admin::signing_authority).transpose()?;
    let client = args.component.connection.client(&env, &args.api)?;
    options.root_ca = root_ca(&args.api)?;
    let role = admin::standalone_controllers(&client, options, signing).await?;
    let lease = ObjectKey::new("kube-system", role.name());
    run(env, role, Some(lease), client, &args.component).await
}

/// Returns the certificates to publish in every namespace: those that the kubeconfig trusts, as for
/// kube-controller-manager without `--root-ca-file`.
fn root_ca(api: &Kubeconfig) -> Outcome<Option<String>> {
    let authority = admin::authority_pem(&api.read()?).ok();
    Ok(authority.map(|pem| luthier_pki::only_certificates(&pem)))
}

pub(crate) async fn scheduler(args: Scheduler, parts: &OwnParts) -> Outcome {
    let (configuration, profiles) = scheduler_config(args.config.as_deref(), parts)?;
    let api = configuration.kubeconfig().map_or(args.api, Kubeconfig::at);
    let env = Env::real();
    let client = args.component.connection.client(&env, &api)?;
    let version = client.apiserver_version().await;
    version.context("cannot reach the API server")?;
    if args.enable_pod_groups {
        let group = "scheduling.k8s.io/v1alpha2";
        let served = client.list_api_group_resources(group).await;
        served.context(format!(
            "--enable-pod-groups: the API does not serve {group}"
        ))?;
    }
    let role = ControlPlaneComponent::Scheduler(profiles.with_pod_groups(args.enable_pod_groups));
    run(env, role, configuration.lease(), client, &args.component).await
}

/// Returns the proxies that `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` describe.
pub(crate) fn proxies() -> luthier_outbound::Proxies {
    luthier_outbound::Proxies::from_variables(|name| std::env::var(name).ok())
}

/// Loads a KubeSchedulerConfiguration file, or the defaults if `path` is `None`, and adds the
/// program's own plugins and profiles.
pub(crate) fn scheduler_config(
    path: Option<&Path>,
    parts: &OwnParts,
) -> Outcome<(Configuration, Profiles)> {
    scheduler_config_with(path, proxies(), parts)
}

/// As [`scheduler_config`], with the proxies through which extenders are called.
pub(crate) fn scheduler_config_with(
    path: Option<&Path>,
    proxies: luthier_outbound::Proxies,
    parts: &OwnParts,
) -> Outcome<(Configuration, Profiles)> {
    let Some(path) = path else {
        let defaults = Configuration::default();
        let profiles = parts.profiles(&defaults);
        return Ok((
            defaults,
            profiles.context("this program's scheduler plugins")?,
        ));
    };
    let text = crate::text_file::read(path)?;
    let read = Configuration::parse(&text)
        .map(|file| file.with_proxies(proxies))
        .and_then(|file| parts.profiles(&file).map(|profiles| (file, profiles)));
    read.map_err(|errors| {
        let (path, errors) = (path.display(), Vec::from_iter(errors.iter()).join("\n  "));
        format!("{path} is not a valid scheduler configuration:\n  {errors}").into()
    })
}

/// Runs `role` until a shutdown signal arrives, with leader election if `lease` is set.
async fn run(
    env: Env,
    role: ControlPlaneComponent,
    lease: Option<ObjectKey>,
    mut client: Client,
    args: &ComponentOptions,
) -> Outcome {
    let (name, metrics) = (role.name(), Metrics::default());
    if let Some(address) = args.metrics_bind_address {
        let (role, loops) = (role.clone(), metrics.clone());
        let monitoring = Monitoring::new(&env).with_metrics(move || match &role {
            ControlPlaneComponent::Scheduler(profiles) => format!("{loops}{}", profiles.metrics()),
            _ => loops.to_string(),
        });

        let recorder = MetricRecorder::enabled();
        recorder.add_source(MetricSet::with_process);
        client = measured(&env, client, &recorder, name);
        let monitoring = monitoring.with_metrics(move || recorder.to_string());

        let server = monitoring.listen(address).await;
        (server.context(format!("cannot serve metrics on {address}"))?).detach();
    }
    let informers = Informers::new(env.clone(), client.clone());
    let has_accounts = matches!(role, ControlPlaneComponent::Controllers(..));
    let mut runner = ComponentRunner::new(env.clone(), role, client.clone(), informers)
        .with_metrics(metrics)
        .with_observer(Some(admin::report_denials(env.clone())));
    if has_accounts {
        runner = runner.with_service_accounts(admin::impersonate_service_accounts(client).await?);
    }
    let mut status = "is running without leader election".to_owned();
    if let Some(lease) = lease {
        status = format!("is running with leader election on the Lease {lease}");
        let holder = format!(
            "{}_{}",
            luthier_assembly::machine::name(),
            env.fresh_rng("holder").uuid()
        );
        runner = (runner.with_lease(lease)).with_election(holder, args.leader_elect_lease_duration);
    }
    let end = env.spawn(name, runner.run(shutdown_signal(&env)));
    Progress::new(&env).note(&format!("{name} {status}; Ctrl-C stops it"));
    Ok(end.await.map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_pki::PkiDir;
    use std::fs;

    #[tokio::test]
    async fn ca_file_of_a_kubeconfig_is_published_without_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let pki = PkiDir::open(Env::real(), dir.path()).unwrap();
        let stored = fs::read_to_string(dir.path().join("authority.pem")).unwrap();
        assert!(stored.contains("PRIVATE KEY"));
        let kubeconfig = serde_json::json!({
            "current-context": "a",
            "contexts": [{ "name": "a", "context": { "cluster": "a" } }],
            "clusters": [{ "name": "a", "cluster": { "certificate-authority": "authority.pem" } }],
        });
        let file = dir.path().join("kubeconfig");
        fs::write(&file, kubeconfig.to_string()).unwrap();

        let published = root_ca(&Kubeconfig::at(file)).unwrap();

        assert_eq!(published.unwrap(), pki.authority().certificate_pem());
    }
}
