//! The signs of a bug, and the names under which those of many runs become one finding.
//!
//! A name depends on the family of the disturbance and on the place of the damage, which for a
//! timeout includes the writes that keep failing and the object that was skipped. It never depends
//! on values, times, the position of a step or the order of the search.
//!
//! An operator that cannot get past a 404 or a 409 has one bug, whether a fault or an early deletion
//! led there. Such runs are named after that request, and all belong to the family `retry`.

use super::{
    Disturbance,
    acceptance::Triggers,
    candidates::has_effect,
    interceptor::Observations,
    runner::{MIN_RETRIES, Record},
    step::{Action, Drift, Intrusion, Start, Step},
};
use crate::{
    Failure, FailureKind,
    crash_points::{Change, Difference, overlap, shorten},
    faults::{Trace, TracedRequest},
    requests::MOCK_GROUP,
};
use luthier_env::Rng;
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The words of a longer text are followed by its hash.
const MAX_NAME_WORDS: usize = 5;
/// The longest usual time between two requests of one reconcile.
const MAX_STEP_INTERVAL: Duration = Duration::from_millis(100);
const RETRY: &str = Disturbance::FailedRequest.family();

#[derive(Clone, Debug)]
pub(super) struct Symptom {
    pub(super) kind: SymptomKind,
    pub(super) name: String,
    pub(super) message: String,
    /// The kind and pointer of a value that differs, which the user may want to ignore.
    pub(super) field: Option<(String, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SymptomKind {
    Stall,
    Difference,
    Other,
}

/// The facts of the undisturbed run that names depend on.
pub(super) struct Namer {
    /// The names of the owners, which a bug has no preference among.
    owners: Vec<String>,
    /// The kind and role of each object that processes create, in the order of creation.
    children: Vec<(String, String)>,
    owner_kinds: Vec<String>,
    /// The items of the lists in the owners' specs, which one loop handles.
    list_items: Vec<String>,
    creations: Vec<Creation>,
    observed: Arc<Observations>,
    /// The requests that end in failure even without a disturbance.
    usual_failures: BTreeSet<String>,
}

/// An object that a process has created.
struct Creation {
    resource: String,
    role: String,
    phase: usize,
}

impl Symptom {
    pub(super) fn new(name: &[&str], message: String) -> Self {
        Self {
            kind: SymptomKind::Other,
            name: hyphenate(name),
            message,
            field: None,
        }
    }

    pub(super) fn is_stall(&self) -> bool {
        self.kind == SymptomKind::Stall
    }

    /// Returns whether the two can stand for the same bug. With fewer disturbances, a bug may do
    /// less damage. Any other change may be a second bug, which must not hide the first.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let damage = |symptom: &Self| {
            symptom
                .name
                .split_once('-')
                .map(|(_, rest)| rest.to_owned())
        };
        damage(self) == damage(other) || [self.kind, other.kind] == [SymptomKind::Difference; 2]
    }
}

impl Namer {
    pub(super) fn new(undisturbed: &Record) -> Self {
        let written = &undisturbed.observed.written;
        let owners = written.owners();
        let mut children = Vec::from_iter(written.of_processes());
        children.sort_by_key(|child| child.created_at);
        let names = Vec::from_iter(owners.iter().map(|owner| owner.name().to_owned()));
        Self {
            creations: creations(&undisturbed.trace, &names),
            observed: undisturbed.observed.clone(),
            usual_failures: undisturbed
                .failure_streaks()
                .map(|(last, _)| last.summary.clone())
                .collect(),
            children: children
                .iter()
                .map(|child| (child.kind().to_owned(), role(child.fixed_name(), &names)))
                .collect(),
            owner_kinds: owners.iter().map(|owner| owner.kind().to_owned()).collect(),
            list_items: owners
                .iter()
                .flat_map(|owner| list_items(&owner.latest["spec"]))
                .collect(),
            owners: names,
        }
    }

    pub(super) fn difference(
        &self,
        plan: &[Step],
        found: &[Difference],
        record: &Record,
    ) -> Option<Symptom> {
        // The operator's own objects are nearer to the cause than what the cluster derives from
        // them. Wherever a reconcile is cut short, the object that it creates last is among the lost.
        let chief = found.iter().rev().max_by_key(|difference| {
            let kind = difference.kind();
            let position = self.children.iter().position(|child| child.0 == kind);
            let is_owner = self.owner_kinds.iter().any(|owner| owner == kind);
            let role = role(difference.name(), &self.owners);
            let sibling = self
                .children
                .iter()
                .position(|child| child.0 == kind && child.1 == role);
            (position, sibling, difference.is_of_result(), is_owner)
        })?;

        let kind = leading_kind(plan);
        let obstacle = self.obstacle(plan, record);
        let is_like_fault = kind.is_fault() || obstacle.is_some();
        // One mistake in the handling of updates shows in whichever field was changed.
        let role = if is_like_fault {
            without_items(&role(chief.name(), &self.owners), &self.list_items)
        } else {
            String::new()
        };
        let mut fields = chief.pointer.split('/').skip(1);
        let damage = match (fields.find(|field| *field != "metadata"), chief.change) {
            (Some(_), _) if kind == Disturbance::SpecChange => "outdated",
            (Some(field), _) => field,
            (None, Change::Missing) => "missing",
            (None, _) => "extra",
        };
        let entry = self
            .last_edited_entry(chief, found)
            .filter(|_| is_like_fault);
        let damage = entry.as_deref().unwrap_or(damage);
        let name: &[&str] = match &obstacle {
            // A run that differs only in its result is not continued, so its retries are unknown.
            _ if found.iter().all(Difference::is_of_result) => &[family(plan), "result"],
            Some(obstacle) if chief.is_of_result() => &[RETRY, "result", obstacle],
            Some(obstacle) => &[RETRY, chief.kind(), &role, damage, obstacle],
            None if chief.is_of_result() => &[family(plan), "result"],
            None => &[family(plan), chief.kind(), &role, damage],
        };

        let reference = match kind {
            Disturbance::DeletedOwner => "owner deleted at rest -> in mid-reconcile",
            _ => "undisturbed -> disturbed",
        };
        let message = format!("the end state differs ({reference}):\n{}", shorten(found));
        Some(Symptom {
            kind: SymptomKind::Difference,
            field: (!chief.pointer.is_empty())
                .then(|| (chief.kind().to_owned(), chief.pointer.clone())),
            ..Symptom::new(name, message)
        })
    }

    pub(super) fn failure(&self, plan: &[Step], failure: &Failure, record: &Record) -> Symptom {
        let family = family(plan);
        let cause = failure.message().lines().next().unwrap_or_default();
        let general = |text| role(text, &self.owners);
        let name = match (failure.kind(), &record.timeout) {
            // A panic starts with its place, where the digits matter.
            (FailureKind::Panic, _) if record.has_scenario_failed => {
                format!("{family} assertion {}", place(cause))
            }
            (FailureKind::Panic, _) => format!("panic {}", place(cause)),
            (FailureKind::ProcessEnded, _) if record.has_failed_main => {
                reason_for_exit(&record.log)
            }
            (FailureKind::ProcessEnded, _) => format!("exit {}", hash(&general(cause))),
            (FailureKind::InvariantBroken, _) => {
                format!(
                    "{family} invariant {}",
                    abridge(
                        record.broken_invariant.as_deref().unwrap_or(cause),
                        MAX_NAME_WORDS
                    )
                )
            }
            (FailureKind::Stall, _) => format!("{family} stall"),
            (FailureKind::TimeLimit, _) => format!("{family} time limit"),
            (_, Some(wait)) => {
                let (family, requests) = match self.obstacle(plan, record) {
                    Some(obstacle) => (RETRY, obstacle),
                    None => (family, stuck_writes(record)),
                };
                let mut wait = without(wait, &self.owners) + &requests;
                if leading_kind(plan).is_fault() {
                    wait.extend(self.skipped_creation(&record.trace));
                }
                format!("{family} timeout {}", awaited(&wait))
            }
            (_, None) => format!("{family} error {}", hash(&general(cause))),
        };

        let mut symptom = Symptom::new(&[&name], failure.message().to_owned());
        if failure.kind() == FailureKind::Stall {
            symptom.kind = SymptomKind::Stall;
        }
        symptom
    }

    /// Names the request at which the operator's retries end, if it gets a 404 or a 409.
    fn obstacle(&self, plan: &[Step], record: &Record) -> Option<String> {
        // The other kinds change the content of objects, which takes the operator to other code.
        let kind = leading_kind(plan);
        if !kind.is_fault() && kind != Disturbance::DeletedOwner {
            return None;
        }

        let is_unusual = |request: &&TracedRequest| {
            request.is_success() || !self.usual_failures.contains(&request.summary)
        };
        let requests = record.trace.requests.iter().filter(is_unusual);
        let steps = Vec::from_iter(requests.filter(|it| is_reconcile_step(it)));

        let obstacles = record.failure_streaks().filter_map(|(last, attempts)| {
            let status = last.status.filter(|status| matches!(status, 404 | 409))?;
            // A long backoff allows few attempts, but the last of them is late in the run.
            let is_recent = last.time >= record.duration / 3 || record.trace.is_full();
            if attempts == 1 || !is_recent || !ends_reconciles(&steps, last, attempts) {
                return None;
            }
            let info = &last.info;
            Some(format!(
                "{} {} {} {status}",
                info.verb,
                info.resource,
                without_items(&self.role_in(&info.name), &self.list_items)
            ))
        });
        obstacles.min()
    }

    /// Names what each step of a run has met, without its position, which depends on the seed.
    pub(super) fn triggers(&self, plan: &[Step], record: &Record) -> Triggers {
        let hits = plan.iter().zip(&record.hits);
        let texts = hits.filter_map(|(step, hit)| Some(self.trigger(step, hit.as_ref()?)));
        let mut triggers = Triggers::from_iter(texts.map(|text| hyphenate(&[&text])));
        // Otherwise only the bare name would accept this run, and with it all others.
        if triggers.is_empty() && !plan.is_empty() {
            triggers.insert("none".to_owned());
        }
        triggers
    }

    fn trigger(&self, step: &Step, hit: &str) -> String {
        match &step.action {
            Action::Crash { .. } => {
                let request = Vec::from_iter(hit.split(' ').take(2)).join(" ");
                format!("{request} {}", self.role_in(hit))
            }
            Action::Fail { request, .. } | Action::Lose { request }
                if request.resource.contains(MOCK_GROUP) =>
            {
                role(hit, &self.owners)
            }
            Action::Before {
                intrusion: Intrusion::DeleteOwner(_),
                ..
            } => "deleted owner".to_owned(),
            Action::Fail { request, .. }
            | Action::Lose { request }
            | Action::Before { request, .. } => {
                let resource = without_group(&request.resource);
                format!("{} {resource} {}", request.verb, self.role_in(hit))
            }
            Action::Lag { resource, .. }
            | Action::LagAll { resource }
            | Action::Miss { resource, .. } => format!("watch {}", without_group(resource)),
            Action::Start(Start::Spec(edit)) => edit.pointer.clone(),
            Action::Start(_) | Action::Drift { .. } | Action::RestartStale { .. } => {
                let resource = words(&step.subject).next().unwrap_or_default();
                let field = match &step.action {
                    Action::Drift {
                        drift: Drift::Set(edit),
                        ..
                    } => edit.pointer.as_str(),
                    _ => "",
                };
                format!("{resource} {} {field}", self.role_in(&step.subject))
            }
        }
    }

    /// Returns the role of the object whose name ends `text`, without a generated suffix.
    fn role_in(&self, text: &str) -> String {
        let name = text.rsplit([' ', '/']).next().unwrap_or_default();
        let mut objects = self.observed.written.objects.values();
        let alike =
            objects.find(|it| it.name().len() == name.len() && name.starts_with(it.fixed_name()));
        role(alike.map_or(name, |it| it.fixed_name()), &self.owners)
    }

    /// Names the damaged entry of the chief object that the operator sets last, such as
    /// `data port`. A reconcile that is cut short loses that one wherever the cut is, while a bug
    /// in another part of the code damages another.
    fn last_edited_entry(&self, chief: &Difference, found: &[Difference]) -> Option<String> {
        if chief.pointer.is_empty() {
            return None;
        }
        let mut objects = self.observed.written.objects.values();
        let object = objects.find(|it| it.kind() == chief.kind() && it.name() == chief.name())?;
        let pointer = object.edited.iter().rfind(|pointer| {
            found
                .iter()
                .any(|other| other.object == chief.object && overlap(&other.pointer, pointer))
        })?;
        let entry = pointer.trim_start_matches("/metadata").replace("~1", " ");
        Some(role(&entry, &self.owners))
    }

    /// Names the last object that a run has not created although it went on to later ones. Those
    /// after the point at which it stopped do not count, since one bug may stop it anywhere.
    fn skipped_creation(&self, trace: &Trace) -> Option<String> {
        let made = creations(trace, &self.owners);
        let due = Vec::from_iter(self.creations.iter().filter(|it| it.phase <= trace.phase));
        let is_lost = |creation: &Creation| {
            let has_fewer = |is_alike: &dyn Fn(&Creation) -> bool| {
                made.iter().filter(|it| is_alike(it)).count()
                    < due.iter().filter(|it| is_alike(it)).count()
            };
            // The first test keeps an object with a random name from counting as lost.
            has_fewer(&|it| it.resource == creation.resource)
                && has_fewer(&|it| it.resource == creation.resource && it.role == creation.role)
        };

        let mut seen = BTreeSet::new();
        let mut firsts = due.clone();
        firsts.retain(|&it| seen.insert((&it.resource, &it.role)));
        let reached = firsts.iter().rposition(|it| !is_lost(it))?;
        let skipped = firsts[..reached].iter().rfind(|it| is_lost(it))?;
        Some(format!(
            " {} {}",
            skipped.resource,
            without_items(&skipped.role, &self.list_items)
        ))
    }
}

/// Returns whether most of the last `attempts` of `request` are followed by a pause or by the next
/// attempt. An operator that tolerates the error goes on at once, while other reconciles only
/// sometimes coincide.
fn ends_reconciles(steps: &[&TracedRequest], request: &TracedRequest, attempts: usize) -> bool {
    let own = (0..steps.len())
        .rev()
        .filter(|index| steps[*index].summary == request.summary);
    let is_last = |index: &usize| {
        steps.get(index + 1).is_none_or(|next| {
            next.summary == request.summary || next.time > steps[*index].time + MAX_STEP_INTERVAL
        })
    };
    own.take(attempts).filter(is_last).count() > attempts / 2
}

/// Returns false for the requests that go on after a reconcile has failed: those of caches and
/// elections, reports of the error, and the reads with which the next attempt starts.
fn is_reconcile_step(request: &TracedRequest) -> bool {
    let is_routine =
        request.is_event || request.info.resource == "leases" || request.status.is_none();
    let is_change = has_effect(request) && request.info.subresource != "status";
    !is_routine && (is_change || !request.is_success())
}

/// Returns the words of the strings and names in each list of `spec` that has several items.
fn list_items(spec: &Value) -> Vec<String> {
    match spec {
        Value::Object(fields) => fields.values().flat_map(list_items).collect(),
        Value::Array(items) if items.len() > 1 => {
            let names = items
                .iter()
                .filter_map(|it| it.as_str().or(it["name"].as_str()));
            names.map(|name| role(name, &[])).collect()
        }
        _ => vec![],
    }
}

/// Replaces the longest of `items` that `role` contains by the word `item`.
fn without_items(role: &str, items: &[String]) -> String {
    let padded = format!(" {role} ");
    let items = items
        .iter()
        .filter(|it| !it.is_empty())
        .map(|it| format!(" {it} "));
    match items
        .filter(|it| padded.contains(it.as_str()))
        .max_by_key(String::len)
    {
        Some(item) => padded.replacen(&item, " item ", 1).trim().to_owned(),
        None => role.to_owned(),
    }
}

fn creations(trace: &Trace, owners: &[String]) -> Vec<Creation> {
    let requests = trace.requests.iter();
    requests
        .filter(|it| it.is_write && !it.is_event && it.status == Some(201))
        .map(|request| Creation {
            resource: request.info.resource.clone(),
            role: role(&request.info.name, owners),
            phase: request.phase,
        })
        .collect()
}

/// Returns `sites status` for `sites.example.com/status`.
fn without_group(resource: &str) -> String {
    Vec::from_iter(
        resource
            .split('/')
            .filter_map(|part| part.split('.').next()),
    )
    .join(" ")
}

fn hyphenate(parts: &[&str]) -> String {
    let words = Vec::from_iter(parts.iter().flat_map(|part| words(part)));
    words.join("-").to_lowercase()
}

fn family(plan: &[Step]) -> &'static str {
    // If the bug did not need the missed events, the plan would have been shrunk.
    if plan.iter().any(Step::is_unseen_recreation) {
        return Disturbance::MissedEvent.family();
    }
    leading_kind(plan).family()
}

/// Returns the kind that decides how a plan is judged and named.
pub(super) fn leading_kind(plan: &[Step]) -> Disturbance {
    let kinds = plan.iter().map(Step::disturbance);
    kinds
        .max_by_key(|kind| (!kind.is_fault(), kind.family()))
        .unwrap_or(Disturbance::Crash)
}

/// Returns the words that a text has for every owner and replica: `config` for `shop-config-2`.
pub(super) fn role(text: &str, owners: &[String]) -> String {
    let text = without(text, owners);
    let fixed = words(&text).filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    Vec::from_iter(fixed).join(" ")
}

/// Returns the words of `text` without those of `names`.
fn without(text: &str, names: &[String]) -> String {
    let is_name = |word: &&str| names.iter().any(|name| words(name).any(|own| own == *word));
    Vec::from_iter(words(text).filter(|word| !is_name(word))).join(" ")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
}

/// Names a wait by the first kind that it mentions, and by a hash of the whole.
fn awaited(wait: &str) -> String {
    let kind = words(wait).find(|word| word.starts_with(char::is_uppercase));
    format!("{} {}", kind.unwrap_or_default(), hash(wait))
}

/// Returns the verbs, resources and statuses of the writes that keep failing. Many bugs end in the
/// same timeout, and accepting one must not hide the others.
fn stuck_writes(record: &Record) -> String {
    let stuck = record
        .failure_streaks()
        .filter(|(last, attempts)| last.is_write && !last.is_event && *attempts >= MIN_RETRIES);
    let lines = stuck.map(|(last, _)| {
        let status = last.status.unwrap_or_default();
        format!(" {} {} {status}", last.info.verb, last.info.resource)
    });
    BTreeSet::from_iter(lines).into_iter().collect()
}

fn abridge(text: &str, max_words: usize) -> String {
    let words = Vec::from_iter(words(text));
    if words.len() <= max_words {
        return text.to_owned();
    }
    format!("{} {}", words[..max_words].join(" "), hash(text))
}

/// Returns a hash that, unlike that of `std`, stays the same with another compiler.
fn hash(text: &str) -> String {
    format!("{:04x}", Rng::new(0).fork(text).next_u64() as u16)
}

/// Returns the file and line at the end of a panic's first line, without folder and column.
fn place(line: &str) -> String {
    let location = line.rsplit([' ', '/']).next().unwrap_or_default();
    Vec::from_iter(location.split(':').take(2)).join(" ")
}

/// Names the location of a program's last panic, or else its last log line.
fn reason_for_exit(log: &[String]) -> String {
    match log.iter().rfind(|line| line.contains("panicked at ")) {
        Some(line) => format!("panic {}", place(line)),
        None => format!(
            "exit {}",
            hash(&role(log.last().map_or("", String::as_str), &[]))
        ),
    }
}
