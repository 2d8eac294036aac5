//! `cargo xtask bench controller`: the cost of an operator that gives each object a child and a
//! status, from its start until it is idle.
//!
//! Each run has a new `luthier test-server`, which already holds the objects. The operator is a
//! child process, so its CPU time and memory are its own.

#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "it includes a user's program"
)]
mod operators;

use futures::{StreamExt, TryStreamExt, stream};
use kube::Client;
use luthier::env::Env;
use serde_json::{Value, json};
use std::{
    env, fs, io,
    process::{Child, Command, Stdio},
    time::Duration,
};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const SIZES: [usize; 2] = [1_000, 10_000];
const ROUNDS: usize = 3;
const TUTORIAL: &str = "luthier";
const PEER: &str = "kube-runtime";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SITES: &str = "/apis/example.com/v1/namespaces/default/sites";
const CONCURRENT_CREATIONS: usize = 16;
/// An operator that has sent no request for this long is idle.
const QUIET_TIME: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Linux reports CPU time in these units on all platforms.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy)]
struct Cost {
    cpu_seconds: f64,
    peak_megabytes: f64,
    requests: f64,
}

/// A process that ends with this value.
struct Running(Child);

fn main() -> Outcome {
    match env::args().nth(1).as_deref() {
        Some(TUTORIAL) => operators::run_tutorial(),
        Some(PEER) => operators::run_peer(),
        Some(other) => Err(format!("unexpected argument {other:?}").into()),
        None => tokio::runtime::Runtime::new()?.block_on(compare()),
    }
}

async fn compare() -> Outcome {
    println!("objects  operator        CPU s  peak MB  requests");
    for size in SIZES {
        let mut costs = [vec![], vec![]];
        // The operators take turns, so that a change in the machine's load affects both.
        for _ in 0..ROUNDS {
            for (operator, costs) in [TUTORIAL, PEER].into_iter().zip(&mut costs) {
                costs.push(measure(operator, size).await?);
            }
        }
        for (operator, mut costs) in [TUTORIAL, PEER].into_iter().zip(costs) {
            costs.sort_by(|a, b| a.cpu_seconds.total_cmp(&b.cpu_seconds));
            let median = costs[ROUNDS / 2];
            println!(
                "{size:>7}  {operator:<12}  {:>7.2}  {:>7.1}  {:>8}",
                median.cpu_seconds, median.peak_megabytes, median.requests
            );
        }
    }
    Ok(())
}

async fn measure(operator: &str, size: usize) -> Outcome<Cost> {
    let env = Env::real();
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("kubeconfig");
    let (_server, kubeconfig) = start_server()?;
    fs::write(&file, &kubeconfig)?;
    let client = Client::try_from(luthier::parse_kubeconfig(&kubeconfig)?)?;
    create_sites(&env, &client, size).await?;

    let before = count_requests(&client).await?;
    let mut command = Command::new(env::current_exe()?);
    let process = Running(command.arg(operator).env("KUBECONFIG", &file).spawn()?);
    let mut requests = before;
    loop {
        env.sleep(QUIET_TIME).await;
        let earlier = std::mem::replace(&mut requests, count_requests(&client).await?);
        if requests == earlier {
            break;
        }
    }

    let cost = Cost {
        cpu_seconds: process.cpu_seconds()?,
        peak_megabytes: process.peak_megabytes()?,
        requests: requests - before,
    };
    let sites: Value = client
        .request(http::Request::get(SITES).body(vec![])?)
        .await?;
    let sites = sites["items"].as_array().into_iter().flatten();
    let published = sites.filter(|it| it["status"]["published"] == true).count();
    if published != size {
        return Err(format!("{operator} published {published} of {size} Sites").into());
    }
    Ok(cost)
}

/// Returns the server and its kubeconfig.
fn start_server() -> Outcome<(Running, String)> {
    let luthier = env::var_os("LUTHIER").ok_or("LUTHIER must name the binary `luthier`")?;
    let mut command = Command::new(luthier);
    command
        .args(["test-server", "--api-only"])
        .stderr(Stdio::null());
    let mut server = Running(command.stdout(Stdio::piped()).spawn()?);
    let kubeconfig = io::read_to_string(server.0.stdout.take().ok_or("no standard output")?)?;
    if kubeconfig.is_empty() {
        return Err("`luthier test-server --api-only` printed no kubeconfig".into());
    }
    Ok((server, kubeconfig))
}

async fn create_sites(env: &Env, client: &Client, count: usize) -> Outcome {
    let create = async |path: &str, object: Value| -> Outcome {
        let request = http::Request::post(path).header("content-type", "application/json");
        let request = request.body(serde_json::to_vec(&object)?)?;
        Ok(client.request_text(request).await.map(drop)?)
    };
    create(DEFINITIONS, operators::definition()).await?;
    let deadline = env.now() + START_TIMEOUT;
    while let Err(why) = client
        .request_text(http::Request::get(SITES).body(vec![])?)
        .await
    {
        if env.now() > deadline {
            return Err(why.into());
        }
        env.sleep(Duration::from_millis(10)).await;
    }

    let sites = (0..count).map(|index| {
        let metadata = json!({ "name": format!("site-{index}") });
        let spec = json!({ "text": "open" });
        json!({ "apiVersion": "example.com/v1", "kind": "Site", "metadata": metadata, "spec": spec })
    });
    let creations = stream::iter(sites).map(|site| create(SITES, site));
    creations
        .buffer_unordered(CONCURRENT_CREATIONS)
        .try_collect()
        .await
}

/// Returns the number of requests for Sites and ConfigMaps that the server has finished.
async fn count_requests(client: &Client) -> Outcome<f64> {
    let request = http::Request::get("/metrics").body(vec![])?;
    let mut total = 0.0;
    for line in client.request_text(request).await?.lines() {
        let is_counted = line.starts_with("apiserver_request_total{")
            && (line.contains(r#"resource="sites""#) || line.contains(r#"resource="configmaps""#));
        if let Some((_, count)) = line.rsplit_once(' ').filter(|_| is_counted) {
            total += count.parse::<f64>()?;
        }
    }
    Ok(total)
}

impl Running {
    fn cpu_seconds(&self) -> Outcome<f64> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.id()))?;
        let (_, fields) = stat
            .rsplit_once(") ")
            .ok_or("cannot parse /proc/PID/stat")?;
        let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<f64>);
        Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
    }

    fn peak_megabytes(&self) -> Outcome<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id()))?;
        let line = status.lines().find_map(|it| it.strip_prefix("VmHWM:"));
        let kibibytes = line.ok_or("no VmHWM")?.trim().trim_end_matches(" kB");
        Ok(kibibytes.parse::<f64>()? * 1024.0 / 1e6)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
