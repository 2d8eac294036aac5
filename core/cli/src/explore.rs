//! `luthier explore`: the test kit's search for bugs, for any program and a scenario in YAML.
//!
//! `scenario` reads the input once. For each run of the search, `player` takes a new cluster
//! through the steps, and `operator` runs the program in place of its Deployment's container.

mod api;
mod certificates;
mod chainsaw;
mod command;
mod document;
mod export;
mod generations;
mod hints;
mod hosts;
#[cfg(test)]
mod input_tests;
mod junit;
mod launch;
mod matching;
mod object;
mod operator;
mod player;
mod program;
mod project;
#[cfg(test)]
mod project_tests;
mod report;
mod scenario;
mod settings;
mod shell;
mod steps;
mod words;
mod workload;

use crate::{Context, Outcome, args::explore::Explore, machine::shutdown_signal, output::outln};
use hints::Hints;
use junit::{Status, Suite};
use luthier_env::{Cancel, Env, lock};
use luthier_testing::{Builder, DisturbanceSet, Exploration, Explorer, TestCluster};
use program::{Mode, Program};
use report::Reporter;
use scenario::Scenario;
use std::{
    fs,
    path::Path,
    process::ExitCode,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The virtual time that a run may take for each step, besides that step's own timeout.
const TIME_LIMIT_PER_STEP: Duration = Duration::from_secs(3600);
const INTERRUPTED_EARLY: &str = "Interrupted before the search began.";

/// The exit codes. Of several scenarios, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Passed = 0,
    Findings = 1,
    /// The input is wrong, or the scenario fails without any disturbance.
    NotSearched = 2,
    Interrupted = 130,
}

pub(crate) async fn run(flags: Explore) -> ExitCode {
    let env = Env::real();
    let stop = shutdown_signal(&env);
    let command = Command {
        flags,
        env: env.clone(),
        stop: stop.clone(),
    };
    let second_signal = async {
        stop.cancelled().await;
        let again = shutdown_signal(&env);
        report::note("stopping after the runs in progress; press Ctrl-C again to quit at once");
        again.cancelled().await;
    };
    let outcome = luthier_env::select! {
        outcome = env.blocking(move || command.run()) => outcome.unwrap_or_else(|why| Err(why.into())),
        () = second_signal => Ok(Verdict::Interrupted),
    };
    let verdict = outcome.inspect_err(crate::progress::print_failure);
    ExitCode::from(verdict.unwrap_or(Verdict::NotSearched) as u8)
}

struct Command {
    flags: Explore,
    env: Env,
    stop: Cancel,
}

impl Command {
    fn run(&self) -> Outcome<Verdict> {
        if let Some(folder) = &self.flags.write_scenarios {
            let scenarios = scenario::read_all(&self.flags)?;
            export::write(&scenarios, folder).context("--write-scenarios")?;
            outln!(
                "Wrote {}. Name that folder in place of the project.",
                folder.display()
            )?;
            return Ok(Verdict::Passed);
        }

        // A bad path shows before the search, and no report of an earlier one stays behind.
        self.write_error_report("the search did not end")?;
        let (scenarios, program) = match self.read_input() {
            Ok(input) => input,
            Err(why) => return self.write_error_report(&why.to_string()).and(Err(why)),
        };

        let started = self.env.now();
        let count = scenarios.len();
        let is_project = scenarios.iter().any(|it| it.project.is_some());
        let budget = self
            .flags
            .budget
            .or(is_project.then_some(project::DEFAULT_BUDGET));
        let mut suites = vec![];
        let mut verdicts = vec![];
        for (index, scenario) in scenarios.into_iter().enumerate() {
            // A report that left these scenarios out would look complete.
            if self.stop.is_cancelled() {
                verdicts.push(Verdict::Interrupted);
                suites.push(unsearched(&scenario.folder, INTERRUPTED_EARLY));
                continue;
            }
            let left = budget.map(|it| it.saturating_sub(self.env.now() - started));
            let share = left.map(|left| left / u32::try_from(count - index).unwrap_or(u32::MAX));
            let (verdict, suite) = self.search(&Arc::new(scenario), &program, share)?;
            verdicts.push(verdict);
            suites.push(suite);
            if count > 1 {
                outln!("")?;
            }
        }
        self.write_report(&suites)?;

        if count > 1 {
            for (suite, verdict) in suites.iter().zip(&verdicts) {
                outln!("{:<12}  {}", verdict.label(), suite.name)?;
            }
        }
        verdicts.extend(self.stop.is_cancelled().then_some(Verdict::Interrupted));
        Ok(verdicts.into_iter().fold(Verdict::Passed, Ord::max))
    }

    fn read_input(&self) -> Outcome<(Vec<Scenario>, Program)> {
        let scenarios = scenario::read_all(&self.flags)?;
        if scenarios.len() > 1 && !self.flags.replay.is_empty() {
            return Err("--replay needs one scenario; choose it with --test".into());
        }
        if scenarios.len() > 1 && self.flags.program_log.is_some() {
            return Err("--program-log needs one scenario; choose it with --test".into());
        }
        self.write_log("")?;
        let path = &self.flags.program[0];
        let is_unbuilt = path.contains('/') && !Path::new(path).exists();
        if is_unbuilt && scenarios.iter().any(|it| it.project.is_some()) {
            return Err(format!("{path} does not exist; `make build` makes bin/manager").into());
        }
        let program = Program::new(&self.flags)?;
        if let Some(command) = scenarios.iter().flat_map(Scenario::commands).next() {
            program::check_shell().context(format!("{}: a command needs bash", command.place))?;
        }
        let scenarios = self.without_refused_samples(scenarios, &program)?;
        Ok((scenarios, program))
    }

    /// Tries the samples of a project once, since many projects keep some that are not valid.
    fn without_refused_samples(
        &self,
        mut scenarios: Vec<Scenario>,
        program: &Program,
    ) -> Outcome<Vec<Scenario>> {
        let Some(first) = scenarios.first().filter(|it| it.project.is_some()) else {
            return Ok(scenarios);
        };
        let scenario = first.clone();
        let operator = program.clone();
        let trial =
            async move |cluster| player::refused_samples(&cluster, &scenario, &operator).await;
        // The search reports any other failure, with its likely causes.
        let refused = self
            .cluster(first, program)
            .try_run(self.flags.seed, trial)
            .unwrap_or_default();
        for scenario in &mut scenarios {
            project::leave_out(scenario, &refused)?;
        }
        Ok(scenarios)
    }

    /// Searches one scenario, and prints its report.
    fn search(
        &self,
        scenario: &Arc<Scenario>,
        program: &Program,
        budget: Option<Duration>,
    ) -> Outcome<(Verdict, Suite)> {
        let mut head = report::head(scenario, &self.flags.program[0], program);
        head.extend(
            report::unread_settings(scenario, &self.flags.scenario).map(|text| ("note", text)),
        );
        for (label, text) in &head {
            outln!("{:<9} {text}", format!("{label}:"))?;
        }
        outln!("")?;

        let luthier = std::env::args_os().next().unwrap_or_default();
        // `--test` names a derived scenario alone, also where the argument is the file PROJECT.
        let folder = match &scenario.project {
            Some(_) => Path::new(scenario.folder.file_name().unwrap_or_default()),
            None => &scenario.folder,
        };
        let hints = Hints::new(&luthier.to_string_lossy(), &self.flags, folder);
        let reporter = Arc::new(Reporter::new(hints));
        let started = self.env.now();
        let mut explorer = reporter.attach(self.explorer(scenario, program, budget));
        let log = Arc::<Mutex<String>>::default();
        if self.flags.program_log.is_some() {
            let log = log.clone();
            explorer = explorer.on_log(move |lines| *lock(&log) = lines.join("\n") + "\n");
        }
        let result = explorer.try_run();
        reporter.finish();

        let (verdict, ending) = match &result {
            Ok(exploration) => self.judge(exploration),
            Err(_) if self.stop.is_cancelled() => {
                (Verdict::Interrupted, INTERRUPTED_EARLY.to_owned())
            }
            Err(failure) if scenario.project.is_some() => (
                Verdict::NotSearched,
                format!("Nothing was searched: {failure:#}\n\n{}", project::ADVICE),
            ),
            Err(failure) => (
                Verdict::NotSearched,
                format!("Nothing was searched: {failure:#}"),
            ),
        };
        let output = ending.trim_end().to_owned() + &report::unanswered(scenario);
        outln!("{output}")?;
        self.write_log(&lock(&log))?;

        let status = match verdict {
            Verdict::Passed | Verdict::Findings => Status::Passed,
            Verdict::NotSearched | Verdict::Interrupted => Status::Error(output.clone()),
        };
        let mut cases = vec![("scenario".to_owned(), status)];
        cases.extend(result.iter().flat_map(|it| reporter.cases(it)));
        let suite = Suite {
            name: scenario.folder.display().to_string(),
            time: self.env.now() - started,
            properties: head,
            cases,
            output,
        };
        Ok((verdict, suite))
    }

    /// Returns the verdict, and the end of the report.
    fn judge(&self, exploration: &Exploration) -> (Verdict, String) {
        let summary = if self.is_only_a_check() {
            report::summary_of_check(exploration)
        } else {
            exploration.summary()
        };
        if self.stop.is_cancelled() {
            (
                Verdict::Interrupted,
                format!("Interrupted, so the search is incomplete.\n{summary}"),
            )
        } else if !exploration.findings().is_empty() {
            (Verdict::Findings, summary)
        } else if !self.is_only_a_check() && !has_effective_run(exploration) {
            (
                Verdict::NotSearched,
                format!("Nothing was searched: no disturbance took effect.\n{summary}"),
            )
        } else {
            (Verdict::Passed, summary)
        }
    }

    /// Returns whether the scenario is only to be run undisturbed.
    fn is_only_a_check(&self) -> bool {
        self.flags.max_runs == Some(0) && self.flags.replay.is_empty()
    }

    fn cluster(&self, scenario: &Scenario, program: &Program) -> Builder {
        let settings = &scenario.settings;
        let timeouts = scenario
            .steps
            .iter()
            .map(|step| step.timeout.or(settings.timeout));
        let limits = timeouts.map(|it| it.unwrap_or_default() + TIME_LIMIT_PER_STEP);
        let builder = TestCluster::builder()
            .with_crash_seed(self.flags.seed)
            .with_time_limit(limits.sum());

        let mut builder = match settings.nodes.unwrap_or(1) {
            0 => builder.api_only(),
            count => builder.with_nodes(count.into()),
        };
        for field in &settings.ignored_fields {
            builder = builder.with_ignored_field(&field.kind, &field.pointer);
        }
        match program.mode {
            Mode::Virtual => builder,
            Mode::Real { .. } => builder.with_real_time(program.patience),
        }
    }

    fn explorer(
        &self,
        scenario: &Arc<Scenario>,
        program: &Program,
        budget: Option<Duration>,
    ) -> Explorer {
        let played = scenario.clone();
        let operator = program.clone();
        let mut explorer = self
            .cluster(scenario, program)
            .explore(async move |cluster| player::play(&cluster, &played, &operator).await)
            .with_tolerated_refusals()
            .with_stop(self.stop.clone());
        for field in &scenario.settings.fixed_fields {
            explorer = explorer.with_fixed_field(&field.kind, &field.pointer);
        }

        for (kind, name) in scenario.installed_names() {
            explorer = explorer.with_installed_object(kind, name);
        }
        for workload in scenario.workload.iter().chain(&scenario.companions) {
            let reference = &workload.reference;
            explorer = explorer.with_own_workload(reference.kind(), reference.name());
        }

        let flags = &self.flags;
        if !flags.replay.is_empty() {
            return explorer.replay(&flags.replay);
        }
        for name in &scenario.settings.accepted {
            explorer = explorer.with_accepted_finding(name);
        }
        if self.is_only_a_check() {
            return explorer.replay(Vec::<String>::new());
        }
        if !flags.disturbances.is_empty() {
            explorer = explorer
                .with_disturbance_set(DisturbanceSet::V2)
                .with_disturbances(flags.disturbances.iter().copied());
        }
        if let Some(set) = flags.disturbance_set.or(scenario.settings.disturbance_set) {
            explorer = explorer.with_disturbance_set(set);
        }
        if let Some(budget) = budget {
            explorer = explorer.with_time_budget(budget);
        }
        if scenario.project.is_some() && flags.budget.is_none() {
            explorer = explorer.with_min_runs(project::MIN_RUNS);
        }
        if let Some(count) = flags.max_runs {
            explorer = explorer.with_max_runs(count);
        }
        if let Some(count) = flags.max_findings {
            explorer = explorer.with_max_findings(count.get());
        }
        if let Some(count) = flags.jobs {
            explorer = explorer.with_threads(count.get());
        }
        explorer
    }

    fn write_error_report(&self, why: &str) -> Outcome {
        self.write_report(&[unsearched(&self.flags.scenario, why)])
    }

    fn write_report(&self, suites: &[Suite]) -> Outcome {
        write_output(
            "--junit",
            self.flags.junit.as_deref(),
            &junit::render(suites),
        )
    }

    fn write_log(&self, text: &str) -> Outcome {
        write_output("--program-log", self.flags.program_log.as_deref(), text)
    }
}

/// Writes the file that `flag` names, if it is set.
fn write_output(flag: &str, file: Option<&Path>, text: &str) -> Outcome {
    let Some(file) = file else {
        return Ok(());
    };
    let created = file.parent().map_or(Ok(()), fs::create_dir_all);
    let written = created.and_then(|()| fs::write(file, text));
    written.context(format!("{flag} {}", file.display()))
}

fn has_effective_run(exploration: &Exploration) -> bool {
    exploration.coverage().iter().any(|kind| kind.effective > 0)
}

/// Returns the report of a scenario that was not searched.
fn unsearched(folder: &Path, why: &str) -> Suite {
    Suite {
        name: folder.display().to_string(),
        cases: vec![("scenario".to_owned(), Status::Error(why.to_owned()))],
        ..Suite::default()
    }
}

impl Verdict {
    fn label(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Findings => "has findings",
            Self::NotSearched => "not searched",
            Self::Interrupted => "interrupted",
        }
    }
}
