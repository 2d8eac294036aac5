//! Flags of `luthier test-server`.

use super::{InvalidValue, admission, duration};
use clap::Args;
use std::{path::PathBuf, time::Duration};

#[derive(Args, Debug)]
pub(crate) struct TestServer {
    /// Number of simulated nodes, named node-1, node-2 and so on
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) nodes: u16,
    /// Run only the API server, as envtest does: no controllers, scheduler or nodes
    #[arg(long, conflicts_with_all = ["nodes", "image"])]
    pub(crate) api_only: bool,
    /// Run real containers, on one node
    #[arg(long, conflicts_with_all = ["nodes", "image", "api_only"])]
    pub(crate) containers: bool,
    /// Image archive, as from `docker save`, to load for the containers; repeatable
    #[arg(long, value_name = "FILE", requires = "containers")]
    pub(crate) load: Vec<PathBuf>,
    /// HTTPS port on 127.0.0.1; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    pub(crate) port: u16,
    /// File, folder, kustomization or chart to apply before the kubeconfig is printed; repeatable
    #[arg(short = 'f', long, value_name = "PATH")]
    pub(crate) apply: Vec<PathBuf>,
    /// Script the containers of matching images, as in `db:*,ready-after=5s,exit=1`. The steps are
    /// `ready-after=TIME`, `never-ready`, `exit=CODE`, `crash`, `fail-pull` and `log=LINE`;
    /// repeatable
    #[arg(long, value_name = "PATTERN,STEPS", value_parser = image_script)]
    pub(crate) image: Vec<ImageScript>,
    /// Admission plugins to add to the default ones, comma-separated: DenyServiceExternalIPs and
    /// OwnerReferencesPermissionEnforcement
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(value_parser = admission::available_name)]
    pub(crate) enable_admission_plugins: Vec<String>,
    /// Also write the kubeconfig to this file, with mode 0600, before it is printed. Its other
    /// contexts are kept
    #[arg(short = 'o', long, value_name = "FILE")]
    pub(crate) write_kubeconfig: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub(crate) struct ImageScript {
    pub(crate) pattern: String,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    ReadyAfter(Duration),
    NeverReady,
    Exit(i32),
    Crash,
    FailPull,
    Log(String),
}

pub(crate) fn image_script(text: &str) -> Result<ImageScript, InvalidValue> {
    let parts = text
        .split_once(',')
        .filter(|(pattern, _)| !pattern.is_empty());
    let (pattern, steps) = parts.ok_or("expected an image and steps, such as db:*,exit=1")?;
    let step = |step: &str| match (step, step.split_once('=')) {
        ("never-ready", _) => Ok(Step::NeverReady),
        ("crash", _) => Ok(Step::Crash),
        ("fail-pull", _) => Ok(Step::FailPull),
        (_, Some(("ready-after", time))) => duration(time).map(Step::ReadyAfter),
        (_, Some(("log", line))) => Ok(Step::Log(line.to_owned())),
        (_, Some(("exit", code))) => match code.parse::<u8>() {
            Ok(code) => Ok(Step::Exit(code.into())),
            Err(_) => Err("expected an exit code from 0 to 255".into()),
        },
        _ => Err(InvalidValue::new(format!("unknown step `{step}`"))),
    };
    Ok(ImageScript {
        pattern: pattern.to_owned(),
        steps: steps.split(',').map(step).collect::<Result<_, _>>()?,
    })
}
