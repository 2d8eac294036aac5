//! The time to attach a pod, beside the CNI bridge plugin.

use super::hosts::{self, Namespace};
use crate::{
    Outcome,
    measurements::{Measurements, median},
};
use luthier::{env::Env, net::NetworkPlugin};
use luthier_lab::output;
use luthier_net_linux::Mode;
use serde_json::json;
use std::{fs, fs::File, path::Path, process::Command, time::Duration};

const ATTACHMENTS: usize = 100;
const CNI_DIRECTORIES: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];

/// Attaches empty network namespaces one after another. Luthier syncs each lease to disk.
pub(super) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let mut ours = vec![];
    for mode in [Mode::Ptp, Mode::Bridge] {
        let time = luthier(&env, mode).await?;
        measurements.time(format!("net: attach: {mode}"), time);
        ours.push((mode, time));
    }
    let theirs = cni_bridge(&env)?;
    measurements.time("net: attach: CNI bridge plugin", theirs);
    for (mode, time) in ours {
        let ratio = theirs.div_duration_f64(time);
        measurements.ratio(format!("net: attach: CNI bridge plugin to {mode}"), ratio);
    }
    Ok(())
}

fn namespaces() -> Outcome<Vec<Namespace>> {
    (0..ATTACHMENTS).map(|_| Namespace::new()).collect()
}

async fn luthier(env: &Env, mode: Mode) -> Outcome<Duration> {
    let (directory, namespaces) = (tempfile::tempdir()?, namespaces()?);
    let options = hosts::options(env, directory.path())?.with_mode(mode);
    let network = hosts::open(env, options, &hosts::ranges("10.42.0.0/24".parse()?)?).await?;
    let mut times = vec![];
    for namespace in &namespaces {
        let started = env.now();
        network.attach(&namespace.request()).await?;
        times.push(env.now() - started);
    }
    network.teardown().await?;
    Ok(median(times))
}

/// Runs the plugin directly, so that none of Luthier's work counts against it.
fn cni_bridge(env: &Env) -> Outcome<Duration> {
    let mut directories = CNI_DIRECTORIES.iter().map(Path::new);
    let plugins = directories.find(|directory| directory.join("bridge").is_file());
    let plugins = plugins.ok_or("no CNI bridge plugin: install containernetworking-plugins")?;
    let (directory, namespaces) = (tempfile::tempdir()?, namespaces()?);
    let ipam =
        json!({ "type": "host-local", "subnet": "10.42.0.0/24", "dataDir": directory.path() });
    let config = json!({
        "cniVersion": "1.0.0", "name": "pods", "type": "bridge",
        "isDefaultGateway": true, "ipam": ipam,
    });
    let file = directory.path().join("bridge.conf");
    fs::write(&file, config.to_string())?;
    let mut times = vec![];
    for namespace in &namespaces {
        let mut add = Command::new(plugins.join("bridge"));
        add.envs([("CNI_COMMAND", "ADD"), ("CNI_IFNAME", "eth0")])
            .env("CNI_CONTAINERID", namespace.request().key.sandbox)
            .env("CNI_NETNS", namespace.path())
            .env("CNI_PATH", plugins)
            .stdin(File::open(&file)?);
        let started = env.now();
        output(&mut add)?;
        times.push(env.now() - started);
    }
    Ok(median(times))
}
