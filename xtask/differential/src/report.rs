//! The tally of requests and differences.

use crate::{
    case::{Case, Step},
    compare::{Difference, compare},
    known::Known,
    saved::Saved,
    session::Session,
    shrink::shrink,
};
use luthier_lab::Outcome;
use std::{collections::BTreeMap, fs::File, io::Write};

/// The number of further runs of a case, all of which must differ for a difference to be repeatable.
const REPETITIONS: usize = 8;
const MAX_DETAIL_CHARS: usize = 2000;
const TEMPLATE_PREFIXES: [&str; 5] = [
    "spec.jobTemplate.",
    "spec.template.",
    "template.",
    "f:spec.f:jobTemplate.",
    "f:spec.f:template.",
];

#[derive(Default)]
pub(crate) struct Report {
    /// The number of compared requests, without those of shrinking and cleaning up.
    pub(crate) requests: usize,
    /// The number of generated requests, with those that follow a difference.
    pub(crate) generated: usize,
    accepted: usize,
    effects: BTreeMap<String, usize>,
    saved: Option<File>,
    known: Vec<Known>,
    shrink_attempts: usize,
    /// The number of cases by the reason in the list of known differences.
    listed: BTreeMap<String, usize>,
    /// The number of cases by signature.
    unlisted: BTreeMap<String, usize>,
    unrepeatable: BTreeMap<String, usize>,
}

impl Report {
    pub(crate) fn new(known: Vec<Known>, shrink_attempts: usize, saved: Option<File>) -> Self {
        Self {
            saved,
            known,
            shrink_attempts,
            ..Self::default()
        }
    }

    /// Counts a finished case. The first one with each difference is shrunk and printed.
    pub(crate) fn record(&mut self, session: &mut Session<'_>) -> Outcome {
        self.requests += 1 + session.case.steps.len();
        self.generated += 1 + session.case.steps.len() + session.uncompared.len();
        self.accepted += session.accepted;
        for effect in &session.effects {
            count(&mut self.effects, effect);
        }
        let verdict = if let Some(difference) = self.first_unlisted(session) {
            session.clean_up();
            self.investigate(session, &difference).to_owned()
        } else if let Some(reason) = session
            .differences
            .first()
            .and_then(|first| self.reason(session, first))
        {
            count(&mut self.listed, &reason);
            format!("listed: {reason}")
        } else {
            return Ok(());
        };
        if let Some(file) = &mut self.saved {
            let mut notes = vec![verdict, session.case.to_string()];
            notes.extend(
                session
                    .differences
                    .iter()
                    .map(|it| format!("{}\n  {}", headline(session, it), it.detail)),
            );
            writeln!(
                file,
                "{}",
                serde_json::to_string(&Saved::new(session, notes))?
            )?;
        }
        Ok(())
    }

    /// Repeats, counts and prints a case whose difference is not listed, and returns its label.
    fn investigate(&mut self, session: &Session<'_>, difference: &Difference) -> &'static str {
        let replay = |case: &Case| Session::replay(session.servers, session.subject, case);
        let mut group = group(session, difference);
        let repetitions = if self.unlisted.contains_key(&group) {
            0
        } else {
            REPETITIONS
        };
        let agreement = (0..repetitions)
            .map(|_| replay(&session.case))
            .find(|again| self.first_unlisted(again).is_none());
        if let Some(again) = agreement {
            // Luthier's first response is right if kube-apiserver gives it too, at another time.
            let pair = [again.responses[0].clone(), session.responses[1].clone()];
            if compare(&pair)
                .iter()
                .all(|found| self.reason(session, found).is_some())
            {
                if count(&mut self.unrepeatable, &group) == 1 {
                    print("UNREPEATABLE", session, &session.case, difference);
                }
                return "UNREPEATABLE";
            }
            group += " (Luthier's response varies)";
        }
        if count(&mut self.unlisted, &group) == 1 {
            let mut last = difference.clone();
            let small = shrink(session.case.clone(), self.shrink_attempts, &mut |case| {
                let again = replay(case);
                let found = self.first_unlisted(&again).filter(|found| {
                    found.signature == difference.signature
                        && again.case.steps.len() == case.steps.len()
                        && again.severity() <= session.severity()
                });
                found.map(|found| last = found).is_some()
            });
            print("DIFFERENT", session, &small, &last);
        }
        "DIFFERENT"
    }

    /// Prints the totals, and fails if a difference is not listed.
    pub(crate) fn finish(&self) -> Outcome {
        for (label, counts) in [
            ("effect", &self.effects),
            ("listed", &self.listed),
            ("unrepeatable", &self.unrepeatable),
            ("NOT LISTED", &self.unlisted),
        ] {
            for (name, count) in counts {
                println!("{count:6} {label}: {name}");
            }
        }
        let [listed, unrepeatable, unlisted] = [&self.listed, &self.unrepeatable, &self.unlisted]
            .map(|counts| counts.values().sum::<usize>());
        println!(
            "{} requests, of which kube-apiserver accepted {}",
            self.requests, self.accepted
        );
        println!(
            "differences: {listed} listed, {unrepeatable} unrepeatable, {unlisted} not listed"
        );
        match self.unlisted.len() {
            0 => Ok(()),
            count => Err(format!("{count} differences are not in known.yaml").into()),
        }
    }

    fn first_unlisted(&self, session: &Session<'_>) -> Option<Difference> {
        let mut all = session.differences.iter();
        all.find(|difference| self.reason(session, difference).is_none())
            .cloned()
    }

    fn reason(&self, session: &Session<'_>, difference: &Difference) -> Option<String> {
        let headline = headline(session, difference);
        let note = if session.has_duplicate_keys {
            "(duplicate keys)"
        } else {
            ""
        };
        let context = format!("{note}{}\n  {}", session.case, difference.detail);
        let known = self
            .known
            .iter()
            .find(|known| known.explains(&headline, &context))?;
        Some(known.reason.clone())
    }
}

fn headline(session: &Session<'_>, difference: &Difference) -> String {
    let title = session
        .case
        .steps
        .last()
        .map_or("Create".into(), Step::title);
    format!("{} {title}: {}", session.subject.name, difference.signature)
}

/// Returns the name under which equal differences are counted. Those in the pod templates of several
/// kinds are one, but metadata and codes differ for reasons of each kind.
fn group(session: &Session<'_>, difference: &Difference) -> String {
    let signature = &difference.signature;
    if signature.contains("value metadata.") || signature.starts_with("code") {
        return format!("{}: {signature}", session.subject.name);
    }
    TEMPLATE_PREFIXES
        .iter()
        .fold(signature.clone(), |text, prefix| text.replace(prefix, ""))
}

fn count(counts: &mut BTreeMap<String, usize>, name: &str) -> usize {
    let count = counts.entry(name.into()).or_default();
    *count += 1;
    *count
}

fn print(label: &str, session: &Session<'_>, case: &Case, difference: &Difference) {
    println!("{label} {}", headline(session, difference));
    if !session.subject.fixture.is_null() {
        println!("  Given {}", session.subject.fixture);
    }
    println!("{case}");
    for line in difference.detail.lines() {
        println!("  {:.MAX_DETAIL_CHARS$}", line.trim_start());
    }
    println!();
}
