//! The report of one search: its head, progress, findings and end.

use super::{
    certificates,
    hints::{Hints, command_line},
    junit::Status,
    program::Program,
    scenario::Scenario,
    settings::FILE_NAMES,
};
use crate::{
    logging::{PROGRESS_TARGET, is_structured},
    output::{announce, remark},
};
use indicatif::ProgressBar;
use luthier_env::lock;
use luthier_testing::{Exploration, Explorer, Finding, Progress};
use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The time between two lines of progress in a log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const SPINNER_INTERVAL: Duration = Duration::from_millis(100);

/// A printer of findings on standard output, and of progress on standard error.
pub(super) struct Reporter {
    hints: Hints,
    /// It is hidden unless standard error is a terminal.
    spinner: ProgressBar,
    last_progress: Mutex<Duration>,
}

impl Reporter {
    pub(super) fn new(hints: Hints) -> Self {
        let spinner = if is_structured() {
            ProgressBar::hidden()
        } else {
            ProgressBar::new_spinner()
        };
        if !spinner.is_hidden() {
            spinner.set_message("running the scenario undisturbed");
            spinner.enable_steady_tick(SPINNER_INTERVAL);
        }
        Self {
            hints,
            spinner,
            last_progress: Mutex::default(),
        }
    }

    /// Makes `explorer` report here.
    pub(super) fn attach(self: &Arc<Self>, explorer: Explorer) -> Explorer {
        let [for_progress, for_findings, for_hints] = [self; 3].map(Arc::clone);
        explorer
            .on_progress(move |progress| for_progress.progress(progress))
            .on_finding(move |finding| for_findings.finding(finding))
            .with_hints(move |hint| for_hints.hints.text(hint))
    }

    fn progress(&self, progress: &Progress) {
        self.spinner.set_message(progress.to_string());
        let mut last = lock(&self.last_progress);
        if self.spinner.is_hidden() && progress.elapsed >= *last + PROGRESS_INTERVAL {
            *last = progress.elapsed;
            note(&progress.to_string());
        }
    }

    fn finding(&self, finding: &Finding) {
        if !finding.is_accepted() {
            self.spinner
                .suspend(|| announce(&format!("{}\n", self.describe(finding))));
        }
    }

    pub(super) fn finish(&self) {
        self.spinner.finish_and_clear();
    }

    /// Returns a test case for each finding, and for each kind of disturbance that led to none.
    pub(super) fn cases(&self, exploration: &Exploration) -> Vec<(String, Status)> {
        let mut cases = vec![];
        for finding in exploration.findings() {
            cases.push((
                finding.name().to_owned(),
                Status::Failed(self.describe(finding)),
            ));
        }
        for finding in exploration.accepted() {
            let text = format!("accepted: {}", self.describe(finding));
            cases.push((finding.name().to_owned(), Status::Skipped(text)));
        }
        for coverage in exploration.coverage() {
            let mut causes = exploration
                .findings()
                .iter()
                .flat_map(Finding::disturbances);
            let status = match coverage.effective {
                _ if causes.any(|it| *it == coverage.disturbance) => continue,
                0 if coverage.runs == 0 && coverage.left_out > 0 => {
                    Status::Skipped("a limit left out all runs of this kind".to_owned())
                }
                0 if coverage.runs == 0 => {
                    Status::Skipped("the scenario has no place for this kind".to_owned())
                }
                0 => Status::Skipped("no run of this kind took effect".to_owned()),
                _ => Status::Passed,
            };
            cases.push((coverage.disturbance.to_string(), status));
        }
        cases
    }

    fn describe(&self, finding: &Finding) -> String {
        let mut text = finding.to_string();
        if finding.steps().is_empty() {
            text += &format!("\nTo replay it, run:\n  {}", self.hints.replay_command(&[]));
        }
        format!("{text}\n{}", finding.timeline())
            .trim_end()
            .to_owned()
    }
}

/// Prints a line on standard error, in the format of the logs.
pub(super) fn note(line: &str) {
    if is_structured() {
        tracing::info!(target: PROGRESS_TARGET, "{line}");
    } else {
        remark(line);
    }
}

/// Returns the facts that the report starts with, each with its label.
pub(super) fn head(
    scenario: &Scenario,
    path: &str,
    program: &Program,
) -> Vec<(&'static str, String)> {
    let overrides = &scenario.settings.operator;
    let workload = scenario.workload.as_ref();
    let args = overrides.args.as_ref().or(workload.map(|it| &it.args));
    let words = [vec![path.to_owned()], args.cloned().unwrap_or_default()].concat();
    let account = match (&overrides.account, workload) {
        (Some(account), _) => account.to_string(),
        (None, Some(it)) => format!("{}/{}", it.reference.namespace_or(""), it.account),
        (None, None) => {
            "an administrator, because the operator has no Deployment; RBAC is not tested"
                .to_owned()
        }
    };

    let mut lines = vec![
        ("scenario", scenario.folder.display().to_string()),
        ("program", command_line(&words)),
    ];
    lines.extend(workload.into_iter().chain(&scenario.companions).map(|it| {
        (
            "replaces",
            format!("container {} of {}", it.container, it.reference),
        )
    }));
    lines.extend([("account", account), ("mode", program.mode.to_string())]);
    lines.extend(
        program
            .caveats()
            .into_iter()
            .map(|it| ("note", it.to_owned())),
    );
    for container in workload.iter().flat_map(|it| &it.others) {
        lines.push((
            "note",
            format!("the pod's container {container} runs no program"),
        ));
    }
    lines.extend(scenario.notes.iter().map(|it| ("note", it.clone())));
    if let Some(certificate) = certificates::missing_certificate(scenario) {
        let secret = certificate.name();
        let note = format!("no manifest creates the webhooks' Secret {secret}, so each run does");
        lines.push(("note", note));
    }
    for file in &scenario.unused_files {
        lines.push((
            "note",
            format!(
                "{} is not read, because it is not named like NN-name.yaml",
                file.display()
            ),
        ));
    }
    lines
}

/// Names the settings of the parent folder, if the command line names the scenario itself.
pub(super) fn unread_settings(scenario: &Scenario, argument: &Path) -> Option<String> {
    let parent = scenario
        .folder
        .parent()
        .filter(|_| scenario.folder == argument)?;
    let file = FILE_NAMES
        .iter()
        .map(|name| parent.join(name))
        .find(|it| it.is_file())?;
    Some(format!(
        "{} is not read; to use it, name its folder and add `--test {}`",
        file.display(),
        scenario.folder.file_name()?.display()
    ))
}

/// Returns the end of the report for a scenario that ran only undisturbed.
pub(super) fn summary_of_check(exploration: &Exploration) -> String {
    let count = exploration.findings().len();
    let mut text = format!("The steps pass undisturbed. findings: {count}, disturbed runs: 0");
    if !exploration.untested().is_empty() {
        text += &format!("\n\nnot tested:\n  {}", exploration.untested().join("\n  "));
    }
    text
}

/// Lists the requests to outside hosts that matched no reply, if there were any.
pub(super) fn unanswered(scenario: &Scenario) -> String {
    let lines = scenario.unanswered.lines();
    if lines.is_empty() {
        return String::new();
    }
    let lines = Vec::from_iter(lines).join("\n  ");
    format!("\n\nrequests that match no reply under `hosts` in luthier.yaml:\n  {lines}")
}
