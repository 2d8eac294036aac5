//! Generated CustomResourceDefinitions and admission policies, and the subjects under them.

use crate::{
    aliases::NAME,
    generate::Vocabulary,
    json::text,
    report::Report,
    servers::{POLICIES, Request, Servers},
    session::Session,
    subject::{Subject, identified},
    users::{RBAC, TENANT, binding},
};
use luthier_lab::Outcome;
use serde_json::{Value, json};

/// The definitions and policies of one round. Dropping it removes them.
pub(crate) struct Fixtures<'a> {
    pub(crate) subjects: Vec<Subject>,
    servers: &'a Servers,
    builtin: &'a [Subject],
    vocabulary: &'a Vocabulary,
    paths: Vec<String>,
    /// Requests, each with the code that it gets once a fixture is in effect.
    probes: Vec<(Request, u16)>,
}

impl<'a> Fixtures<'a> {
    pub(crate) fn new(
        servers: &'a Servers,
        builtin: &'a [Subject],
        vocabulary: &'a Vocabulary,
    ) -> Self {
        Self {
            subjects: Vec::new(),
            servers,
            builtin,
            vocabulary,
            paths: Vec::new(),
            probes: Vec::new(),
        }
    }

    pub(crate) fn add_definition(&mut self, seed: u64, report: &mut Report) -> Outcome {
        let mut generator = self.vocabulary.generator(seed);
        let Some(definition) = self.create(generator.word("definition"), report)? else {
            return Ok(());
        };
        let (_, group) = definition.0.split_once('.').unwrap_or_default();
        let schema = definition.1["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone();
        let path = format!("/apis/{group}/v1/namespaces/default/widgets");
        let specs = [json!({}), generator.instance(&schema["properties"]["spec"])];
        let corpus =
            specs.map(|spec| identified(json!({"spec": spec}), &format!("{group}/v1"), "Widget"));
        self.probes.push((Request::get(&path), 200));
        self.subjects.push(Subject {
            name: "custom".into(),
            path,
            namespace: None,
            fixture: schema.clone(),
            fixture_seed: Some(seed),
            schema,
            subresources: vec!["scale", "status"],
            is_stored: true,
            corpus: corpus.into(),
        });
        Ok(())
    }

    /// Binds a policy, made from `symbol` of the grammar, to the Deployments of a new namespace.
    pub(crate) fn add_policy(&mut self, symbol: &str, seed: u64, report: &mut Report) -> Outcome {
        let mut generator = self.vocabulary.generator(seed);
        let Some((name, policy)) = self.create(generator.word(symbol), report)? else {
            return Ok(());
        };
        let kind = text(&policy["kind"]);
        create_namespace(self.servers, &name)?;
        let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": name}});
        let mut spec =
            json!({"policyName": name, "matchResources": {"namespaceSelector": selector}});
        if kind.starts_with("Validating") {
            spec["validationActions"] = if symbol == "policy" {
                generator.word("actions")
            } else {
                json!(["Deny"])
            };
        }
        let mut subject = self.kind("Deployment")?.clone();
        subject.name = "policy".into();
        subject.path = format!("/apis/apps/v1/namespaces/{name}/deployments");
        subject.fixture = json!([policy["spec"], spec["validationActions"]]);
        subject.fixture_seed = Some(seed);
        subject.corpus.truncate(1);
        let binding = identified(json!({"spec": spec}), POLICIES, &format!("{kind}Binding"));
        if self.create(binding, report)?.is_some() {
            self.subjects.push(subject);
        }
        Ok(())
    }

    /// Adds policies that reject everything. Once they do, the earlier ones are in effect too.
    pub(crate) fn add_sentinels(&mut self, report: &mut Report) -> Outcome {
        let count = self.subjects.len();
        self.add_policy("validating-sentinel", 0, report)?;
        self.add_policy("mutating-sentinel", 0, report)?;
        for mut subject in self.subjects.split_off(count) {
            let path = subject.path + "?dryRun=All";
            self.probes
                .push((Request::new("POST", &path, subject.corpus.remove(0)), 422));
        }
        Ok(())
    }

    pub(crate) fn wait_until_effective(&self) -> Outcome {
        self.probes.iter().try_for_each(|(request, code)| {
            self.servers
                .wait_for(request, &|response| response.code == *code)
        })
    }

    /// Creates an object as a case. If both servers accept it, returns it with its actual name.
    fn create(&mut self, object: Value, report: &mut Report) -> Outcome<Option<(String, Value)>> {
        let mut session = Session::start(
            self.servers,
            self.kind(text(&object["kind"]))?,
            object.clone(),
            false,
            None,
        );
        report.record(&mut session)?;
        let is_usable = session.can_continue() && session.differences.is_empty();
        Ok(session.stored.take_if(|_| is_usable).map(|path| {
            let name = path.rsplit('/').next().unwrap_or(NAME).to_owned();
            self.paths.push(path);
            (name, object)
        }))
    }

    fn kind(&self, name: &str) -> Outcome<&'a Subject> {
        let found = self.builtin.iter().find(|subject| subject.name == name);
        Ok(found.ok_or(format!("kube-apiserver does not serve {name}"))?)
    }
}

impl Drop for Fixtures<'_> {
    fn drop(&mut self) {
        self.paths
            .iter()
            .rev()
            .for_each(|path| self.servers.remove(path));
    }
}

/// Creates a namespace of the tenant, with the service account that no controller is there to add.
pub(crate) fn create_namespace(servers: &Servers, name: &str) -> Outcome {
    let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
    servers.ensure("/api/v1/namespaces", json!({"metadata": {"name": name}}))?;
    servers.ensure(
        &format!("{RBAC}/namespaces/{name}/rolebindings"),
        binding(TENANT, "edit"),
    )?;
    servers.ensure(&accounts, json!({"metadata": {"name": "default"}}))
}

/// Creates the node of the generated pods, which admission reads when one is resized.
pub(crate) fn create_node(servers: &Servers) -> Outcome {
    let status = json!({"allocatable": {"cpu": "1T", "memory": "1Ti"}});
    servers.ensure(
        "/api/v1/nodes",
        json!({"metadata": {"name": "a"}, "status": status}),
    )
}
