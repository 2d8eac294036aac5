//! The past that the search gives to an object as the scenario creates it: another spec, or an
//! earlier object of the same name.
//!
//! The object ends as the scenario wants it, so the undisturbed run shows how the run must end, and
//! the scenario's own assertions still hold.

use super::{
    Interceptor, Outgoing, Verdict,
    admin::{JSON_PATCH, collect},
    foreign,
};
use crate::{
    Result,
    crash_points::below,
    explore::{
        objects::{Object, Target, items, owner_uids, uid_of},
        step::{Action, Mark, Start},
        symptom::role,
        timing::{MAX_BUSY_TIME, POLL_INTERVAL, READ_TIME, RECREATION_GAP},
    },
    report::described,
};
use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode, header};
use kube::Client;
use luthier_env::Cancel;
use serde_json::{Value, json};
use std::{collections::BTreeSet, future::pending, sync::Arc};

const APPLY: &str = "application/apply-patch+yaml";
/// The finalizers that admission adds, and that only a controller of the cluster removes.
const PROTECTIONS: [&str; 2] = [
    "kubernetes.io/pv-protection",
    "kubernetes.io/pvc-protection",
];

impl Interceptor {
    /// Waits until each object on a detour is as the scenario believes it to be.
    pub(crate) async fn finish_detours(&self) {
        if self.has_process() {
            let detours = self.state().detours.clone();
            for ended in detours {
                ended.cancelled().await;
            }
        }
    }

    /// Starts `action`, and holds up the scenario's next request until it has ended.
    pub(super) fn spawn_detour(
        self: &Arc<Self>,
        action: impl Future<Output = Result> + Send + 'static,
    ) {
        let ended = Cancel::new();
        self.state().detours.push(ended.clone());
        let this = self.clone();
        let task = async move {
            this.void_on_error(action.await);
            ended.cancel();
        };
        self.env.spawn("detour", task).detach();
    }

    /// Returns the steps, with their indices, for the object that `outgoing` is about to create.
    pub(super) fn starts(&self, outgoing: &Outgoing) -> Vec<(usize, Start)> {
        let info = &outgoing.call.info;
        let media = outgoing.parts.headers.get(header::CONTENT_TYPE);
        let creates = info.verb == "create" || media.is_some_and(|media| media == APPLY);
        let subject = Target::of(info).subject();
        // An earlier attempt may be meant to fail.
        let known = self.undisturbed.written.objects.get(&subject);
        let is_meant = known.is_some_and(|known| known.manifest == Some(outgoing.object()))
            || self.undisturbed.answers.has_succeeded(outgoing);
        if !creates || !outgoing.call.is_write() || !is_meant || self.object(&subject).is_ok() {
            return vec![];
        }

        let steps = self.plan.iter().enumerate();
        let own = steps.filter(|(index, step)| {
            step.subject == subject && !self.state().hits.contains_key(index)
        });
        let starts = own.filter_map(|(index, step)| match &step.action {
            Action::Start(start) => Some((index, start.clone())),
            _ => None,
        });
        starts.collect()
    }

    /// Sends a request of the scenario. Never returns if its detour cannot be taken.
    pub(super) async fn send_with_detour(
        self: &Arc<Self>,
        client: &Client,
        outgoing: &Outgoing,
    ) -> Result<Response<Bytes>> {
        let starts = self.starts(outgoing);
        if starts.is_empty() {
            let response = self.send_recorded(client, outgoing).await?;
            self.outwait_foreign_finalizer(&outgoing.call).await?;
            return Ok(response);
        }
        match self.create(client, outgoing, starts).await {
            Ok(response) => Ok(response),
            Err(error) => {
                self.end(Verdict::Void(described(&*error)));
                pending().await
            }
        }
    }

    async fn create(
        self: &Arc<Self>,
        client: &Client,
        creation: &Outgoing,
        starts: Vec<(usize, Start)>,
    ) -> Result<Response<Bytes>> {
        let target = Target::of(&creation.call.info);
        let mut first = creation.object();
        for (_, start) in &starts {
            match start {
                Start::Spec(edit) => edit
                    .apply(&mut first)
                    .ok_or("the change does not fit the spec")?,
                Start::Finalizer => {
                    self.announce(format!("add {} to {}", Mark::Finalizer, target.subject()));
                    first["metadata"]["finalizers"] = foreign::finalizers(&first, true);
                }
                Start::Twice { .. } | Start::Never => {}
            }
        }
        let response = self
            .send_recorded(client, &creation.with_object(&first))
            .await?;
        // The scenario may try again, as while a webhook starts.
        if response.status().is_server_error() || response.status() == StatusCode::NOT_FOUND {
            return Ok(response);
        }
        let response = accepted(response)?;
        if let [(index, Start::Finalizer)] = starts[..] {
            self.hit(index, "");
            self.guard(
                Mark::Finalizer,
                target,
                &serde_json::from_slice(response.body())?,
            )?;
            return Ok(response);
        }

        let rest = self.clone().complete(creation.clone(), starts);
        if self.has_process() {
            return rest.await;
        }
        // The scenario must go on to start the operator, which would otherwise see only the end.
        self.spawn_detour(async { rest.await.map(drop) });
        Ok(response)
    }

    /// Lets the operator act on the first form of an object, and then on the scenario's.
    async fn complete(
        self: Arc<Self>,
        creation: Outgoing,
        starts: Vec<(usize, Start)>,
    ) -> Result<Response<Bytes>> {
        while !self.has_process() {
            self.sleep(POLL_INTERVAL).await;
        }
        let target = Target::of(&creation.call.info);
        if !self.await_reaction(&target).await? {
            return Err("no process read the object before the scenario's next request".into());
        }

        if let [(index, Start::Twice { is_unseen })] = starts[..] {
            return self.recreate(index, &creation, is_unseen).await;
        }
        self.traffic.note(format!(
            "search: give {} the scenario's spec",
            target.subject()
        ));
        self.mark_unread(&target);
        let response = self.restore(&creation, &starts).await?;
        for (index, _) in starts {
            self.hit(index, "then the scenario's own spec");
        }
        // Otherwise the scenario could mistake the status of the first spec for that of its own.
        self.await_reaction(&target).await?;
        Ok(response)
    }

    /// Takes back the changes with which the object of `creation` has started.
    async fn restore(
        &self,
        creation: &Outgoing,
        starts: &[(usize, Start)],
    ) -> Result<Response<Bytes>> {
        let send =
            async |outgoing: &Outgoing| accepted(collect(&self.client, outgoing.request()).await?);
        let target = Target::of(&creation.call.info);
        let subject = target.subject();
        let usual = &self.undisturbed.written;
        let is_custom = usual.custom.contains(&target.resource());
        let first = self.object(&subject)?.admitted.unwrap_or_default();

        // An apply removes the fields that its manager no longer names.
        let mut applied = None;
        if creation.parts.method == Method::PATCH {
            let response = send(creation).await?;
            if is_custom {
                return Ok(response);
            }
            applied = Some(serde_json::from_slice(response.body())?);
        }

        let mut operations = vec![];
        if is_custom {
            let manifest = creation.object();
            for (_, start) in starts {
                let Start::Spec(edit) = start else { continue };
                let field = format!("/{}", edit.pointer.split('/').nth(1).unwrap_or_default());
                operations.push(match manifest.pointer(&field) {
                    Some(value) => json!({ "op": "add", "path": field, "value": value }),
                    None => json!({ "op": "remove", "path": field }),
                });
            }
        } else if let Some(wanted) = usual
            .objects
            .get(&subject)
            .and_then(|it| it.admitted.as_ref())
        {
            // The API derives defaults from a changed value, such as a Service's target port. Those
            // go back too, and what the cluster or a process has set since then stays.
            let current = applied.as_ref().unwrap_or(&first);
            let changed = differing("", &first, wanted);
            operations.extend(
                changed
                    .iter()
                    .filter_map(|it| reversal(it, current, wanted)),
            );
        }
        send(&patch_request(creation, operations)?).await
    }

    async fn recreate(
        &self,
        index: usize,
        creation: &Outgoing,
        is_unseen: bool,
    ) -> Result<Response<Bytes>> {
        let target = Target::of(&creation.call.info);
        let uid = uid_of(&self.object(&target.subject())?.latest).to_owned();
        let first = self.achievements(&target).await?;
        let processes = self.state().instances.clone();
        for process in processes.keys().filter(|_| is_unseen) {
            let events = self
                .cluster()?
                .faults()
                .planned(process, "watch", &target.resource())?;
            events
                .miss_events(self.pace.shorten(RECREATION_GAP))
                .times(1);
        }

        self.announce(format!("delete {}", target.subject()));
        self.delete(&target).await?;
        let is_gone = |all: &[Value]| all.iter().all(|object| uid_of(object) != uid);
        if !self.until_stored(&target, MAX_BUSY_TIME, is_gone).await? {
            return Err(format!("{} stayed after its deletion", target.subject()).into());
        }
        self.collect_garbage(&uid).await?;
        if !is_unseen {
            self.rest().await?;
            self.collect_garbage(&uid).await?;
        }

        self.announce(format!("create {} again", target.subject()));
        self.mark_unread(&target);
        let response = accepted(collect(&self.client, creation.request()).await?)?;
        self.hit(index, "");
        // From a stale cache, the operator may have made more children for the first owner.
        self.await_reaction(&target).await?;
        if self.collect_garbage(&uid).await? {
            self.rest().await?;
        }
        let second = self.achievements(&target).await?;
        self.state().has_served_successor = second == first;
        Ok(response)
    }

    /// Returns the words of an owner's status without numbers and times, and its number of children.
    async fn achievements(&self, owner: &Target) -> Result<(String, usize)> {
        let owner = self.stored(owner).await?.unwrap_or_default();
        let written = &self.state().observed.written;
        let is_child =
            |object: &&Object| position_of_owner(&object.latest, uid_of(&owner)).is_some();
        Ok((
            role(&owner["status"].to_string(), &[]),
            written.of_processes().filter(is_child).count(),
        ))
    }

    /// Voids a run whose scenario has failed, if it may only have counted both owners of a name.
    pub(in crate::explore) fn excuse_failure(&self) {
        if self.state().has_served_successor {
            let reason = "the scenario fails, although the second owner got what the first had";
            self.end(Verdict::Void(reason.to_owned()));
        }
    }

    /// Deletes the dependents of a deleted object, since a cluster may have no garbage collector.
    /// Returns whether there were any.
    async fn collect_garbage(&self, uid: &str) -> Result<bool> {
        let known = self.state().observed.written.objects.clone();
        let mut has_collected = false;
        let mut owners = vec![uid.to_owned()];
        while let Some(owner) = owners.pop() {
            for object in known.values() {
                let stored = self.stored(&object.target).await?.unwrap_or_default();
                if owner_uids(&stored).eq([&*owner]) {
                    self.delete(&object.target).await?;
                    self.end_protection(&object.target).await?;
                    has_collected = true;
                    owners.push(uid_of(&stored).to_owned());
                } else if let Some(index) = position_of_owner(&stored, &owner) {
                    let path = format!("/metadata/ownerReferences/{index}");
                    let patch = json!([
                        { "op": "test", "path": format!("{path}/uid"), "value": owner },
                        { "op": "remove", "path": path },
                    ]);
                    self.patch(&object.target, &patch).await?;
                    has_collected = true;
                }
            }
        }
        Ok(has_collected)
    }

    /// Lets a deleted claim or volume go, if the cluster has no controller that would.
    async fn end_protection(&self, target: &Target) -> Result {
        if !self.cluster()?.shared().plan.api_only {
            return Ok(());
        }
        let held = self.stored(target).await?.unwrap_or_default();
        let finalizers = &held["metadata"]["finalizers"];
        let is_protection = |name: &Value| PROTECTIONS.contains(&name.as_str().unwrap_or_default());
        let Some(index) = items(finalizers).position(is_protection) else {
            return Ok(());
        };

        let path = format!("/metadata/finalizers/{index}");
        let patch = json!([
            { "op": "test", "path": path, "value": finalizers[index] },
            { "op": "remove", "path": path },
        ]);
        self.patch(target, &patch).await?;
        Ok(())
    }

    pub(super) fn mark_unread(&self, target: &Target) {
        if let Some(object) = self
            .state()
            .observed
            .written
            .objects
            .get_mut(&target.subject())
        {
            object.is_read = false;
        }
    }

    /// Waits until a process has read an object and acted on it. Returns false if none reads it.
    pub(super) async fn await_reaction(&self, target: &Target) -> Result<bool> {
        let subject = target.subject();
        let is_read = || {
            self.state()
                .observed
                .written
                .objects
                .get(&subject)
                .is_some_and(|o| o.is_read)
        };
        let has_been_read = self.poll(READ_TIME, is_read).await;

        // An operator may fill its cache at once, and act on a timer.
        let usual = self.undisturbed.reaction_times.get(&subject).copied();
        self.env
            .sleep(usual.unwrap_or_default().min(READ_TIME))
            .await;
        self.rest().await?;
        Ok(has_been_read)
    }

    fn has_process(&self) -> bool {
        !self.traffic.lock().processes.is_empty()
    }
}

fn position_of_owner(object: &Value, owner: &str) -> Option<usize> {
    owner_uids(object).position(|uid| uid == owner)
}

fn accepted(response: Response<Bytes>) -> Result<Response<Bytes>> {
    if response.status().is_success() {
        return Ok(response);
    }
    let status: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    let message = status["message"].as_str().unwrap_or_default();
    Err(format!("the API rejected it: {message}").into())
}

/// Returns the request that applies a JSON patch to the object of `creation`, as the same manager.
fn patch_request(creation: &Outgoing, operations: Vec<Value>) -> Result<Outgoing> {
    let mut outgoing = creation.with_object(&operations.into());
    let parts = &mut outgoing.parts;
    let query = parts.uri.query().unwrap_or_default().split('&');
    // Only an apply may have that parameter.
    let query = Vec::from_iter(query.filter(|pair| !pair.starts_with("force="))).join("&");
    parts.uri = format!("{}?{query}", Target::of(&creation.call.info).url()).parse()?;
    parts.method = Method::PATCH;
    parts
        .headers
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON_PATCH));
    Ok(outgoing)
}

/// Returns the operation of a JSON patch that makes `pointer` in `current` as it is in `wanted`.
fn reversal(pointer: &str, current: &Value, wanted: &Value) -> Option<Value> {
    match (current.pointer(pointer), wanted.pointer(pointer)) {
        (current, wanted) if current == wanted => None,
        (_, None) => Some(json!({ "op": "remove", "path": pointer })),
        (None, Some(value)) => Some(json!({ "op": "add", "path": pointer, "value": value })),
        (_, Some(value)) => Some(json!({ "op": "replace", "path": pointer, "value": value })),
    }
}

/// Returns the pointers of the values below `pointer` in which two objects differ, outside
/// `metadata` and `status`.
fn differing(pointer: &str, one: &Value, other: &Value) -> Vec<String> {
    match (one, other) {
        _ if one == other || matches!(pointer, "/metadata" | "/status") => vec![],
        (Value::Object(left), Value::Object(right)) => {
            let keys = BTreeSet::from_iter(left.keys().chain(right.keys())).into_iter();
            keys.flat_map(|key| differing(&below(pointer, key), &one[key], &other[key]))
                .collect()
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => (0..left.len())
            .flat_map(|i| differing(&format!("{pointer}/{i}"), &left[i], &right[i]))
            .collect(),
        _ => vec![pointer.to_owned()],
    }
}
