//! A measure of `explore`: ten correct operators, and twenty bugs of public operators planted in
//! them.
//!
//! [`bug`] credits the source of each bug. All operators go through the same [`scenario`], which
//! does not depend on the bug. The whole searches belong to the full run. To search one operator or
//! for one bug, name it: `LUTHIER_CORPUS=ring` or `LUTHIER_CORPUS=DeletesSetByName`.

mod broker;
mod bucket;
mod bug;
mod cache;
mod context;
mod flow;
mod login;
mod mirror;
mod probe;
mod ring;
mod scan;
mod scenario;
mod shards;

use bug::Bug;
use luthier_lab::few_or_all;
use scenario::Subject;

const CHOICE_VARIABLE: &str = "LUTHIER_CORPUS";

const SUBJECTS: [Subject; 10] = [
    login::SUBJECT,
    broker::SUBJECT,
    bucket::SUBJECT,
    cache::SUBJECT,
    flow::SUBJECT,
    mirror::SUBJECT,
    probe::SUBJECT,
    ring::SUBJECT,
    scan::SUBJECT,
    shards::SUBJECT,
];

/// The bugs that the search does not find.
const MISSED: &[Bug] = &[
    // A correct operator may also wait for an object that its cleanup needs.
    Bug::CleanupNeedsReferencedObject,
    // A correct operator may also leave some fields of a child to others.
    Bug::KeepsEditedServiceSpec,
];

/// Returns each operator without a bug and with each of its own.
fn all_cases() -> Vec<(Subject, Option<Bug>)> {
    let mut cases = vec![];
    for subject in SUBJECTS {
        cases.push((subject, None));
        cases.extend(subject.bugs.iter().map(|&bug| (subject, Some(bug))));
    }
    cases
}

/// Returns the cases that the environment names, or else the first two, or all in the full run.
fn cases() -> Vec<(Subject, Option<Bug>)> {
    let mut cases = all_cases();
    let Ok(choice) = std::env::var(CHOICE_VARIABLE) else {
        cases.truncate(few_or_all(2, usize::MAX));
        return cases;
    };
    cases.retain(|(subject, bug)| {
        subject.name == choice || bug.is_some_and(|bug| format!("{bug:?}") == choice)
    });
    assert!(
        !cases.is_empty(),
        "{CHOICE_VARIABLE} names no operator and no bug"
    );
    cases
}

#[test]
fn corpus_has_twenty_bugs_of_which_at_most_three_are_missed() {
    let bugs = all_cases().into_iter().filter_map(|(_, bug)| bug);
    let found = Vec::from_iter(bugs.map(|bug| !MISSED.contains(&bug)));
    assert_eq!(found.len(), 20);
    assert!(found.iter().filter(|is_found| **is_found).count() >= 17);
}

#[test]
fn scenario_passes_undisturbed_with_each_bug_and_with_none() {
    for (subject, bug) in cases() {
        println!("{} with {bug:?}", subject.name);
        // The last ending includes the steps of the others.
        let ending = *subject.endings.last().unwrap();
        (subject.cluster)().run(1, async move |c| {
            subject.play(&c, bug, ending).await.map(drop)
        });
    }
}

#[test]
fn search_finds_nothing_in_correct_operators() {
    let is_chosen = std::env::var_os(CHOICE_VARIABLE).is_some();
    let max_runs = if is_chosen { 2000 } else { few_or_all(4, 2000) };
    let mut alarms = vec![];
    for (subject, _) in cases().into_iter().filter(|(_, bug)| bug.is_none()) {
        for &ending in subject.endings {
            let explorer = subject.explorer(None, ending);
            let result = explorer.with_max_runs(max_runs).try_run();
            println!("{}, {ending:?}: {result:?}", subject.name);
            if !result.is_ok_and(|report| report.findings().is_empty()) {
                alarms.push((subject.name, ending));
            }
        }
    }
    assert!(alarms.is_empty(), "these searches failed: {alarms:?}");
}

#[test]
fn search_finds_planted_bugs() {
    let mut surprises = vec![];
    for (subject, bug) in cases() {
        if let Some(bug) = bug
            && is_found(&subject, bug) == MISSED.contains(&bug)
        {
            surprises.push(bug);
        }
    }
    assert!(surprises.is_empty(), "MISSED is wrong about {surprises:?}");
}

fn is_found(subject: &Subject, bug: Bug) -> bool {
    // The last ending has the most to disturb.
    subject.endings.iter().rev().any(|&ending| {
        let explorer = subject.explorer(Some(bug), ending);
        match explorer.with_max_findings(1).try_run() {
            Ok(report) => {
                println!("{bug:?}, {ending:?}: {report}");
                !report.findings().is_empty()
            }
            Err(failure) => {
                println!("{bug:?}, {ending:?}: {failure}");
                // Only this bug needs no disturbance.
                bug == Bug::ReconcilesOnOwnStatus && failure.message().contains("did not settle")
            }
        }
    })
}
