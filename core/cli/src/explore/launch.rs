//! The account, arguments, variables and volumes that the program takes from its Deployment.

use super::{
    api::{Api, Attempt, Obstacle},
    object::Object,
    program::Program,
    scenario::Scenario,
    settings::Overrides,
    workload::{Workload, account_of},
};
use k8s_openapi::api::core::v1::{ConfigMap, Container, EnvVar, Pod, Secret};
use kube::{ResourceExt, api::ListParams};
use luthier_kubelet::{References, environment};
use luthier_sim::interposition::POD_ADDRESS;
use luthier_testing::{Identity, PodOptions, Process, TestCluster};
use serde_json::{Value, json};
use std::{collections::BTreeMap, net::Ipv4Addr, path::Path, sync::Arc, time::Duration};

/// The time for which a start waits until the controllers have created and scheduled the pod.
const MAX_POD_WAIT: Duration = Duration::from_secs(3);
const POD_POLL_INTERVAL: Duration = Duration::from_millis(50);
const FIRST_NODE: &str = "node-1";
/// The API rejects this character in the name of a pod's own variable.
const WORD_PREFIX: char = '\t';

/// The inputs of one process.
pub(super) struct Launch {
    identity: Identity,
    args: Vec<String>,
    env: BTreeMap<String, String>,
    pod: PodOptions,
}

impl Launch {
    /// Resolves the inputs. A missing account, Secret or ConfigMap is a passing obstacle.
    pub(super) async fn prepare(
        cluster: &TestCluster,
        api: &mut Api,
        scenario: &Scenario,
        overrides: &Overrides,
        deployment: Option<(&Object, &Workload)>,
    ) -> Attempt<Self> {
        let namespace = scenario.settings.namespace();
        let mut launch = Self {
            identity: identity(api, namespace, overrides, deployment.map(|(it, _)| it)).await?,
            args: vec![],
            env: overrides.env.clone(),
            pod: PodOptions::default(),
        };
        if let Some((deployment, workload)) = deployment {
            let has_controllers = scenario.settings.nodes != Some(0);
            let pod = pod_of(cluster, api, deployment, has_controllers).await?;
            let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
            let name = &workload.container;
            let missing =
                || Obstacle::Lasting(format!("{deployment} has lost its container {name:?}"));
            let container = containers.find(|it| it.name == *name).ok_or_else(missing)?;

            let references = references(cluster, &pod).await?;
            launch.resolve(&pod, container, &references, overrides)?;
            launch.pod = pod_options(&pod, container);
        }
        if let Some(args) = &overrides.args {
            launch.args.clone_from(args);
        }
        Ok(launch)
    }

    pub(super) fn start(self, cluster: &TestCluster, name: &str, program: &Program) -> Process {
        let mut main = program.main.clone().with_args(self.args);
        for (name, value) in &self.env {
            main = main.with_env(name, value);
        }
        let pod = program.isolation.pod_options(self.pod);
        cluster.process_pod(name, self.identity, main, pod)
    }

    /// Sets the variables and arguments by the kubelet's rules.
    fn resolve(
        &mut self,
        pod: &Pod,
        container: &Container,
        references: &References,
        overrides: &Overrides,
    ) -> Attempt {
        // The user's variables go first, so that the others can refer to them.
        let given = overrides.env.iter();
        let mut variables =
            Vec::from_iter(given.map(|(name, value)| variable(name, &value.replace('$', "$$"))));
        let own = container.env.iter().flatten();
        variables.extend(
            own.filter(|it| !overrides.env.contains_key(&it.name))
                .cloned(),
        );

        // An argument expands as a variable does that is defined after all others.
        let command = container.command.iter().flatten().skip(1);
        let words = command.chain(container.args.iter().flatten()).enumerate();
        variables
            .extend(words.map(|(index, word)| variable(&format!("{WORD_PREFIX}{index}"), word)));

        let container = Container {
            env: Some(variables),
            ..container.clone()
        };
        let resolved = environment(pod, &container, references);
        self.env.insert("HOSTNAME".to_owned(), pod.name_any());
        for (name, value) in resolved.map_err(|error| Obstacle::Passing(error.to_string()))? {
            if name.starts_with(WORD_PREFIX) {
                self.args.push(value);
            } else {
                self.env.insert(name, value);
            }
        }
        Ok(())
    }
}

fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value: Some(value.to_owned()),
        value_from: None,
    }
}

async fn identity(
    api: &mut Api,
    namespace: &str,
    overrides: &Overrides,
    deployment: Option<&Object>,
) -> Attempt<Identity> {
    let namespace = deployment.map_or(namespace, |it| it.namespace_or(""));
    let (namespace, name) = match (&overrides.account, deployment) {
        (Some(account), _) => (
            account.namespace.as_deref().unwrap_or(namespace),
            &*account.name,
        ),
        (None, Some(deployment)) => (namespace, account_of(deployment)),
        // As an account, the administrator has the scenario's namespace for its default.
        (None, None) => {
            return Ok(Identity::service_account(namespace, "default").group("system:masters"));
        }
    };
    if name != "default" {
        let metadata = json!({ "namespace": namespace, "name": name });
        api.get(&Object::pattern(
            String::new(),
            "v1",
            "ServiceAccount",
            metadata,
        ))
        .await?;
    }
    Ok(Identity::service_account(namespace, name))
}

/// Returns a pod with the Deployment's template. It has the name of the newest simulated pod if
/// there is one, because an operator may look up its own pod.
async fn pod_of(
    cluster: &TestCluster,
    api: &mut Api,
    deployment: &Object,
    has_controllers: bool,
) -> Attempt<Pod> {
    let mut pod = deployment.value["spec"]["template"].clone();
    let namespace = deployment.namespace_or("");
    let metadata = json!({ "namespace": namespace, "labels": pod["metadata"]["labels"] });
    let pattern = Object::pattern(String::new(), "v1", "Pod", metadata);

    let env = cluster.env();
    let deadline = env.now() + MAX_POD_WAIT;
    let mut simulated = Value::Null;
    while has_controllers && simulated["spec"]["nodeName"].is_null() && env.now() < deadline {
        env.sleep(POD_POLL_INTERVAL).await;
        let mut pods = api.find(&pattern).await?;
        pods.retain(|it| it["metadata"]["deletionTimestamp"].is_null());
        pods.sort_by_key(|it| it["metadata"]["creationTimestamp"].to_string());
        simulated = pods.pop().unwrap_or_default();
    }

    let named = if simulated.is_null() {
        &deployment.value
    } else {
        &simulated
    };
    for field in ["name", "namespace", "uid"] {
        pod["metadata"][field] = named["metadata"][field].clone();
    }
    pod["spec"]["nodeName"] = json!(simulated["spec"]["nodeName"].as_str().unwrap_or(FIRST_NODE));
    pod["spec"]["serviceAccountName"] = json!(account_of(deployment));
    Ok(serde_json::from_value(pod)?)
}

async fn references(cluster: &TestCluster, pod: &Pod) -> Attempt<References> {
    fn by_name<K: ResourceExt>(objects: Vec<K>) -> BTreeMap<String, Option<Arc<K>>> {
        objects
            .into_iter()
            .map(|it| (it.name_any(), Some(Arc::new(it))))
            .collect()
    }

    let namespace = pod.namespace().unwrap_or_default();
    let all = ListParams::default();
    let config_maps = cluster.api_in::<ConfigMap>(&namespace).list(&all).await?;
    let secrets = cluster.api_in::<Secret>(&namespace).list(&all).await?;
    Ok(References {
        config_maps: by_name(config_maps.items),
        secrets: by_name(secrets.items),
        // The program can listen on no other addresses.
        host_ips: vec![Ipv4Addr::LOCALHOST.into()],
        pod_ips: vec![POD_ADDRESS.into()],
        // Those of a simulated node. With a limit of 0, `GOMEMLIMIT` would collect without end.
        allocatable: serde_json::from_value(json!({ "cpu": "16", "memory": "64Gi" }))?,
        ..References::default()
    })
}

fn pod_options(pod: &Pod, container: &Container) -> PodOptions {
    let mut options = PodOptions::default()
        .with_labels(pod.labels().clone())
        .with_annotations(pod.annotations().clone());
    for port in container.ports.iter().flatten() {
        if let (Some(name), Ok(number)) = (&port.name, u16::try_from(port.container_port)) {
            options = options.with_port(name, number);
        }
    }
    for mount in container.volume_mounts.iter().flatten() {
        let mut volumes = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
        options = match volumes.find(|volume| volume.name == mount.name) {
            Some(volume)
                if volume.secret.is_some()
                    || volume.config_map.is_some()
                    || volume.projected.is_some()
                    || volume.downward_api.is_some()
                    || volume.empty_dir.is_some()
                    || volume.persistent_volume_claim.is_some()
                    || volume.ephemeral.is_some() =>
            {
                options.with_volume(volume, mount)
            }
            // A simulated node has no files of its own, and no drivers.
            _ => options.with_empty_dir(Path::new("/").join(&mount.mount_path)),
        };
    }
    options
}
