//! `cargo xtask differential-pods`: runs generated pods on a Luthier node and on Kubernetes'
//! kubelet with containerd, and compares their lives.
//!
//! No container acts on its own. Its process, hooks and probes connect to this program, which
//! takes one step at a time on both nodes, and waits until they agree before it takes the next.
//! The suite in [`servers`] is the exception: it compares times, so its pods run freely.

mod api;
mod compare;
mod generate;
mod known;
mod nodes;
mod observation;
mod options;
mod processes;
mod servers;
mod session;
mod steps;

use crate::{
    Outcome,
    process::{root, succeed},
    tools,
};
use luthier_lab::kubelet::RootCgroup;
use nodes::Nodes;
use options::{Options, Suite};
use session::{Report, Session};
use std::{
    collections::BTreeMap,
    env, fs,
    process::Command,
    sync::{Mutex, PoisonError},
    thread,
};

/// The name of the kubelet's cgroup. It is set only inside the namespaces of the run.
const CGROUP_ENV_VAR: &str = "LUTHIER_KUBELET_CGROUP";

pub(crate) fn run(words: &[String]) -> Outcome {
    let options = Options::parse(words)?;
    let result = match env::var(CGROUP_ENV_VAR) {
        Ok(cgroup) => compare_pods(&options, &cgroup),
        Err(_) => enter_namespaces(&options, words),
    };
    result.map_err(|why| why.to_string())
}

/// Runs this command again in namespaces of its own. No process outlives them.
fn enter_namespaces(options: &Options, words: &[String]) -> luthier_lab::Outcome {
    let tools = match env::var_os("LUTHIER_TOOLS") {
        Some(directory) => directory.into(),
        None => tools::install(),
    };
    if options.luthier.is_none() {
        let mut build = crate::cargo();
        succeed(build.arg("build").current_dir(root()))?;
    }

    let cgroup = RootCgroup::create()?;
    let mut inside = Command::new("unshare");
    inside.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    // The shell is process 1, and reaps the orphans of the run.
    inside.args(["sh", "-c", r#""$@"; exit $?"#, "sh"]);
    inside.arg(env::current_exe()?).arg("differential-pods");
    inside.args(words).env(CGROUP_ENV_VAR, cgroup.name());
    inside.env("LUTHIER_TOOLS", tools).env("NO_PROXY", "*");

    let status = inside.status().map_err(|e| format!("unshare: {e}"))?;
    if !status.success() {
        return Err(format!("logs are in {}", options.output.display()).into());
    }
    Ok(())
}

fn compare_pods(options: &Options, cgroup: &str) -> luthier_lab::Outcome {
    let state = options.output.join("state");
    let histories = options.output.join("pods");
    for directory in [&state, &histories] {
        luthier_fstree::remove(directory)?;
        fs::create_dir_all(directory)?;
    }
    let nodes = Nodes::start(options, &state, cgroup)?;
    let sides = &nodes.sides;
    let minor = nodes.minor;
    println!("the reference is the kubelet 1.{minor}");

    match options.suite {
        Suite::Steps => summarize(&for_each_pod(options, |index| {
            let report = Session::new(sides, minor, options.seed, index).run(&histories);
            if let Err(why) = &report.result {
                println!("pod {index}: {why}\n");
            }
            report
        })),
        Suite::Servers => {
            #[expect(clippy::disallowed_methods, reason = "the kubelet ages in real time")]
            thread::sleep(servers::MAX_PROBE_PERIOD);
            let start_turn = Mutex::new(());
            servers::summarize(&for_each_pod(options, |index| {
                servers::compare(sides, &start_turn, options.seed, index, &histories)
                    .inspect_err(|why| println!("pod {index}: {why}\n"))
            }))
        }
    }
}

/// Calls `run` with the number of each pod, on several threads.
fn for_each_pod<T: Send>(options: &Options, run: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let indices = options.indices();
    let threads = options.parallel().min(indices.len() as u64);
    let queue = Mutex::new(indices.into_iter());
    let results = Mutex::new(Vec::new());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();

    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(index) = next() {
                    let result = run(index);
                    let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
                    results.push(result);
                }
            });
        }
    });
    results.into_inner().unwrap_or_else(PoisonError::into_inner)
}

fn summarize(reports: &[Report]) -> luthier_lab::Outcome {
    let mut steps = BTreeMap::<_, usize>::new();
    for step in reports.iter().flat_map(|report| &report.steps) {
        *steps.entry(step.kind()).or_default() += 1;
    }
    println!("{} steps: {steps:?}", steps.values().sum::<usize>());

    for known in known::ALL {
        let has_it = |report: &&Report| report.known.contains(known.name);
        let count = reports.iter().filter(has_it).count();
        if count > 0 {
            println!("{count} pods: {}. {}", known.name, known.reason);
            println!("    ({})", known.source);
        }
    }

    let failed = reports.iter().filter(|r| r.result.is_err()).count();
    let is_same = |report: &&Report| report.result.is_ok() && report.known.is_empty();
    let same = reports.iter().filter(is_same).count();
    let listed = reports.len() - same - failed;
    println!("{same} pods are the same, {listed} have only listed differences, {failed} differ");
    if failed > 0 {
        return Err("the nodes differ; `--only N` repeats a pod".into());
    }
    Ok(())
}
