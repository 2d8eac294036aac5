//! The time to attach a pod, the time from apply to Ready, and an idle node's memory.

use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::{Pods, deployment},
    process::Up,
    up,
};
use k8s_openapi::api::apps::v1::Deployment;
use kube::{
    Api,
    api::{DeleteParams, PostParams},
};
use luthier::{
    env::Env,
    net::{AttachKey, AttachRequest, AttachTarget, NetworkPlugin, NodeRanges},
};
use luthier_lab::Image;
use luthier_net_linux::{Nft, NodeId, Ptp, PtpOptions};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;
use std::{fs::File, os::fd::AsRawFd, thread, time::Duration};

const ATTACHMENTS: usize = 100;
const DEPLOYMENTS: usize = 21;

/// Attaches empty network namespaces one after another, with the lease synced to disk.
pub(super) async fn attach(measurements: &mut Measurements) -> Outcome {
    let (env, directory) = (Env::real(), tempfile::tempdir()?);
    let nft = Nft::find(&env)?;
    let options = PtpOptions::new(NodeId::new(1), directory.path()).with_nft(nft);
    let ptp = Ptp::open(&env, options).await?;
    let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse()?]);
    ptp.configure(&ranges).await?;
    let namespaces = (0..ATTACHMENTS).map(|_| new_namespace());
    let namespaces = namespaces.collect::<Outcome<Vec<_>>>()?;
    let mut times = vec![];
    for (n, namespace) in namespaces.iter().enumerate() {
        let place = AttachTarget::Netns(format!("/proc/self/fd/{}", namespace.as_raw_fd()).into());
        let request = AttachRequest::new(AttachKey::new("pods", n.to_string(), "eth0"), place);
        let started = env.now();
        ptp.attach(&request).await?;
        times.push(env.now() - started);
    }
    measurements.time("net: attach", median(times));
    Ok(ptp.teardown().await?)
}

fn new_namespace() -> Outcome<File> {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(File::open("/proc/thread-self/ns/net")?)
    };
    thread::scope(|scope| scope.spawn(create).join()).map_err(|_| "the thread panicked")?
}

/// Creates Deployments of one pod from a cached image, and then lets the node idle.
pub(super) async fn start(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let mut node = Up::start(&env, &["--network", "ptp"])?;
    let client = node.client(&env).await?;
    up::node(&env, &client).await?;
    node.import(&Image::busybox()?.archive("docker.io/library/busybox:1")?)?;
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    let container = json!({
        "name": "main", "image": "busybox:1", "imagePullPolicy": "Never",
        "command": ["sh", "-c", "trap exit TERM; sleep 1000 & wait"],
    });
    let mut times = vec![];
    for run in 0..DEPLOYMENTS {
        let name = format!("busybox-{run}");
        let mut pods = Pods::watch(&env, &client, &name).await?;
        let (new, started) = (deployment(&name, 1, &container), env.now());
        deployments.create(&PostParams::default(), &new).await?;
        pods.ready(1).await?;
        times.push(env.now() - started);
        deployments.delete(&name, &DeleteParams::default()).await?;
        pods.ready(0).await?;
    }
    measurements.time("net: apply to Ready", median(times));
    env.sleep(Duration::from_secs(20)).await;
    measurements.add("net: idle node", node.memory("VmRSS")?, "MB");
    node.end()
}
