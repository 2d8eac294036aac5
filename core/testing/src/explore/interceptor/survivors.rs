//! Orphaned children and another controller's condition, which must survive the reconcile that is
//! under way. The scenario expects neither, so the run ends with their check.

use super::{
    Interceptor, Verdict,
    admin::{FIELD_MANAGER, MERGE_PATCH},
};
use crate::{
    Result,
    explore::{
        Disturbance,
        objects::{Target, is_terminating, items, owner_uids, uid_of},
        symptom::Symptom,
        timing::QUIET_TIME,
    },
};
use http::{Request, header};
use serde_json::{Value, json};
use std::sync::Arc;

const CONDITION_TYPE: &str = "AnotherController";

impl Interceptor {
    /// Deletes an owner as `kubectl delete --cascade=orphan` does, and checks that its children stay.
    pub(super) async fn orphan_children(self: &Arc<Self>, index: usize, subject: &str) -> Result {
        let target = self.object(subject)?.target;
        let owner = self.stored(&target).await?.filter(|it| !is_terminating(it));
        let owner = owner.ok_or("the owner is deleted already")?;
        let uid = uid_of(&owner).to_owned();
        let children = self.children_of(&uid).await?;

        self.begin_check(format!("delete {subject}, and orphan its children"));
        let url = format!("{}?propagationPolicy=Orphan", target.url());
        let deletion = Request::delete(url).body(vec![])?;
        self.client.request_text(deletion).await?;
        let is_waiting = |object: &Value| {
            uid_of(object) == uid && items(&object["metadata"]["finalizers"]).any(|f| f == "orphan")
        };
        let has_orphaned = |all: &[Value]| !all.iter().any(is_waiting);
        if !self.until_stored(&target, QUIET_TIME, has_orphaned).await? {
            self.conclude(Verdict::Void(
                "the cluster has no garbage collector".to_owned(),
            ));
            return Ok(());
        }
        self.hit(index, target.subject());

        let children = children.into_iter().map(|it| (self.last_written(&it), it));
        let children = Vec::from_iter(children);
        let this = self.clone();
        self.spawn_detour(async move {
            this.sleep(QUIET_TIME).await;
            this.conclude(this.judge_orphans(&uid, &children).await?);
            Ok(())
        });
        Ok(())
    }

    /// Returns the address of each object that a process has given the owner `uid`.
    async fn children_of(&self, uid: &str) -> Result<Vec<Target>> {
        let targets = {
            let written = &self.state().observed.written;
            Vec::from_iter(written.of_processes().map(|child| child.target.clone()))
        };
        let is_child = |it: &Value| owner_uids(it).any(|of| of == uid) && !is_terminating(it);
        let mut children = vec![];
        for target in targets {
            if self.stored(&target).await?.is_some_and(|it| is_child(&it)) {
                children.push(target);
            }
        }
        Ok(children)
    }

    /// Returns the response to the latest write of an object.
    fn last_written(&self, target: &Target) -> Value {
        let objects = &self.state().observed.written.objects;
        let object = objects.get(&target.subject());
        object.map_or(Value::Null, |it| it.latest.clone())
    }

    /// A child is lost only by a write that restores its reference. Any other deletion may be meant.
    /// `children` have their last writes from before the orphaning.
    async fn judge_orphans(&self, owner: &str, children: &[(Value, Target)]) -> Result<Verdict> {
        let is_owned = |object: &Value| owner_uids(object).any(|uid| uid == owner);
        for (before, target) in children {
            let stored = self.stored(target).await?.unwrap_or_default();
            let written = self.last_written(target);
            if !is_owned(&stored) && (written == *before || !is_owned(&written)) {
                continue;
            }
            let message = format!(
                "{} does not survive a deletion of its owner with --cascade=orphan. A write that \
                 sets an owner reference must name the child's resourceVersion, and after a \
                 conflict confirm that the owner is not being deleted",
                target.subject()
            );
            let kind = before["kind"].as_str().unwrap_or_default();
            let name = [Disturbance::OrphanedChildren.family(), kind, "orphan lost"];
            return Ok(Verdict::Bug(Symptom::new(&name, message)));
        }
        Ok(Verdict::Passed)
    }

    /// Adds a condition to the status of `target`, and checks that it stays.
    pub(super) async fn add_condition(self: &Arc<Self>, index: usize, target: Target) -> Result {
        let before = self.stored(&target).await?.ok_or("the object is gone")?;
        let foreign = json!({
            "type": CONDITION_TYPE,
            "status": "True",
            "reason": "Added",
            "message": "",
            "lastTransitionTime": before["metadata"]["creationTimestamp"],
        });
        let conditions = items(&before["status"]["conditions"]).chain([&foreign]);
        let patch = json!({
            "metadata": { "resourceVersion": before["metadata"]["resourceVersion"] },
            "status": { "conditions": Vec::from_iter(conditions) },
        });
        let url = format!("{}/status?fieldManager={FIELD_MANAGER}", target.url());
        let request = Request::patch(url).header(header::CONTENT_TYPE, MERGE_PATCH);
        let request = request.body(patch.to_string().into_bytes())?;
        if !has_condition(&self.client.request(request).await?) {
            return Err("the status cannot hold another controller's condition".into());
        }
        self.begin_check(format!("add a foreign condition to {}", target.subject()));
        self.hit(index, target.subject());

        let this = self.clone();
        self.spawn_detour(async move {
            this.sleep(QUIET_TIME).await;
            let now = this.stored(&target).await?.unwrap_or_default();
            this.conclude(judge_condition(&target, &before, &now));
            Ok(())
        });
        Ok(())
    }

    /// Announces an action after which a failure of the scenario proves nothing.
    fn begin_check(&self, action: String) {
        self.announce(action);
        let reason = "the run ended before its check".to_owned();
        self.state().verdict.get_or_insert(Verdict::Void(reason));
    }

    fn conclude(&self, verdict: Verdict) {
        self.state().verdict = Some(verdict);
        self.cut.cancel();
    }
}

fn judge_condition(target: &Target, before: &Value, now: &Value) -> Verdict {
    if uid_of(now) != uid_of(before) {
        return Verdict::Void("the object is gone".to_owned());
    }
    if has_condition(now) {
        return Verdict::Passed;
    }
    let message = format!(
        "the operator erased the condition of another controller from {}. A write of the status \
         must keep such entries, and name the resourceVersion",
        target.subject()
    );
    let kind = now["kind"].as_str().unwrap_or_default();
    let name = [
        Disturbance::ForeignCondition.family(),
        kind,
        "condition erased",
    ];
    Verdict::Bug(Symptom::new(&name, message))
}

fn has_condition(object: &Value) -> bool {
    items(&object["status"]["conditions"]).any(|condition| condition["type"] == CONDITION_TYPE)
}
