//! `cargo xtask conformance`: runs Kubernetes' e2e suite against two nodes, or one without root.
//!
//! The run has network, mount and PID namespaces of its own, so no process, mount or interface
//! outlives the command. A run that is killed leaves empty cgroups behind.

mod report;
mod selection;

use crate::{Outcome, process::root, tools};
use luthier_lab::{Cluster, Network, Runtime, Topology, find_program, output};
use report::Report;
use selection::Selection;
use std::{
    collections::BTreeMap,
    env, fs,
    path::{self, Path, PathBuf},
    process::{Command, Stdio},
};

const USAGE: &str = "usage: cargo xtask conformance --suite FILE --images DIR [OPTION..]

  --suite FILE     e2e.test of Kubernetes 1.36; with ginkgo beside it or on the path, tests run in parallel
  --images DIR     the suite's images, as *.tar archives in the OCI layout
  --manifests DIR  applied to the cluster before the first test
  --select NAME    conformance, or wide: every test that two nodes on one machine can run [conformance]
  --labels FILTER  Ginkgo's filter, such as Feature:NetworkPolicy; without --select, of the whole suite
  --focus REGEX    only the tests that match
  --skip REGEX     not those that match
  --runtime NAME   oci, containerd or docker [oci]
  --network NAME   plain; mesh, for wireguard-native; mesh-nat, with the agent behind NAT; or
                   rootless, for one node of an ordinary user [plain]
  --procs N        tests at once [16]
  --timeout TIME   limit for the parallel tests, and again for the serial ones [30m; wide: 4h]
  --luthier FILE   the binary to test [a release build]
  --output DIR     logs and reports [target/conformance]";

/// Environment variable with the binary under test. It is set only inside the namespaces.
const BINARY_ENV_VAR: &str = "LUTHIER_CONFORMANCE_BINARY";
const NODES: usize = 2;
/// The names of the conformance tests that require a second node.
const NEED_TWO_NODES: [&str; 2] = [
    "should have at least two untainted nodes",
    "Daemon set .* should rollback without unnecessary restarts",
];
/// The label filter for the tests that must have the cluster to themselves.
const SERIAL: &str = "(Serial || Disruptive)";

#[derive(Debug)]
pub(crate) struct Args {
    suite: PathBuf,
    images: PathBuf,
    manifests: Option<PathBuf>,
    selection: Option<Selection>,
    labels: Option<String>,
    focus: Option<String>,
    skip: Option<String>,
    runtime: Runtime,
    network: PodNetwork,
    procs: String,
    timeout: String,
    luthier: Option<PathBuf>,
    output: PathBuf,
}

/// The nodes, and the way of pod traffic between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodNetwork {
    Plain,
    Mesh,
    MeshBehindNat,
    Rootless,
}

impl PodNetwork {
    fn nodes(self) -> usize {
        if self == Self::Rootless { 1 } else { NODES }
    }

    fn enter(self) -> luthier_lab::Outcome<Network> {
        match self {
            Self::Plain | Self::Mesh => Network::enter(NODES),
            Self::MeshBehindNat => Network::enter_with(NODES, Topology::Nat),
            Self::Rootless => Network::enter_with(1, Topology::Link),
        }
    }

    fn server_flags(self) -> &'static [&'static str] {
        match self {
            Self::Plain | Self::Rootless => &[],
            Self::Mesh | Self::MeshBehindNat => &["--flannel-backend=wireguard-native"],
        }
    }
}

/// A part of a run. The suite is started once for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Parallel,
    Serial,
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
        let mut flags = read_flags(words)?;
        let mut take = |flag: &str| flags.remove(flag);
        let existing = |flag: &str, path: Option<String>| {
            let path = path.ok_or(format!("{flag} is required\n{USAGE}"))?;
            fs::canonicalize(&path).map_err(|e| format!("{flag} {path}: {e}"))
        };

        let labels = take("--labels");
        let selection = match take("--select") {
            Some(name) => {
                Some(Selection::parse(&name).ok_or(format!("unknown selection {name}\n{USAGE}"))?)
            }
            None => labels.is_none().then_some(Selection::Conformance),
        };
        let runtime = match take("--runtime").as_deref() {
            None | Some("oci") => Runtime::Oci,
            Some("containerd") => Runtime::Containerd,
            Some("docker") => Runtime::Docker,
            Some(other) => return Err(format!("unknown runtime {other}\n{USAGE}")),
        };
        let network = match take("--network").as_deref() {
            None | Some("plain") => PodNetwork::Plain,
            Some("mesh") => PodNetwork::Mesh,
            Some("mesh-nat") => PodNetwork::MeshBehindNat,
            Some("rootless") if runtime == Runtime::Oci => PodNetwork::Rootless,
            Some("rootless") => return Err("--network rootless requires --runtime oci".into()),
            Some(other) => return Err(format!("unknown network {other}\n{USAGE}")),
        };
        let luthier = take("--luthier").map(|path| existing("--luthier", Some(path)));
        let manifests = take("--manifests").map(|path| existing("--manifests", Some(path)));
        let output = take("--output").map_or(root().join("target/conformance"), PathBuf::from);

        Ok(Self {
            suite: existing("--suite", take("--suite"))?,
            images: existing("--images", take("--images"))?,
            manifests: manifests.transpose()?,
            selection,
            labels,
            focus: take("--focus"),
            skip: take("--skip"),
            runtime,
            network,
            procs: take("--procs").unwrap_or_else(|| "16".to_owned()),
            timeout: take("--timeout").unwrap_or_else(|| default_timeout(selection).to_owned()),
            luthier: luthier.transpose()?,
            output: path::absolute(output).map_err(|e| format!("--output: {e}"))?,
        })
    }

    /// Prefers the program beside the suite, which is of the suite's release.
    fn find_program(&self, name: &str) -> Option<PathBuf> {
        let beside = Some(self.suite.with_file_name(name)).filter(|path| path.is_file());
        beside.or_else(|| find_program(name))
    }

    fn kubectl(&self) -> Result<PathBuf, &'static str> {
        self.find_program("kubectl")
            .ok_or("kubectl is not installed")
    }

    /// Returns the flags by which Ginkgo picks the tests of one phase, without their dashes.
    fn filter_flags(&self, phase: Phase) -> Vec<String> {
        let selected = self.selection.map(Selection::label_filter);
        let filters = selected.iter().chain(&self.labels);
        let mut filters: Vec<String> = filters.map(|filter| format!("({filter})")).collect();
        filters.push(match phase {
            Phase::Parallel => format!("!{SERIAL}"),
            Phase::Serial => SERIAL.to_owned(),
        });

        let mut skipped = self.selection.map_or(Vec::new(), Selection::skipped_names);
        skipped.extend(self.skip.as_deref());
        if self.network.nodes() == 1 {
            skipped.extend(NEED_TWO_NODES);
        }

        let mut flags = vec![format!("label-filter={}", filters.join(" && "))];
        flags.extend(self.focus.iter().map(|regex| format!("focus={regex}")));
        flags.extend(skipped.iter().map(|regex| format!("skip={regex}")));
        flags
    }
}

/// Reads `--flag VALUE` and `--flag=VALUE`, for the flags of the usage text.
fn read_flags(words: &[String]) -> Result<BTreeMap<&str, String>, String> {
    let mut flags = BTreeMap::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let inline = word.split_once('=');
        let flag = inline.map_or(word.as_str(), |(flag, _)| flag);
        let mut known = USAGE.lines().filter_map(|l| l.split_whitespace().next());
        if !flag.starts_with("--") || !known.any(|known| known == flag) {
            return Err(format!("unknown argument {flag}\n{USAGE}"));
        }

        let value = inline.map(|(_, value)| value.to_owned());
        let value = value.or_else(|| words.next().cloned());
        flags.insert(flag, value.ok_or(format!("{flag} needs a value"))?);
    }
    Ok(flags)
}

fn default_timeout(selection: Option<Selection>) -> &'static str {
    match selection {
        Some(Selection::Wide) => "4h",
        Some(Selection::Conformance) | None => "30m",
    }
}

fn enter_namespaces(args: &Args, words: &[String]) -> luthier_lab::Outcome {
    let tools = tools::install();
    let luthier = match &args.luthier {
        Some(luthier) => luthier.clone(),
        None => {
            let mut build = crate::cargo();
            build
                .args(["build", "--release", "--bin=luthier"])
                .current_dir(root());
            output(build.stderr(Stdio::inherit()))?;
            root().join("target/release/luthier")
        }
    };
    let mut inside = Command::new("unshare");
    inside.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    // The shell is process 1, and reaps the orphans of the run. Mounts are shared as under systemd,
    // which mount propagation needs. unshare has made them private first, so none gets out.
    inside.args([
        "sh",
        "-c",
        r#"mount -t tmpfs none /run && mount --make-rshared / && "$@"; exit $?"#,
        "sh",
    ]);
    inside
        .arg(env::current_exe()?)
        .arg("conformance")
        .args(words);
    inside
        .env(BINARY_ENV_VAR, luthier)
        .env("LUTHIER_TOOLS", tools);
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
    let mut cluster = Cluster::on(args.network.enter()?, luthier, &state)?;
    for entry in fs::read_dir(&args.images)? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "tar") {
            let pushed = cluster.registry.push(&fs::read(&path)?);
            pushed.map_err(|e| format!("{}: {e}", path.display()))?;
        }
    }
    if args.network == PodNetwork::Rootless {
        cluster.run_without_root()?;
        println!("left out are the tests that need two nodes: {NEED_TWO_NODES:?}");
    } else {
        cluster.use_standard_paths()?;
        separate_cdi_directories(&cluster)?;
    }
    cluster.set_runtime(args.runtime)?;
    cluster.start_all(args.network.server_flags())?;

    // The suite itself waits for the pods of kube-system.
    if let Some(manifests) = &args.manifests {
        let mut apply = Command::new(args.kubectl()?);
        apply.args(["apply", "--server-side", "--filename"]);
        apply.arg(manifests).env("HOME", &args.output);
        output(apply.env("KUBECONFIG", cluster.kubeconfig()))?;
    }

    let is_wide = args.selection == Some(Selection::Wide);
    if is_wide {
        let needs = Selection::Wide.unmet_needs().join(", ");
        println!("left out are the tests that need {needs}");
    }

    let mut report = Report::new(is_wide);
    for (phase, name) in [(Phase::Parallel, "parallel"), (Phase::Serial, "serial")] {
        let log = args.output.join(format!("{name}.log"));
        let json = args.output.join(format!("{name}.json"));
        println!(
            "running the {name} tests; their output is in {}",
            log.display()
        );
        let _ = fs::remove_file(&json);
        let mut suite = suite_command(args, phase, &json, &cluster.kubeconfig())?;
        let file = fs::File::create(&log)?;
        // Its exit status only repeats the report.
        suite.stdout(file.try_clone()?).stderr(file).status()?;
        let json = fs::read(json).map_err(|e| format!("no report, see {}: {e}", log.display()))?;
        report.add(&serde_json::from_slice(&json)?);
    }
    print!("{report}");
    report.verdict().map_err(Into::into)
}

/// Gives each host its own `/run/cdi`. The hosts share `/run`, and the DRA test driver names a file
/// after its claim, so one node would remove what a pod on the other needs.
fn separate_cdi_directories(cluster: &Cluster) -> luthier_lab::Outcome {
    fs::create_dir_all("/run/cdi")?;
    for host in 0..NODES {
        let mut mount = cluster.network.command(host);
        output(mount.args(["mount", "-t", "tmpfs", "none", "/run/cdi"]))?;
    }
    Ok(())
}

fn suite_command(
    args: &Args,
    phase: Phase,
    report: &Path,
    kubeconfig: &Path,
) -> luthier_lab::Outcome<Command> {
    let mut flags = args.filter_flags(phase);
    flags.extend([
        format!("timeout={}", args.timeout),
        format!("json-report={}", report.display()),
        "no-color".to_owned(),
        "silence-skips".to_owned(),
    ]);

    let mut command = match args.find_program("ginkgo") {
        Some(ginkgo) if phase == Phase::Parallel => {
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
    command.args(["--provider=skeleton", "--disable-log-dump"]);
    command.arg(format!("--num-nodes={}", args.network.nodes()));
    command.arg("--kubeconfig").arg(kubeconfig);
    command.arg("--kubectl-path").arg(args.kubectl()?);
    command.current_dir(&args.output).env("HOME", &args.output);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parallel_flags(options: &str) -> Result<Vec<String>, String> {
        let words = format!("--suite / --images / {options}");
        let words: Vec<String> = words.split_whitespace().map(str::to_owned).collect();
        Ok(Args::parse(&words)?.filter_flags(Phase::Parallel))
    }

    #[test]
    fn labels_narrow_a_named_selection_and_replace_the_default_one() {
        let filter = |options| parallel_flags(options).unwrap().remove(0);
        let not_serial = "!(Serial || Disruptive)";

        assert_eq!(
            filter(""),
            format!("label-filter=(Conformance) && {not_serial}")
        );
        assert_eq!(
            filter("--labels sig-node"),
            format!("label-filter=(sig-node) && {not_serial}")
        );
        assert_eq!(
            filter("--select conformance --labels=sig-node"),
            format!("label-filter=(Conformance) && (sig-node) && {not_serial}")
        );
    }

    #[test]
    fn wide_selection_skips_its_own_names_and_the_given_ones() {
        let flags = parallel_flags("--select wide --skip Netpol").unwrap();

        assert!(flags[0].starts_with("label-filter=(!(Feature:OffByDefault || "));
        assert!(flags.contains(&"skip=Multi-AZ Clusters".to_owned()));
        assert!(flags.contains(&"skip=Netpol".to_owned()));
    }

    #[test]
    fn only_the_run_without_root_skips_the_tests_for_two_nodes() {
        let skip = format!("skip={}", NEED_TWO_NODES[0]);

        assert!(
            parallel_flags("--network rootless")
                .unwrap()
                .contains(&skip)
        );
        assert!(!parallel_flags("").unwrap().contains(&skip));
    }

    #[test]
    fn unknown_flag_or_selection_is_named() {
        let error = |options| parallel_flags(options).unwrap_err();

        assert!(error("--select all").starts_with("unknown selection all"));
        assert!(error("--network vxlan").starts_with("unknown network vxlan"));
        assert!(error("--selection wide").starts_with("unknown argument --selection"));
    }

    #[test]
    fn missing_manifests_are_refused_before_the_cluster_starts() {
        let error = parallel_flags("--manifests /no/such/directory").unwrap_err();

        assert!(error.starts_with("--manifests /no/such/directory: "));
    }
}
