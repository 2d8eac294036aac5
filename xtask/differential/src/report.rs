//! The tally of requests and differences.

use crate::{
    case::{Case, Step},
    compare::Difference,
    known::Known,
    session::Session,
    shrink::shrink,
};
use luthier_lab::Outcome;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Report {
    /// The number of compared requests, without those of shrinking and cleaning up.
    pub(crate) requests: usize,
    accepted: usize,
    known: Vec<Known>,
    shrink_attempts: usize,
    /// The number of cases by the reason in the list of known differences.
    listed: BTreeMap<String, usize>,
    /// The number of cases by signature.
    unlisted: BTreeMap<String, usize>,
    unrepeatable: usize,
}

impl Report {
    pub(crate) fn new(known: Vec<Known>, shrink_attempts: usize) -> Self {
        Self {
            known,
            shrink_attempts,
            ..Self::default()
        }
    }

    /// Counts a finished case. The first one with each difference is shrunk and printed.
    pub(crate) fn record(&mut self, session: &mut Session<'_>) {
        self.requests += 1 + session.case.steps.len();
        self.accepted += session.accepted;
        let Some(mut difference) = self.first_unlisted(session) else {
            if let Some(reason) = session
                .differences
                .first()
                .and_then(|first| self.reason(session, first))
            {
                *self.listed.entry(reason).or_default() += 1;
            }
            return;
        };
        // Equal differences in the pod templates of several kinds are one.
        let prefixes = [
            "spec.jobTemplate.",
            "spec.template.",
            "template.",
            "f:spec.f:jobTemplate.",
            "f:spec.f:template.",
        ];
        let group = prefixes
            .iter()
            .fold(difference.signature.clone(), |text, prefix| {
                text.replace(prefix, "")
            });
        if let Some(count) = self.unlisted.get_mut(&group) {
            *count += 1;
            return;
        }
        session.clean_up();
        let mut differs = |case: &Case| {
            let again = Session::replay(session.servers, session.subject, case);
            let found = self.first_unlisted(&again).filter(|_| {
                again.case.steps.len() == case.steps.len() && again.severity() <= session.severity()
            });
            let found = found.filter(|found| found.signature == difference.signature);
            found.map(|found| difference = found).is_some()
        };
        // kube-apiserver iterates over maps at random, and its admission plugins read stale caches.
        let (label, case) = if differs(&session.case) {
            let small = shrink(session.case.clone(), self.shrink_attempts, &mut differs);
            self.unlisted.insert(group, 1);
            ("DIFFERENT", small)
        } else {
            self.unrepeatable += 1;
            ("UNREPEATABLE", session.case.clone())
        };
        println!("{label} {}", headline(session, &difference));
        if !session.subject.fixture.is_null() {
            println!("  Given {}", session.subject.fixture);
        }
        println!("{case}\n  {}\n", difference.detail);
    }

    /// Prints the totals, and fails if a difference is not listed.
    pub(crate) fn finish(&self) -> Outcome {
        for (label, counts) in [("listed", &self.listed), ("NOT LISTED", &self.unlisted)] {
            for (name, count) in counts {
                println!("{count:6} {label}: {name}");
            }
        }
        let Self {
            requests,
            accepted,
            unrepeatable,
            ..
        } = self;
        println!(
            "{requests} requests, of which kube-apiserver accepted {accepted}; {unrepeatable} unrepeatable differences"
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
        let context = format!("{}\n  {}", session.case, difference.detail);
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
