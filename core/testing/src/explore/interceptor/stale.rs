//! A restart against an API server whose cache lags, which Sieve calls time travel.
//!
//! Source: "Kubernetes API Concepts", on resource versions. A list with the version 0 may return
//! an older state than the client has seen before. Every other list is current.

use super::{Interceptor, Verdict};
use crate::{
    Result,
    explore::{
        Disturbance,
        objects::{is_terminating, uid_of},
        symptom::Symptom,
        timing::{LAG_OF_ONE_EVENT, RESTART_TIME},
    },
    faults::{accepts_stale, resource_of},
    requests::Call,
};
use http::{Request, request::Parts};

/// Kinds whose deletion does harm even if the operator creates them again.
const STATEFUL_KINDS: [(&str, &str); 2] = [
    (
        "PersistentVolumeClaim",
        "/registry/core/persistentvolumeclaims/",
    ),
    ("StatefulSet", "/registry/apps/statefulsets/"),
];

/// The next list of `resource` that accepts any version is to get `version`.
pub(super) struct StaleList {
    index: usize,
    resource: String,
    version: u64,
}

impl Interceptor {
    /// Shows the restarted processes the owner as the scenario's write `number` to it has left it.
    pub(super) async fn restart_stale(
        &self,
        index: usize,
        subject: &str,
        number: usize,
    ) -> Result<Verdict> {
        self.take_over().await?;
        let owner = self.object(subject)?;
        let write = owner.scenario_writes.get(number - 1);
        let version = write
            .and_then(|write| write.version)
            .ok_or("that write left no version")?;

        // This fails if the version has been compacted.
        let url = owner.target.url();
        let collection = url
            .rsplit_once('/')
            .map_or("", |(collection, _)| collection);
        let probe = Request::get(format!("{collection}?{}", exactly(version))).body(vec![])?;
        self.client.request_text(probe).await?;

        let before = self.stateful_objects().await?;
        let resource = owner.target.resource();
        let processes = self.state().instances.clone();
        for process in processes.keys() {
            let events = self
                .cluster()?
                .faults()
                .planned(process, "watch", &resource)?;
            events
                .lag_watch(self.pace.shorten(LAG_OF_ONE_EVENT))
                .times(1);
        }
        self.state().stale_list = Some(StaleList {
            index,
            resource,
            version,
        });
        self.announce("restart the operator".to_owned());
        self.restart_processes();
        self.sleep(RESTART_TIME).await;

        let after = self.stateful_objects().await?;
        let Some((kind, name, _)) = before.iter().find(|object| !after.contains(object)) else {
            return Ok(Verdict::Passed);
        };
        let message = format!(
            "the {kind} {name} is deleted when the operator restarts and lists an outdated state \
             of {subject}. It should read the owner from the API before it deletes data"
        );
        let name = [Disturbance::StaleRestart.family(), kind, "deleted"];
        Ok(Verdict::Bug(Symptom::new(&name, message)))
    }

    /// Returns the kind, name and UID of each object that holds data, and is not being deleted.
    async fn stateful_objects(&self) -> Result<Vec<(&'static str, String, String)>> {
        let mut found = vec![];
        for (kind, prefix) in STATEFUL_KINDS {
            let all = self.stored_under(prefix.to_owned()).await?;
            for object in all.iter().filter(|object| !is_terminating(object)) {
                found.push((
                    kind,
                    object["metadata"]["name"].to_string(),
                    uid_of(object).to_owned(),
                ));
            }
        }
        Ok(found)
    }

    pub(super) fn make_list_stale(&self, process: &str, call: &Call, request: &mut Parts) {
        let is_due = |list: &mut StaleList| {
            list.resource == resource_of(&call.info) && accepts_stale(&call.info, request)
        };
        let Some(list) = self.state().stale_list.take_if(is_due) else {
            return;
        };
        let pairs = request.uri.query().unwrap_or_default().split('&');
        let kept = Vec::from_iter(pairs.filter(|pair| !pair.starts_with("resourceVersion")));
        let uri = format!(
            "{}?{}&{}",
            request.uri.path(),
            exactly(list.version),
            kept.join("&")
        );
        if let Ok(uri) = uri.parse() {
            request.uri = uri;
            self.announce(format!(
                "give {process} an outdated list of {}",
                list.resource
            ));
            self.hit(list.index, "");
        }
    }
}

fn exactly(version: u64) -> String {
    format!("resourceVersion={version}&resourceVersionMatch=Exact")
}
