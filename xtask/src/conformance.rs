//! `cargo xtask conformance`: runs Kubernetes' conformance suite against two nodes.
//!
//! The run has network, mount and PID namespaces of its own, so no process, mount or interface
//! outlives the command. A run that is killed leaves empty cgroups behind.

mod report;

use crate::{Outcome, process::root, tools};
use luthier_lab::{Cluster, Runtime, find_program, output};
use report::Report;
use std::{
    env, fs,
    path::{self, Path, PathBuf},
    process::{Command, Stdio},
};

const USAGE: &str = "usage: cargo xtask conformance --suite FILE --images DIR [OPTION..]

  --suite FILE     e2e.test of Kubernetes 1.36; with ginkgo beside it or on the path, tests run in parallel
  --images DIR     the suite's images, as *.tar archives in the OCI layout
  --labels FILTER  Ginkgo's filter for the tests to run, such as Feature:NetworkPolicy [Conformance]
  --focus REGEX    only the tests that match
  --skip REGEX     not those that match
  --runtime NAME   oci, containerd or docker [oci]
  --procs N        tests at once [16]
  --timeout TIME   limit for the parallel tests, and again for the serial ones [30m]
  --luthier FILE   the binary to test [a release build]
  --output DIR     logs and reports [target/conformance]";

/// Environment variable with the binary under test. It is set only inside the namespaces.
const BINARY_ENV_VAR: &str = "LUTHIER_CONFORMANCE_BINARY";
const NODES: usize = 2;

#[derive(Debug)]
pub(crate) struct Args {
    suite: PathBuf,
    images: PathBuf,
    labels: String,
    focus: Option<String>,
    skip: Option<String>,
    runtime: Runtime,
    procs: String,
    timeout: String,
    luthier: Option<PathBuf>,
    output: PathBuf,
}

pub(crate) fn run(words: &[String]) -> Outcome {
    let args = Args::parse(words)?;
    match env::var_os(BINARY_ENV_VAR) {
        Some(luthier) => run_suite(&args, luthier.as_ref()),
        None => enter_namespaces(&args, words),
    }
    .map_err(|e| e.to_string())
}

impl Args {
    pub(crate) fn parse(words: &[String]) -> Result<Self, String> {
        let (mut suite, mut images, mut luthier, mut output) = (None, None, None, None);
        let (mut focus, mut skip, mut procs, mut timeout) = (None, None, None, None);
        let (mut labels, mut runtime) = (None, None);
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let inline = word.split_once('=');
            let flag = inline.map_or(word.as_str(), |(flag, _)| flag);
            let slot = match flag {
                "--suite" => &mut suite,
                "--images" => &mut images,
                "--labels" => &mut labels,
                "--focus" => &mut focus,
                "--skip" => &mut skip,
                "--runtime" => &mut runtime,
                "--procs" => &mut procs,
                "--timeout" => &mut timeout,
                "--luthier" => &mut luthier,
                "--output" => &mut output,
                _ => return Err(format!("unknown argument {flag}\n{USAGE}")),
            };
            let value = inline.map(|(_, value)| value.to_owned());
            let value = value.or_else(|| words.next().cloned());
            *slot = Some(value.ok_or(format!("{flag} needs a value"))?);
        }
        let existing = |flag: &str, path: Option<String>| {
            let path = path.ok_or(format!("{flag} is required\n{USAGE}"))?;
            fs::canonicalize(&path).map_err(|e| format!("{flag} {path}: {e}"))
        };
        let output = output.map_or_else(|| root().join("target/conformance"), PathBuf::from);
        Ok(Self {
            suite: existing("--suite", suite)?,
            images: existing("--images", images)?,
            labels: labels.unwrap_or_else(|| "Conformance".to_owned()),
            focus,
            skip,
            runtime: match runtime.as_deref() {
                None | Some("oci") => Runtime::Oci,
                Some("containerd") => Runtime::Containerd,
                Some("docker") => Runtime::Docker,
                Some(other) => return Err(format!("unknown runtime {other}\n{USAGE}")),
            },
            procs: procs.unwrap_or_else(|| "16".to_owned()),
            timeout: timeout.unwrap_or_else(|| "30m".to_owned()),
            luthier: luthier
                .map(|p| existing("--luthier", Some(p)))
                .transpose()?,
            output: path::absolute(output).map_err(|e| format!("--output: {e}"))?,
        })
    }
}

fn enter_namespaces(args: &Args, words: &[String]) -> luthier_lab::Outcome {
    let tools = tools::install(&root().join("target"));
    for missing in &tools.missing {
        eprintln!("not installed: {missing}");
    }
    let luthier = match &args.luthier {
        Some(luthier) => luthier.clone(),
        None => {
            let mut build = crate::cargo();
            build.args(["build", "--release"]).current_dir(root());
            output(build.stderr(Stdio::inherit()))?;
            root().join("target/release/luthier")
        }
    };
    let mut inside = Command::new("unshare");
    inside.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    // The shell is process 1, and reaps the orphans of the run.
    inside.args([
        "sh",
        "-c",
        r#"mount -t tmpfs none /run && "$@"; exit $?"#,
        "sh",
    ]);
    inside
        .arg(env::current_exe()?)
        .arg("conformance")
        .args(words);
    inside
        .env(BINARY_ENV_VAR, luthier)
        .env("LUTHIER_TOOLS", tools.dir);
    for name in ["http_proxy", "https_proxy", "all_proxy"] {
        inside.env_remove(name).env_remove(name.to_uppercase());
    }
    let status = inside.status().map_err(|e| format!("unshare: {e}"))?;
    if status.success() {
        Ok(())
    } else {
        Err(format!(
            "not every test passed; logs are in {}",
            args.output.display()
        )
        .into())
    }
}

fn run_suite(args: &Args, luthier: &Path) -> luthier_lab::Outcome {
    let state = args.output.join("state");
    if state.exists() {
        luthier_fstree::remove(&state)?;
    }
    let mut cluster = Cluster::new(luthier, &state, NODES)?;
    for entry in fs::read_dir(&args.images)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "tar") {
            let pushed = cluster.registry.push(&fs::read(&path)?);
            pushed.map_err(|e| format!("{}: {e}", path.display()))?;
        }
    }
    cluster.set_runtime(args.runtime)?;
    cluster.start_all(&[])?;
    let mut report = Report::default();
    for (phase, labels) in [("parallel", "!Serial"), ("serial", "Serial")] {
        let log = args.output.join(format!("{phase}.log"));
        let json = args.output.join(format!("{phase}.json"));
        println!(
            "running the {phase} tests; their output is in {}",
            log.display()
        );
        let _ = fs::remove_file(&json);
        let mut suite = suite_command(args, labels, &json, &cluster.kubeconfig())?;
        let file = fs::File::create(&log)?;
        // Its exit status only repeats the report.
        suite.stdout(file.try_clone()?).stderr(file).status()?;
        let json = fs::read(json).map_err(|e| format!("no report, see {}: {e}", log.display()))?;
        report.add(&serde_json::from_slice(&json)?);
    }
    print!("{report}");
    report.verdict().map_err(Into::into)
}

fn suite_command(
    args: &Args,
    labels: &str,
    report: &Path,
    kubeconfig: &Path,
) -> luthier_lab::Outcome<Command> {
    let mut flags = vec![
        format!("label-filter=({}) && {labels}", args.labels),
        format!("timeout={}", args.timeout),
        format!("json-report={}", report.display()),
        "no-color".to_owned(),
        "silence-skips".to_owned(),
    ];
    flags.extend(args.focus.iter().map(|regex| format!("focus={regex}")));
    flags.extend(args.skip.iter().map(|regex| format!("skip={regex}")));
    let beside = Some(args.suite.with_file_name("ginkgo")).filter(|p| p.is_file());
    let mut command = match beside.or_else(|| find_program("ginkgo")) {
        Some(ginkgo) if labels != "Serial" => {
            let mut command = Command::new(ginkgo);
            command.arg(format!("--procs={}", args.procs));
            command.args(flags.iter().map(|flag| format!("--{flag}")));
            command.arg(&args.suite).arg("--");
            command
        }
        _ => {
            let mut command = Command::new(&args.suite);
            command.args(flags.iter().map(|flag| format!("--ginkgo.{flag}")));
            command
        }
    };
    let kubectl = find_program("kubectl").ok_or("kubectl is not installed")?;
    command.args(["--provider=skeleton", "--disable-log-dump"]);
    command.arg("--kubeconfig").arg(kubeconfig);
    command.arg("--kubectl-path").arg(kubectl);
    command.current_dir(&args.output).env("HOME", &args.output);
    Ok(command)
}
