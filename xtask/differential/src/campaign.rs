//! The choice of cases. Each starts from an object that kube-apiserver has accepted, with one
//! change. So objects grow deep, and an invalid one has one fault.

use crate::{
    case::{Actor, COLLECTION, Edit, Step, Verb},
    fixtures::{Fixtures, create_namespace, create_node},
    generate::{Generator, Vocabulary},
    known::Known,
    options::Options,
    report::Report,
    saved::Saved,
    servers::{Request, Servers},
    session::Session,
    subject::Subject,
    users::Users,
};
use luthier_env::Rng;
use luthier_lab::Outcome;
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs::File};

/// The number of requests after which definitions and policies are replaced.
const ROUND_REQUESTS: usize = 5000;
const REQUESTS_PER_FIXTURE: usize = 35;
/// The shares of custom resources and of policies in a round. A built-in kind has one for each seed.
const FIXTURE_SHARES: [(&str, usize); 2] = [("custom", 14), ("policy", 8)];
const MAX_WRITES: usize = 8;
const MAX_CORPUS_OBJECT_BYTES: usize = 4000;
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

pub(crate) fn run(options: &Options) -> Outcome {
    let saved = options.rerun.as_deref().map(Saved::read).transpose()?;
    let file = options
        .save
        .as_ref()
        .map(|path| File::create(path).map_err(|e| format!("{}: {e}", path.display())))
        .transpose()?;
    let servers = Servers::start(&options.program, options.reference.as_deref())?;
    let mut document = servers.openapi();
    let builtin = Subject::builtin(&document)?;
    let vocabulary = Vocabulary::load(document["definitions"].take())?;
    let names = builtin.iter().map(|subject| &*subject.name);
    let names = Vec::from_iter(names.chain(FIXTURE_SHARES.map(|(name, _)| name)));
    if let Some(kind) = options
        .kinds
        .iter()
        .find(|kind| !names.contains(&kind.as_str()))
    {
        return Err(format!(
            "--kinds: there is no {kind}; expected some of {}",
            names.join(",")
        )
        .into());
    }
    let is_wanted =
        |name: &str| options.kinds.is_empty() || options.kinds.iter().any(|kind| kind == name);
    let subjects = builtin.iter().filter(|subject| is_wanted(&subject.name));
    let mut subjects = Vec::from_iter(subjects.map(|subject| (subject, Corpus::new(subject))));
    for namespace in subjects.iter().flat_map(|(subject, _)| &subject.namespace) {
        create_namespace(&servers, namespace)?;
    }
    create_namespace(&servers, "default")?;
    create_node(&servers)?;
    let users = Users::create(&servers)?;
    let [custom, policy] =
        FIXTURE_SHARES.map(|(name, shares)| if is_wanted(name) { shares } else { 0 });
    let shares = custom
        + policy
        + subjects
            .iter()
            .map(|(subject, _)| subject.corpus.len())
            .sum::<usize>();

    println!("kube-apiserver 1.{}, seed {}", servers.minor, options.seed);
    let mut report = Report::new(Known::load(servers.minor)?, options.shrink, file);
    if let Some(saved) = saved {
        rerun(&servers, &builtin, &vocabulary, &saved, &mut report)?;
        return report.finish();
    }
    for (subject, _) in subjects
        .iter()
        .filter(|(subject, _)| subject.name == "SelfSubjectRulesReview")
    {
        compare_rights(&servers, subject, &users, &mut report)?;
    }
    let round_count = options.count.div_ceil(ROUND_REQUESTS).max(1);
    let share = options.count.div_ceil(round_count * shares);
    let mut rounds = Rng::new(options.seed);
    while report.requests < options.count {
        let round = Rng::new(rounds.next_u64());
        let mut seeds = round.fork("fixtures");
        // These come first, because kube-apiserver delays creates under a new definition.
        let mut fixtures = Fixtures::new(&servers, &builtin, &vocabulary);
        for _ in 0..(custom * share).div_ceil(REQUESTS_PER_FIXTURE) {
            fixtures.add_definition(seeds.next_u64(), &mut report)?;
        }
        for _ in 0..(policy * share).div_ceil(REQUESTS_PER_FIXTURE) {
            fixtures.add_policy("policy", seeds.next_u64(), &mut report)?;
        }
        if policy > 0 {
            fixtures.add_sentinels(&mut report)?;
        }
        let mut explore = |subject: &Subject, corpus: &mut Corpus, count: usize| {
            let mut seeds = subject
                .fixture_seed
                .map_or_else(|| round.fork(&subject.path), Rng::new);
            let end = report.generated + count;
            while report.generated < end {
                let seed = seeds.next_u64();
                let accepted = run_case(
                    &servers,
                    subject,
                    corpus.pick(seed),
                    users.pick(subject, &mut vocabulary.generator(!seed)),
                    vocabulary.generator(seed),
                    &mut report,
                )?;
                corpus.0.extend(accepted.map(|object| (seed, object)));
            }
            Outcome::Ok(())
        };
        for (subject, corpus) in &mut subjects {
            explore(subject, corpus, subject.corpus.len() * share)?;
        }
        fixtures.wait_until_effective()?;
        for subject in &fixtures.subjects {
            explore(subject, &mut Corpus::new(subject), REQUESTS_PER_FIXTURE)?;
        }
        if report.requests < options.count {
            println!("{} requests so far", report.requests);
        }
    }
    report.finish()
}

/// Compares all that RBAC allows each user, which generated requests only sample.
fn compare_rights(
    servers: &Servers,
    reviews: &Subject,
    users: &Users,
    report: &mut Report,
) -> Outcome {
    for user in users.names() {
        for namespace in ["default", "kube-public", "kube-system"] {
            let mut review = reviews.corpus[0].clone();
            review["spec"]["namespace"] = namespace.into();
            let actor = Actor {
                user: user.clone(),
                creates: true,
            };
            report.record(&mut Session::start(
                servers,
                reviews,
                review,
                false,
                Some(actor),
            ))?;
        }
    }
    Ok(())
}

fn rerun(
    servers: &Servers,
    builtin: &[Subject],
    vocabulary: &Vocabulary,
    cases: &[Saved],
    report: &mut Report,
) -> Outcome {
    let mut fixtures = Fixtures::new(servers, builtin, vocabulary);
    let needed = cases
        .iter()
        .filter_map(|saved| Some((&*saved.kind, saved.fixture_seed?)));
    for (kind, seed) in BTreeSet::from_iter(needed) {
        match kind {
            "custom" => fixtures.add_definition(seed, report)?,
            _ => fixtures.add_policy("policy", seed, report)?,
        }
    }
    fixtures.add_sentinels(report)?;
    fixtures.wait_until_effective()?;
    for saved in cases {
        let subject = builtin
            .iter()
            .chain(&fixtures.subjects)
            .find(|subject| saved.belongs_to(subject));
        let subject = subject.ok_or(format!(
            "--rerun: the servers do not both serve the kind or fixture of\n{}",
            saved.case
        ))?;
        let mut case = saved.case.clone();
        // The group of a custom resource is new in each run.
        case.object["apiVersion"] = subject.corpus[0]["apiVersion"].clone();
        report.record(&mut Session::replay(servers, subject, &case))?;
    }
    Ok(())
}

/// The objects from which cases start, each with the seed of the case that made it.
struct Corpus(Vec<(u64, Value)>);

impl Corpus {
    fn new(subject: &Subject) -> Self {
        Self((0..).zip(subject.corpus.iter().cloned()).collect())
    }

    /// Picks by rendezvous hashing, so that an object that only one run accepts changes few cases.
    fn pick(&self, seed: u64) -> &Value {
        let best = self
            .0
            .iter()
            .max_by_key(|(own, _)| Rng::new(!own ^ seed).next_u64());
        best.map_or(&Value::Null, |(_, object)| object)
    }
}

/// Runs one case, and returns its object if later cases can start from it.
fn run_case<'a>(
    servers: &'a Servers,
    subject: &'a Subject,
    base: &Value,
    mut actor: Option<Actor>,
    mut generator: Generator<'a>,
    report: &mut Report,
) -> Outcome<Option<Value>> {
    let change = generator.edit(&subject.schema, base, &|pointer| {
        !pointer.starts_with("/status")
    });
    let mut object = change.applied(base);
    if subject.is_stored && generator.one_in(40) {
        object["metadata"]["name"] = generator.word("wrong:string");
        report.record(&mut Session::start(servers, subject, object, true, None))?;
        return Ok(None);
    }
    let is_dry_run = subject.is_stored && !generator.one_in(4);
    if let Some(actor) = &mut actor {
        actor.creates |= is_dry_run || !subject.is_stored;
    }
    let mut session = Session::start(servers, subject, object.clone(), is_dry_run, actor);
    let is_accepted = session.accepted > 0;
    if session.can_continue() {
        let status = run_steps(&mut session, &mut generator);
        if let Some(status) = status {
            object["status"] = status;
        }
    }
    report.record(&mut session)?;
    // Removals and empty values would make the corpus ever smaller.
    let size = object.to_string().len();
    let is_rich = (base.to_string().len() * 9 / 10..MAX_CORPUS_OBJECT_BYTES).contains(&size);
    Ok((is_accepted && is_rich).then_some(object))
}

/// Changes, reads and deletes a stored object. Returns the last status that was accepted.
fn run_steps<'a>(session: &mut Session<'a>, generator: &mut Generator<'a>) -> Option<Value> {
    let subject = session.subject;
    let mut status = None;
    if let Some(initial) = session
        .case
        .object
        .get("status")
        .filter(|_| !subject.is_reconciled() && generator.one_in(2))
    {
        let edit = Edit {
            pointer: "/status".into(),
            value: Some(initial.clone()),
        };
        session.step(Step::Write(Verb::MergePatch, "/status".into(), edit));
    }
    for _ in 0..=generator.below(MAX_WRITES) {
        let step = write(subject, &session.current, generator);
        let is_status = step.title().ends_with("/status");
        if session.step(step) && is_status {
            status = session.current.get("status").cloned();
        }
    }
    let mut read = Request::get("");
    if !subject.is_reconciled() && generator.one_in(2) {
        read.media = TABLE.into();
    }
    session.step(Step::Send(read));
    let is_collective = session.case.actor.is_some() && generator.one_in(3);
    if is_collective {
        session.step(Step::Send(Request::get(COLLECTION)));
    }
    if generator.one_in(2) {
        session.step(Step::Send(Request::new(
            "DELETE",
            if is_collective { COLLECTION } else { "" },
            generator.word("DeleteOptions"),
        )));
        if !subject.is_reconciled() && generator.one_in(2) {
            session.step(write(subject, &session.current, generator));
        }
    }
    status
}

fn write<'a>(subject: &'a Subject, current: &Value, generator: &mut Generator<'a>) -> Step {
    use Verb::{ApplyAll, ApplyPart, JsonPatch, MergePatch, StrategicPatch, Update};
    let verbs = [
        Update,
        Update,
        JsonPatch,
        MergePatch,
        StrategicPatch,
        ApplyPart,
        ApplyAll,
    ];
    // An update would conflict at random with the server's own writes.
    let mut verb = *generator.pick(&verbs[if subject.is_reconciled() { 2 } else { 0 }..]);
    let subresource = match generator.below(4) {
        _ if subject.is_reconciled() || subject.subresources.is_empty() => "",
        0 => *generator.pick(&subject.subresources),
        1 if subject.subresources.contains(&"status") => "status",
        _ => "",
    };
    let suffix = if subresource.is_empty() {
        String::new()
    } else {
        format!("/{subresource}")
    };
    let part = match subresource {
        "binding" | "eviction" | "token" => {
            return Step::Send(Request::new("POST", &suffix, generator.word(&suffix)));
        }
        "scale" => {
            let scale = json!({
                "apiVersion": "autoscaling/v1",
                "kind": "Scale",
                "metadata": {"name": current["metadata"]["name"]},
                "spec": {"replicas": generator.pick(&[-1, 0, 1, 3])},
            });
            let method = *generator.pick(&["PUT", "PATCH"]);
            return Step::Send(Request::new(method, &suffix, scale));
        }
        "finalize" => {
            verb = Update;
            "/spec"
        }
        "ephemeralcontainers" => "/ephemeralContainers",
        "resize" => "/res",
        "approval" | "status" => "/status",
        _ => "",
    };
    // Some changes go to a part that this path must ignore.
    let is_anywhere = generator.one_in(8) && !subject.is_reconciled();
    let is_wanted = |pointer: &str| {
        is_anywhere
            || pointer.contains(part) && pointer.starts_with("/status") == (part == "/status")
    };
    Step::Write(
        verb,
        suffix,
        generator.edit(&subject.schema, current, &is_wanted),
    )
}
