//! A measure of `explore`: ten correct operators, and twenty bugs of public operators planted in
//! them.
//!
//! [`bug`] credits the source of each bug. All operators go through the same [`scenario`], which
//! does not depend on the bug. The whole searches belong to the full run.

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

#[test]
fn scenario_passes_undisturbed_with_each_bug_and_with_none() {
    for subject in SUBJECTS {
        // The last ending includes the steps of the others.
        let ending = *subject.endings.last().unwrap();
        for bug in subject.bugs.iter().copied().map(Some).chain([None]) {
            println!("{} with {bug:?}", subject.name);
            (subject.cluster)().run(1, async move |c| {
                subject.play(&c, bug, ending).await.map(drop)
            });
        }
    }
}

#[test]
fn search_finds_nothing_in_correct_operators() {
    for subject in few_or_all(&SUBJECTS[..1], &SUBJECTS) {
        for &ending in subject.endings {
            println!("{}, {ending:?}", subject.name);
            let explorer = subject.explorer(None, ending);
            assert!(explorer.with_max_runs(few_or_all(8, 2000)).run().runs() > 0);
        }
    }
}

#[test]
fn search_finds_planted_bugs() {
    for subject in few_or_all(&SUBJECTS[..1], &SUBJECTS) {
        for &bug in subject.bugs.iter().take(few_or_all(1, usize::MAX)) {
            assert_eq!(is_found(subject, bug), !MISSED.contains(&bug), "{bug:?}");
        }
    }
}

fn is_found(subject: &Subject, bug: Bug) -> bool {
    subject.endings.iter().any(|&ending| {
        let explorer = subject.explorer(Some(bug), ending);
        match explorer.with_max_findings(1).try_run() {
            Ok(report) => {
                println!("{bug:?}, {ending:?}: {report}");
                !report.findings().is_empty()
            }
            Err(failure) => {
                // Only this bug needs no disturbance: the cluster never settles.
                assert_eq!(bug, Bug::ReconcilesOnOwnStatus, "{failure}");
                true
            }
        }
    })
}
