//! Another actor's changes to a child, made when the cluster is at rest.
//!
//! An operator may create a child only once, or leave a field to others. So damage that stays is a
//! bug only if the operator shows that it wants it undone: it tries in vain, or it undoes it when a
//! restart or a new spec makes it look.

use super::{Interceptor, Verdict, foreign::has_annotation};
use crate::{
    Result,
    explore::{
        Disturbance,
        drifts::mirrors,
        objects::{Object, Target, is_finished, is_terminating, owner_uids, uid_of},
        step::{Action, Drift, Edit, Mark, Start},
        symptom::Symptom,
        timing::{QUIET_TIME, REPAIR_TIME, RESTART_TIME},
    },
};
use serde_json::{Value, json};
use std::time::Duration;

/// Kinds that serve for as long as their owner lives, and so are never meant to exist only once.
const LASTING_KINDS: [&str; 4] = ["DaemonSet", "Deployment", "Service", "StatefulSet"];
/// Kinds that an operator may run once for each spec.
const TASK_KINDS: [&str; 2] = ["Job", "Pod"];
const MAX_SPEC_PROMPTS: usize = 3;
/// The number of times in a row that an annotation must be removed to count as a fight.
const FIGHT_ROUNDS: usize = 3;

/// A child before another actor changed it.
struct Intact {
    child: Object,
    owner: Object,
    state: Value,
    /// The UIDs of the owner's children of this kind, including this one.
    siblings: Vec<String>,
}

impl Interceptor {
    pub(super) async fn disturb_child(
        &self,
        index: usize,
        alias: &str,
        drift: &Drift,
    ) -> Result<Verdict> {
        self.take_over().await?;
        let intact = self.find_child(alias).await?;
        let target = &intact.child.target;
        let start = self.env.now().0;

        let (damage, edit) = match drift {
            Drift::AddFields => return self.contest_fields(index, &intact).await,
            Drift::Delete => {
                self.announce(format!("delete {alias}"));
                self.delete(target).await?;
                (
                    format!("{alias} is not created again after another actor deletes it"),
                    None,
                )
            }
            Drift::Set(edit) => {
                let pointer = &edit.pointer;
                if intact.state.pointer(pointer) == edit.value.as_ref() {
                    return Err("the field has that value already".into());
                }
                self.announce(format!("change {pointer} of {alias}"));
                self.patch(target, &replacement(pointer, json!(edit.value)))
                    .await?;
                (
                    format!("{pointer} of {alias} is not restored after another actor changes it"),
                    Some(edit),
                )
            }
        };
        self.hit(index, "");

        if self
            .until_stored(target, REPAIR_TIME, |all| intact.is_repaired(edit, all))
            .await?
        {
            // The rest of that reconcile may still fail the run.
            self.rest().await?;
            return Ok(Verdict::Passed);
        }
        Ok(match self.proof_of_intent(&intact, edit, start).await? {
            Some((word, proof)) => intact.bug(
                Disturbance::DeletedChild,
                word,
                format!("{damage}.\n{proof}"),
            ),
            None => Verdict::Tolerated(damage),
        })
    }

    async fn find_child(&self, alias: &str) -> Result<Intact> {
        let mut candidates = vec![];
        {
            let written = &self.state().observed.written;
            for child in written
                .of_processes()
                .filter(|child| child.alias() == alias)
            {
                let owner = written.owner_of(child);
                candidates.extend(owner.map(|owner| (child.clone(), owner.clone())));
            }
        }
        candidates.sort_by_key(|(child, _)| child.created_at);

        let is_active = |object: &Value| !is_terminating(object) && !is_finished(object);
        for (child, mut owner) in candidates.into_iter().rev() {
            let state = self.stored(&child.target).await?.filter(is_active);
            let owners_state = self.stored(&owner.target).await?.filter(is_active);
            if let Some((state, owners_state)) = state.zip(owners_state) {
                owner.latest = owners_state;
                let all = self.stored_under(child.target.prefix()).await?;
                let siblings = peers(&state, &all).map(str::to_owned).collect();
                return Ok(Intact {
                    child,
                    owner,
                    state,
                    siblings,
                });
            }
        }
        Err("the child or its owner is gone, or has finished".into())
    }

    /// Returns the reason to believe that the operator wants the damage undone, if there is one,
    /// after a word for the name of the finding. Each word calls for another fix.
    async fn proof_of_intent(
        &self,
        intact: &Intact,
        edit: Option<&Edit>,
        since: Duration,
    ) -> Result<Option<(&'static str, String)>> {
        let Intact { child, owner, .. } = intact;
        let target = &child.target;
        let remains = self.stored(target).await?;
        if remains.as_ref().is_some_and(is_terminating)
            || self.stored(&owner.target).await?.is_none()
        {
            return Err("a finalizer holds the child, or its owner is gone".into());
        }

        self.announce("restart the operator".to_owned());
        self.restart_processes();
        if self
            .until_stored(target, RESTART_TIME, |all| intact.is_repaired(edit, all))
            .await?
        {
            self.rest().await?;
            let proof = "The operator repairs it after a restart, so it misses the change: it \
                should watch this kind and set an owner reference, or reconcile periodically.";
            return Ok(Some(("unwatched", proof.to_owned())));
        }
        if let Some(refusal) = self.last_refusal(target, since) {
            let proof = format!("The operator tries in vain: {refusal}");
            return Ok(Some(("rejected", proof)));
        }

        // A later write of the scenario may have paused the owner, or retired the child.
        let last_write = owner.scenario_writes.last().map(|write| write.phase);
        if last_write > child.reconciled_in || TASK_KINDS.contains(&child.kind()) {
            return Ok(None);
        }
        if edit.is_none() && intact.siblings.len() == 1 && LASTING_KINDS.contains(&child.kind()) {
            let proof = format!(
                "Its owner has no {} now, even after a restart.",
                child.kind()
            );
            return Ok(Some(("unrepaired", proof)));
        }
        let proof = "The operator repairs it only when the spec of its owner changes.";
        Ok(self
            .is_repaired_by_new_spec(intact, edit)
            .await?
            .then(|| ("unrepaired", proof.to_owned())))
    }

    /// Describes the latest attempt of a process to write `target`, if the API has rejected it.
    fn last_refusal(&self, target: &Target, since: Duration) -> Option<String> {
        let state = self.traffic.lock();
        let requests = state.trace.as_ref()?.requests.iter().rev();
        let mut writes = requests
            .take_while(|r| r.time >= since)
            .filter(|r| r.is_write);
        let last = writes.find(|write| Target::of(&write.info).key() == target.key())?;
        let is_refused = match (&*last.info.verb, last.status?) {
            ("create", 409) | ("delete", _) => false,
            (_, status) => status >= 400,
        };
        is_refused.then(|| format!("{}: {}", last.summary, last.message))
    }

    /// Changes single fields of the owner's spec, and changes them back.
    async fn is_repaired_by_new_spec(
        &self,
        intact: &Intact,
        damage: Option<&Edit>,
    ) -> Result<bool> {
        let owner = &intact.owner;
        let mut prompts = vec![];
        for step in &self.undisturbed.spec_changes {
            if let Action::Start(Start::Spec(Edit { pointer, value: Some(other) })) = &step.action
                && step.subject == owner.target.subject()
                && let Some(own) = owner.latest.pointer(pointer)
                && own != other
                // A switch may turn the child off and on, or end a pause.
                && !own.is_boolean()
                && damage.is_none_or(|damage| mirrors(&intact.state, &damage.pointer, own))
            {
                prompts.push((pointer, [other, own]));
            }
        }

        for (pointer, values) in prompts.into_iter().take(MAX_SPEC_PROMPTS) {
            for value in values {
                self.announce(format!(
                    "set {pointer} of {} to {value}",
                    owner.target.subject()
                ));
                self.mark_unread(&owner.target);
                match self
                    .patch(&owner.target, &replacement(pointer, value.clone()))
                    .await
                {
                    Err(kube::Error::Api(_)) => break,
                    other => other?,
                };
                self.await_reaction(&owner.target).await?;
            }
            let Some(now) = self.stored(&intact.child.target).await? else {
                continue;
            };
            let is_restored = |damage: &Edit| {
                uid_of(&now) == uid_of(&intact.state)
                    && now.pointer(&damage.pointer) == intact.state.pointer(&damage.pointer)
            };
            if damage.is_none_or(is_restored) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Keeps an annotation on a child, as the Deployment controller and many add-ons do. The child
    /// is the operator's to replace, but not in answer to each such write.
    async fn contest_fields(&self, index: usize, intact: &Intact) -> Result<Verdict> {
        let target = &intact.child.target;
        for _ in 0..FIGHT_ROUNDS {
            self.add_mark(Mark::Fields, target).await?;
            self.hit(index, "");
            if !self
                .until_stored(target, QUIET_TIME, |all| !all.iter().any(has_annotation))
                .await?
            {
                return Ok(Verdict::Passed);
            }
            self.rest().await?;
        }
        let message = format!(
            "the operator removes another controller's annotation from {} whenever that is added, \
             so the two would never stop writing",
            intact.child.alias()
        );
        Ok(intact.bug(Disturbance::ForeignFields, "contested", message))
    }
}

impl Intact {
    /// Returns whether `all`, the objects of the child's kind, show that `edit` or else the
    /// deletion was answered. A new child may have another name, and a new password.
    fn is_repaired(&self, edit: Option<&Edit>, all: &[Value]) -> bool {
        let same = all
            .iter()
            .find(|other| uid_of(other) == uid_of(&self.state));
        match edit.zip(same) {
            Some((edit, same)) => same.pointer(&edit.pointer) != edit.value.as_ref(),
            None => peers(&self.state, all).any(|uid| !self.siblings.iter().any(|old| old == uid)),
        }
    }

    fn bug(&self, kind: Disturbance, word: &str, message: String) -> Verdict {
        let name = [kind.family(), self.child.kind(), word];
        Verdict::Bug(Symptom::new(&name, message))
    }
}

/// Returns the UIDs of those of `all` that share an owner with `child`, or like it have none.
fn peers<'a>(child: &'a Value, all: &'a [Value]) -> impl Iterator<Item = &'a str> {
    let is_peer = |other: &&Value| {
        owner_uids(other).eq(owner_uids(child))
            || owner_uids(other).any(|uid| owner_uids(child).any(|own| own == uid))
    };
    all.iter().filter(is_peer).map(uid_of)
}

fn replacement(pointer: &str, value: Value) -> Value {
    json!([{ "op": "replace", "path": pointer, "value": value }])
}
