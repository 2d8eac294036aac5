//! Maintains the status conditions that the server itself owns: whether the backend of an
//! APIService is reachable, and whether the priority level of a FlowSchema exists.

use super::{Call, create::metadata, definitions::write, resource_metrics, update::Change};
use crate::{
    cache::{Scope, View},
    server::Server,
    status::Result,
    tree::{Tree, Value},
};
use async_trait::async_trait;
use std::{sync::Arc, time::Duration};

const SERVICES: (&str, &str, &str) = ("apiregistration.k8s.io", "v1", "apiservices");
const FLOWS: (&str, &str, &str) = ("flowcontrol.apiserver.k8s.io", "v1", "flowschemas");
/// The resources that these conditions depend on.
const WATCHED: [&str; 4] = [
    "/services",
    "apiregistration.k8s.io/apiservices",
    "flowcontrol.apiserver.k8s.io/flowschemas",
    "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations",
];
/// The priority levels that count as existing even without an object.
const MANDATORY_LEVELS: [&str; 2] = ["exempt", "catch-all"];
/// The delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the conditions up to date for as long as it is polled.
pub(crate) async fn reconcile(server: Arc<Server>) {
    loop {
        let watch = |resource| server.cache.watch_from_now(resource, Scope::All).1;
        let [a, b, c, d] = WATCHED.map(watch);
        match look(&server, &server.view()).await {
            Ok(()) => luthier_env::select! {
                () = a.wait() => {}
                () = b.wait() => {}
                () = c.wait() => {}
                () = d.wait() => {}
            },
            Err(error) => {
                tracing::warn!(%error, "a condition cannot be written");
                server.env.sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// A condition without its transition time.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    kind: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

async fn look(server: &Arc<Server>, view: &View) -> Result<()> {
    type Find = fn(&Server, &View, &Tree) -> Finding;
    let mut failed = None;
    for (of, find) in [(SERVICES, available as Find), (FLOWS, dangling)] {
        for object in view.resource(of.0, of.2).iter() {
            let tree = object.tree();
            let finding = find(server, view, &tree);
            if finding.is_in(&tree) {
                continue;
            }
            match write(server, of, object.name(), "status", &finding).await {
                Err(error) if error.code != 404 => failed = Some(error),
                _ => {}
            }
        }
    }
    failed.map_or(Ok(()), Err)
}

fn available(server: &Server, view: &View, object: &Tree) -> Finding {
    let finding = |status, reason, message| Finding {
        kind: "Available",
        status,
        reason,
        message,
    };
    let Some(service) = object.path(&["spec", "service"]) else {
        let message = "Local APIServices are always available";
        return finding("True", "Local", message.into());
    };
    let served = ["group", "version"].map(|field| object.text(object.root(), &["spec", field]));
    if server.scraper.is_some() && served == [resource_metrics::GROUP, resource_metrics::VERSION] {
        let message = "The API server serves this API itself, and does not use the service";
        return finding("True", "Local", message.into());
    }
    let text = |field| object.text(service, &[field]);
    let (namespace, name) = (text("namespace"), text("name"));
    let called = format!("service/{name} in {}", crate::status::go_quote(&namespace));
    match view.get("", "services", &namespace, &name) {
        None => {
            let message = format!("{called} is not present");
            finding("False", "ServiceNotFound", message)
        }
        Some(_) => {
            let message =
                format!("{called} is not asked: requests are not passed on to other API servers");
            finding("False", "FailedDiscoveryCheck", message)
        }
    }
}

fn dangling(_: &Server, view: &View, object: &Tree) -> Finding {
    let level = object.text(
        object.root(),
        &["spec", "priorityLevelConfiguration", "name"],
    );
    let known = MANDATORY_LEVELS.contains(&&*level)
        || view
            .get(FLOWS.0, "prioritylevelconfigurations", "", &level)
            .is_some();
    let (status, reason, end) = match known {
        true => ("False", "Found", "and it exists"),
        false => ("True", "NotFound", "but there is no such object"),
    };
    let level = crate::status::go_quote(&level);
    Finding {
        kind: "Dangling",
        status,
        reason,
        message: format!(
            "This FlowSchema references the PriorityLevelConfiguration object named {level} {end}"
        ),
    }
}

impl Finding {
    fn is_in(&self, object: &Tree) -> bool {
        let all = object.path(&["status", "conditions"]).into_iter();
        let mut all = all.flat_map(|all| object.items(all));
        all.any(|condition| {
            let is = |field, value: &str| object.text(condition, &[field]) == value;
            is("type", self.kind)
                && is("status", self.status)
                && is("reason", self.reason)
                && is("message", &self.message)
        })
    }
}

#[async_trait]
impl Change for Finding {
    async fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let mut new = old.cloned().unwrap_or_else(Tree::object);
        metadata(&mut new);
        let status = new.object_at(new.root(), "status");
        let all = new.array_at(status, "conditions");
        let mut own = new.items(all);
        let found = own.find(|at| new.text(*at, &["type"]) == self.kind);
        drop(own);
        let condition = found.unwrap_or_else(|| new.push(all, Value::Object));
        if new.text(condition, &["status"]) != self.status {
            new.set(condition, "lastTransitionTime", &*call.server.time());
        }
        for (field, value) in [
            ("type", self.kind),
            ("status", self.status),
            ("reason", self.reason),
            ("message", &*self.message),
        ] {
            new.set(condition, field, value);
        }
        Ok(new)
    }
}
