//! One run of a case on both servers.

use crate::{
    aliases::{Aliases, NAME},
    case::{Actor, COLLECTION, Case, Step},
    compare::{Difference, compare},
    effects::{cel_effect, user_effects},
    json::{edit, has_duplicate_keys, items, text},
    servers::{Request, Response, Servers},
    subject::Subject,
};
use serde_json::{Value, json};

/// A case in progress. Dropping it removes the object.
pub(crate) struct Session<'a> {
    pub(crate) servers: &'a Servers,
    pub(crate) subject: &'a Subject,
    /// The requests up to the first difference.
    pub(crate) case: Case,
    /// The later requests. They are sent but not compared, so that what is generated next does not
    /// depend on Luthier's responses.
    pub(crate) uncompared: Vec<Step>,
    /// The object as kube-apiserver last returned it; null if it was not created.
    pub(crate) current: Value,
    /// The responses to the last compared request, and their differences.
    pub(crate) responses: [Response; 2],
    pub(crate) differences: Vec<Difference>,
    /// Whether the object of the last compared write has two list items with the same key.
    pub(crate) has_duplicate_keys: bool,
    /// The path of the object, once either server has stored it.
    pub(crate) stored: Option<String>,
    /// The number of requests that kube-apiserver accepted.
    pub(crate) accepted: usize,
    /// The effects that CEL expressions and users had on kube-apiserver's responses.
    pub(crate) effects: Vec<&'static str>,
    aliases: [Aliases; 2],
    /// The user of the requests after the create.
    user: Option<String>,
}

impl<'a> Session<'a> {
    /// Creates the object.
    pub(crate) fn start(
        servers: &'a Servers,
        subject: &'a Subject,
        object: Value,
        is_dry_run: bool,
        actor: Option<Actor>,
    ) -> Self {
        let name = servers.unused_name();
        let path = format!(
            "{}/{}",
            subject.path,
            text(&object["metadata"]["name"]).replace(NAME, &name)
        );
        let creates = actor.as_ref().is_some_and(|actor| actor.creates);
        let mut session = Self {
            user: actor.as_ref().map(|actor| actor.user.replace(NAME, &name)),
            servers,
            subject,
            case: Case {
                object: object.clone(),
                is_dry_run,
                steps: Vec::new(),
                actor,
            },
            uncompared: Vec::new(),
            current: Value::Null,
            responses: Default::default(),
            differences: Vec::new(),
            has_duplicate_keys: has_duplicate_keys(&object),
            stored: None,
            accepted: 0,
            effects: Vec::new(),
            aliases: [Aliases::new(&name), Aliases::new(&name)],
        };
        let query = if is_dry_run { "?dryRun=All" } else { "" };
        let mut create = Request::new("POST", &format!("{}{query}", subject.path), object);
        create.user = session.user.clone().filter(|_| creates);
        session.send(&create);
        if subject.is_stored && !is_dry_run && session.responses.iter().any(Response::is_success) {
            session.stored = Some(path);
        }
        session
    }

    /// Runs a given case.
    pub(crate) fn replay(servers: &'a Servers, subject: &'a Subject, case: &Case) -> Self {
        let mut session = Self::start(
            servers,
            subject,
            case.object.clone(),
            case.is_dry_run,
            case.actor.clone(),
        );
        for step in &case.steps {
            session.step(step.clone());
        }
        session
    }

    /// Returns the number of faults in the last responses, which shrinking must not raise.
    pub(crate) fn severity(&self) -> usize {
        let faults = |response: &Response| {
            usize::from(!response.is_success()) + items(&response.body["details"]["causes"]).len()
        };
        self.responses.iter().map(faults).sum()
    }

    /// Returns whether kube-apiserver has stored the object.
    pub(crate) fn can_continue(&self) -> bool {
        self.stored.is_some() && !self.current.is_null()
    }

    /// Sends a request if the case can continue, and returns whether kube-apiserver accepts it.
    pub(crate) fn step(&mut self, step: Step) -> bool {
        let Some(path) = self.stored.as_ref().filter(|_| self.can_continue()) else {
            return false;
        };
        if self.case.steps.is_empty()
            && self.uncompared.is_empty()
            && self.subject.name == "CustomResourceDefinition"
        {
            // The names of a definition become immutable when it is established.
            let is_established = |response: &Response| {
                items(&response.body["status"]["conditions"])
                    .iter()
                    .any(|it| it["type"] == "Established" && it["status"] == "True")
            };
            let is_settled = |response: &Response| response.code == 404 || is_established(response);
            if let Err(error) = self.servers.wait_for(&Request::get(path), &is_settled) {
                self.differences.push(Difference {
                    signature: "not established".into(),
                    detail: error.to_string(),
                });
            }
        }
        let mut request = step.request(&self.current);
        request.user.clone_from(&self.user);
        if request.path == COLLECTION {
            let (collection, name) = path.rsplit_once('/').unwrap_or_default();
            request.path = format!("{collection}?fieldSelector=metadata.name%3D{name}");
        } else {
            request.path.insert_str(0, path);
        }
        if let (Step::Write(.., edit), []) = (&step, &*self.differences) {
            self.has_duplicate_keys = has_duplicate_keys(&edit.applied(&self.current));
        }
        if self.differences.is_empty() {
            self.case.steps.push(step);
        } else {
            self.uncompared.push(step);
        }
        self.send(&request)
    }

    fn send(&mut self, request: &Request) -> bool {
        let requests = self.aliases.each_ref().map(|aliases| {
            let mut own = request.clone();
            aliases.resolve(&mut own.body);
            own
        });
        let mut responses = self.servers.exchange(requests.each_ref());
        for (response, aliases) in responses.iter_mut().zip(&mut self.aliases) {
            if self.subject.is_reconciled() && response.is_success() {
                drop_status(&mut response.body);
            }
            // Of a list, only the code and the calls to webhooks are compared.
            if request.path.contains("?fieldSelector=") && response.is_success() {
                response.body = Value::Null;
            }
            aliases.disguise(&mut response.body);
            aliases.disguise(&mut response.calls);
        }
        if responses[0].body["kind"] == self.case.object["kind"] {
            self.current = responses[0].body.clone();
        }
        let is_accepted = responses[0].is_success();
        if self.differences.is_empty() {
            self.accepted += usize::from(is_accepted);
            self.effects
                .extend(cel_effect(self.subject, request, &responses[0]));
            self.effects.extend(user_effects(request, &responses[0]));
            self.differences = compare(&responses);
            self.responses = responses;
        }
        is_accepted
    }

    /// Removes the object from both servers.
    pub(crate) fn clean_up(&mut self) {
        if let Some(path) = self.stored.take() {
            self.servers.remove(&path);
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.clean_up();
    }
}

impl Servers {
    /// Deletes an object in spite of its finalizers.
    pub(crate) fn remove(&self, path: &str) {
        let delete = Request::new(
            "DELETE",
            path,
            json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"}),
        );
        let is_held = |response: &Response| response.body["metadata"]["finalizers"].is_array();
        if self.exchange([&delete; 2]).iter().any(is_held) {
            self.exchange(
                [&Request::new("PATCH", path, json!({"metadata": {"finalizers": null}})); 2],
            );
        }
    }
}

/// Removes the traces of writes to the status.
fn drop_status(object: &mut Value) {
    edit(object, "/status", None);
    edit(object, "/metadata/resourceVersion", None);
    if let Some(Value::Array(entries)) = object.pointer_mut("/metadata/managedFields") {
        entries.retain(|entry| entry["subresource"] != "status");
    }
}
