//! The advice in a report, in terms of flags and files, and the command that replays a finding.

use crate::{
    args::explore::{Clock, Explore},
    shell::quoted,
};
use luthier_testing::Hint;
use std::path::Path;

/// The parts of a command line that set up the same runs again.
#[derive(Debug)]
pub(super) struct Hints {
    before_steps: String,
    program: String,
}

impl Hints {
    /// `luthier` is this program as it was called, and `folder` is the scenario's.
    pub(super) fn new(luthier: &str, flags: &Explore, folder: &Path) -> Self {
        fn texts(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
            values.into_iter().map(|it| it.to_string()).collect()
        }

        let test = folder.strip_prefix(&flags.scenario).unwrap_or(folder);
        let settings = [
            (
                "test",
                texts((folder != flags.scenario).then(|| test.display())),
            ),
            (
                "install",
                texts(flags.install.iter().map(|it| it.display())),
            ),
            ("namespace", texts(&flags.namespace)),
            ("nodes", texts(flags.nodes)),
            ("deployment", texts(&flags.deployment)),
            ("container", texts(&flags.container)),
            ("service-account", texts(&flags.service_account)),
            (
                "env",
                texts(flags.env.iter().map(|(name, it)| format!("{name}={it}"))),
            ),
            ("ignore", texts(&flags.ignore)),
            ("time", texts((flags.time == Clock::Real).then_some("real"))),
            (
                "patience",
                texts(flags.patience.map(|it| format!("{it:?}"))),
            ),
            ("seed", texts([flags.seed])),
        ];

        let scenario = quoted(&flags.scenario.to_string_lossy());
        let mut before_steps = format!("{} explore {scenario}", quoted(luthier));
        before_steps.extend(settings.iter().map(|(name, values)| repeated(name, values)));
        if flags.no_sandbox {
            before_steps += " --no-sandbox";
        }
        Self {
            before_steps,
            program: command_line(&flags.program),
        }
    }

    pub(super) fn text(&self, hint: Hint<'_>) -> String {
        match hint {
            Hint::Replay(steps) => format!("To replay it, run:\n  {}", self.replay_command(steps)),
            Hint::Accept(name) => format!("To accept it, add `--accept {}`.", quoted(name)),
            Hint::IgnoreField { kind, pointer } => format!(
                "If the field may differ, add `--ignore {}`.",
                quoted(&format!("{kind}:{pointer}"))
            ),
            Hint::MockHost(host) => format!("Give {host} replies under `hosts` in luthier.yaml."),
            Hint::StartProcess => "Check that the program reads KUBECONFIG or the in-cluster \
                configuration, and that --disturbances leaves a kind that fits the steps."
                .to_owned(),
            other => other.to_string(),
        }
    }

    pub(super) fn replay_command(&self, steps: &[String]) -> String {
        let steps = match steps {
            [] => " --max-runs 0".to_owned(),
            steps => repeated("replay", steps),
        };
        format!("{}{steps} -- {}", self.before_steps, self.program)
    }
}

fn repeated(flag: &str, values: &[String]) -> String {
    let with_flag = |value: &String| {
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        format!(" --{flag}{separator}{}", quoted(value))
    };
    values.iter().map(with_flag).collect()
}

pub(super) fn command_line(words: &[String]) -> String {
    Vec::from_iter(words.iter().map(|word| quoted(word))).join(" ")
}
