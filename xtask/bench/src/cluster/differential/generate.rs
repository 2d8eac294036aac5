//! Generates histories.
//!
//! Quotas are tight, and reject clients, but always leave room for the pods of workloads. A
//! controller that stays blocked backs off, so the time of its next attempt would be arbitrary.

use super::history::{Call, History, Load};
use crate::cluster::{
    manifests, node,
    plan::{Kind, Workload},
};
use luthier::env::Rng;
use serde_json::{Value, json};
use std::{collections::BTreeSet, mem, time::Duration};

const CHANGES_PER_HISTORY: usize = 4;
const BURST_WORKLOADS: usize = 30;
/// Services without pods are cheap, so that even a slow machine gets a high rate of writes.
const BURST_SERVICES: usize = 150;
const CHURNED_PODS: usize = 5;
/// The time that a client leaves a quota between a deletion and the next creation. Any reaction
/// may take this much longer than on Kubernetes.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

/// The changes from which a step is chosen. One that does not fit the state adds no call.
const CHANGES: &[fn(&mut Builder)] = &[
    Builder::install_any,
    Builder::install_unschedulable,
    Builder::scale,
    Builder::roll,
    Builder::uninstall,
    Builder::evict,
    Builder::change_service,
    Builder::change_budget,
    Builder::set_quota,
    Builder::delete_quota,
    Builder::create_pods,
    Builder::churn_pods,
    Builder::run_job,
    Builder::replace_secret,
];

/// Returns a history. Its runs differ only in the name of the namespace.
pub(super) fn history(seed: u64, index: usize, run: usize) -> History {
    let load = match index % 10 {
        9 => Load::AfterBurst,
        1 | 3 | 5 | 7 => Load::SteadyTraffic,
        _ => Load::AtRest,
    };
    let rng = Rng::new(seed).fork(&index.to_string());
    let mut builder = Builder::new(format!("history-{index}-{run}"), rng);

    if load == Load::AfterBurst {
        for _ in 0..BURST_WORKLOADS {
            builder.install(Kind::Deployment, 1);
        }
        for _ in 0..BURST_SERVICES {
            builder.create_idle_service();
        }
        builder.end_step();
        builder.install(Kind::Deployment, 1);
        builder.install_unschedulable();
    }
    builder.install_any();
    builder.change_budget();
    builder.replace_secret();
    if builder.one_in(3) {
        builder.run_job();
    }
    builder.end_step();

    // Even a run of ten histories releases an object's count, at rest and under traffic.
    let releases_count = index.is_multiple_of(5);
    if !builder.one_in(4) || releases_count {
        builder.set_quota();
        builder.end_step();
    }
    if releases_count {
        builder.replace_secret();
        builder.end_step();
    }
    for _ in 0..CHANGES_PER_HISTORY {
        while builder.calls.is_empty() {
            let change = builder.pick(CHANGES);
            change(&mut builder);
        }
        builder.end_step();
    }

    builder.delete(format!("/api/v1/namespaces/{}", builder.namespace));
    // A terminating namespace rejects it.
    builder.create_secret();
    builder.finish(load)
}

/// Returns a history that comes to rest only when the scheduler and the controllers run.
pub(super) fn warm_up() -> History {
    let mut builder = Builder::new("warm-up".to_owned(), Rng::new(0));
    builder.install(Kind::Deployment, 1);
    builder.end_step();

    builder.set_quota();
    builder.calls.push(Call::Delete {
        path: builder.workloads[0].path(),
        propagation: "Foreground",
    });
    builder.finish(Load::AtRest)
}

/// A history so far, with the objects that it has left.
struct Builder {
    namespace: String,
    rng: Rng,
    steps: Vec<Vec<Call>>,
    /// The calls of the current step.
    calls: Vec<Call>,
    names_used: usize,
    workloads: Vec<Workload>,
    /// The names of the workloads that have a PodDisruptionBudget.
    budgets: BTreeSet<String>,
    /// The pods that count against the quota and belong to none of `workloads`.
    other_pods: usize,
    /// The quota's limit on pods, if there is a quota.
    max_pods: Option<usize>,
    job_path: Option<String>,
    secret_path: Option<String>,
}

impl Builder {
    fn new(namespace: String, rng: Rng) -> Self {
        let create = Call::Create {
            path: "/api/v1/namespaces".to_owned(),
            object: manifests::named(&namespace),
        };
        Self {
            namespace,
            rng,
            steps: vec![vec![create]],
            calls: Vec::new(),
            names_used: 0,
            workloads: Vec::new(),
            budgets: BTreeSet::new(),
            other_pods: 0,
            max_pods: None,
            job_path: None,
            secret_path: None,
        }
    }

    fn end_step(&mut self) {
        self.steps.push(mem::take(&mut self.calls));
    }

    fn finish(mut self, load: Load) -> History {
        self.end_step();
        History {
            namespace: self.namespace,
            load,
            steps: self.steps,
        }
    }

    fn install_any(&mut self) {
        let kind = self.pick(&[
            Kind::Deployment,
            Kind::Deployment,
            Kind::StatefulSet,
            Kind::DaemonSet,
        ]);
        let replicas = 1 + self.below(3);
        if replicas <= self.spare_pods() {
            self.install(kind, replicas);
        }
    }

    fn install(&mut self, kind: Kind, replicas: usize) {
        let workload = self.new_workload("web", kind, replicas);
        let mut object = manifest(&workload);
        let spec = &mut object["spec"];
        match kind {
            Kind::Deployment if self.one_in(4) => spec["strategy"] = json!({ "type": "Recreate" }),
            Kind::StatefulSet if self.one_in(2) => {
                spec["podManagementPolicy"] = json!("OrderedReady");
            }
            Kind::DaemonSet => spec["template"]["spec"]["affinity"] = first_nodes(replicas),
            _ => {}
        }

        self.create(self.path("services"), parse(&manifests::service(&workload)));
        self.create(workload.collection(), object);
        self.workloads.push(workload);
    }

    fn create_idle_service(&mut self) {
        let absent = self.new_workload("idle", Kind::Deployment, 0);
        self.create(self.path("services"), parse(&manifests::service(&absent)));
    }

    /// Creates a Deployment that exceeds its progress deadline.
    fn install_unschedulable(&mut self) {
        if self.spare_pods() == 0 {
            return;
        }
        let workload = self.new_workload("unschedulable", Kind::Deployment, 1);
        let mut object = manifest(&workload);
        object["spec"]["progressDeadlineSeconds"] = json!(2);
        object["spec"]["template"]["spec"]["nodeSelector"] = json!({ "absent": "true" });
        self.create(workload.collection(), object);
        self.other_pods += 1;
    }

    fn scale(&mut self) {
        let Some((index, workload)) = self.pick_workload() else {
            return;
        };
        let replicas = self.below(5);
        let fits = replicas.saturating_sub(workload.replicas) <= self.spare_pods();
        if fits && workload.kind != Kind::DaemonSet && replicas != workload.replicas {
            self.patch_spec(workload.path(), json!({ "replicas": replicas }));
            self.workloads[index].replicas = replicas;
        }
    }

    fn roll(&mut self) {
        // With up to four replicas, the default surge is one pod.
        if let Some((_, workload)) = self.pick_workload()
            && self.spare_pods() > 0
        {
            let metadata = json!({ "labels": { "version": self.new_name("v") } });
            self.patch_spec(
                workload.path(),
                json!({ "template": { "metadata": metadata } }),
            );
        }
    }

    fn uninstall(&mut self) {
        let Some((index, workload)) = self.pick_workload() else {
            return;
        };
        let propagation = self.pick(&["Background", "Foreground", "Orphan"]);
        if propagation == "Orphan" {
            self.other_pods += workload.replicas;
        }
        self.calls.push(Call::Delete {
            path: workload.path(),
            propagation,
        });
        self.workloads.remove(index);
    }

    fn evict(&mut self) {
        if let Some((_, workload)) = self.pick_workload()
            && workload.replicas > 0
        {
            self.calls.push(Call::Evict {
                workload: workload.name,
            });
        }
    }

    fn change_service(&mut self) {
        let Some((index, workload)) = self.pick_workload() else {
            return;
        };
        let path = self.path(&format!("services/{}", workload.name));
        if !workload.has_service {
            self.create(self.path("services"), parse(&manifests::service(&workload)));
            self.workloads[index].has_service = true;
        } else if self.one_in(3) {
            self.delete(path);
            self.workloads[index].has_service = false;
        } else {
            // The Service selects no pod, or those of all workloads.
            let group = self.pick(&["absent", "load"]);
            self.patch_spec(
                path,
                json!({ "selector": { "name": null, "group": group } }),
            );
        }
    }

    fn change_budget(&mut self) {
        let Some((_, Workload { name, kind, .. })) = self.pick_workload() else {
            return;
        };
        let mut spec = json!({
            "selector": { "matchLabels": { "name": name } },
            "minAvailable": null,
            "maxUnavailable": null,
        });
        // The other forms need the scale subresource, which a DaemonSet lacks.
        if kind == Kind::DaemonSet || self.one_in(3) {
            spec["minAvailable"] = json!(1 + self.below(3));
        } else if self.one_in(2) {
            spec["minAvailable"] = json!("50%");
        } else {
            spec["maxUnavailable"] = json!(self.below(2));
        }

        let namespace = &self.namespace;
        let budgets = format!("/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets");
        if self.budgets.insert(name.clone()) {
            self.create(
                budgets,
                json!({ "metadata": { "name": name }, "spec": spec }),
            );
        } else if self.one_in(3) {
            self.delete(format!("{budgets}/{name}"));
            self.budgets.remove(&name);
        } else {
            self.patch_spec(format!("{budgets}/{name}"), spec);
        }
    }

    fn set_quota(&mut self) {
        let max_pods = self.pods() + self.pick(&[0_usize, 1, 1, 2, 4]);
        let spec = json!({ "hard": {
            "pods": max_pods.to_string(),
            "count/jobs.batch": "1",
            "secrets": "1",
            "configmaps": "900",
            "count/deployments.apps": "100",
            "requests.memory": "10G",
            "services": "900",
        } });
        if self.max_pods.replace(max_pods).is_some() {
            self.patch_spec(self.path("resourcequotas/quota"), spec);
        } else {
            let object = json!({ "metadata": { "name": "quota" }, "spec": spec });
            self.create(self.path("resourcequotas"), object);
        }
    }

    fn delete_quota(&mut self) {
        if self.max_pods.take().is_some() {
            self.delete(self.path("resourcequotas/quota"));
        }
    }

    /// Creates pods, of which the quota may reject some.
    fn create_pods(&mut self) {
        for _ in 0..2 {
            self.create_pod();
            self.other_pods += self.spare_pods().min(1);
        }
    }

    /// Creates and deletes more pods, one after another, than a quota has room for.
    fn churn_pods(&mut self) {
        if self.spare_pods() == 0 {
            return;
        }
        for _ in 0..CHURNED_PODS {
            let path = self.create_pod();
            self.delete(path);
            self.calls.push(Call::Pause(RELEASE_PAUSE));
        }
    }

    /// Creates a Job that runs one pod at a time, in place of the previous Job.
    fn run_job(&mut self) {
        if self.spare_pods() == 0 {
            return;
        }
        let completions = 1 + self.below(3);
        let job = self.new_workload("job", Kind::Job, completions);
        if let Some(previous) = self.job_path.replace(job.path()) {
            self.delete(previous);
            self.calls.push(Call::Pause(RELEASE_PAUSE));
        }

        let mut object = manifest(&job);
        object["spec"]["parallelism"] = json!(1);
        self.create(job.collection(), object);
    }

    fn replace_secret(&mut self) {
        if let Some(previous) = self.secret_path.take() {
            if self.max_pods.is_some() {
                // The quota rejects it.
                self.create_secret();
            }
            self.delete(previous);
            self.calls.push(Call::Pause(RELEASE_PAUSE));
        }
        self.secret_path = Some(self.create_secret());
    }

    /// Creates a Secret, and returns its path.
    fn create_secret(&mut self) -> String {
        let name = self.new_name("secret");
        self.create(self.path("secrets"), parse(&manifests::secret(&name)));
        self.path(&format!("secrets/{name}"))
    }

    /// Creates a pod, and returns its path.
    fn create_pod(&mut self) -> String {
        let name = self.new_name("pod");
        self.create(self.path("pods"), parse(&manifests::pod(&name)));
        self.path(&format!("pods/{name}"))
    }

    fn create(&mut self, path: String, object: Value) {
        self.calls.push(Call::Create { path, object });
    }

    fn patch_spec(&mut self, path: String, spec: Value) {
        let patch = json!({ "spec": spec });
        self.calls.push(Call::Patch { path, patch });
    }

    fn delete(&mut self, path: String) {
        let propagation = "Background";
        self.calls.push(Call::Delete { path, propagation });
    }

    fn path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    fn pods(&self) -> usize {
        self.other_pods + self.workloads.iter().map(|w| w.replicas).sum::<usize>()
    }

    fn spare_pods(&self) -> usize {
        self.max_pods.unwrap_or(usize::MAX) - self.pods()
    }

    /// Returns a name without a dash, which marks where a generated name's suffix begins.
    fn new_name(&mut self, prefix: &str) -> String {
        self.names_used += 1;
        format!("{prefix}{}", self.names_used)
    }

    fn new_workload(&mut self, prefix: &str, kind: Kind, replicas: usize) -> Workload {
        Workload {
            kind,
            namespace: self.namespace.clone(),
            name: self.new_name(prefix),
            replicas,
            scaled_replicas: replicas,
            has_service: true,
            is_rolled: false,
        }
    }

    fn pick_workload(&mut self) -> Option<(usize, Workload)> {
        let index = self.below(self.workloads.len());
        Some((index, self.workloads.get(index)?.clone()))
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn below(&mut self, count: usize) -> usize {
        self.rng.below(count as u64) as usize
    }
}

/// Returns the benchmark's manifest of a workload, without volumes.
fn manifest(workload: &Workload) -> Value {
    let mut object = parse(&manifests::workload(workload));
    let pod = &mut object["spec"]["template"]["spec"];
    pod["volumes"] = json!([]);
    pod["containers"][0]["volumeMounts"] = json!([]);
    object
}

/// Returns an affinity for the first `count` nodes.
fn first_nodes(count: usize) -> Value {
    let names = Vec::from_iter((0..count).map(node::name));
    let expression = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": names });
    let selector = json!({ "nodeSelectorTerms": [{ "matchExpressions": [expression] }] });
    json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": selector } })
}

fn parse(manifest: &str) -> Value {
    serde_json::from_str(manifest).expect("a manifest should be JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_of_a_history_differ_only_in_their_namespace() {
        for index in 0..50 {
            let [first, second] = [0, 1].map(|run| history(1, index, run));
            let renamed = format!("{second:?}").replace(&second.namespace, &first.namespace);
            assert_eq!(renamed, format!("{first:?}"));
        }
        assert_ne!(history(1, 0, 0), history(2, 0, 0));
    }
}
