//! The `api-rules` benchmark: writes of a custom resource that has ten CEL rules.

use super::{call, call_each, start};
use crate::{
    Outcome,
    measurements::{Measurements, median},
    objects::STEP_TIMEOUT,
    test_server::envtest,
};
use kube::Client;
use luthier::env::Env;
use luthier_lab::find_program;
use std::time::Duration;

const ROUNDS: usize = 3;
const WRITES: usize = 2_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SHOPS: &str = "/apis/example.test/v1/namespaces/default/shops";
const DEFINITION: &str = r#"{"metadata":{"name":"shops.example.test"},"spec":{
  "group":"example.test","scope":"Namespaced","names":{"kind":"Shop","plural":"shops"},
  "versions":[{"name":"v1","served":true,"storage":true,"schema":{"openAPIV3Schema":{
    "type":"object","properties":{"spec":{"type":"object","properties":{
      "min":{"type":"integer"},"max":{"type":"integer"},"replicas":{"type":"integer"},
      "tier":{"type":"string","maxLength":16},"host":{"type":"string","maxLength":253},
      "memory":{"type":"string","maxLength":16},"timeout":{"type":"string","maxLength":16},
      "ports":{"type":"array","maxItems":16,"items":{"type":"object","properties":{
        "name":{"type":"string","maxLength":16},"port":{"type":"integer"}}}}},
    "x-kubernetes-validations":[
      {"rule":"self.min <= self.replicas"},
      {"rule":"self.replicas <= self.max"},
      {"rule":"self.tier in ['web', 'batch']"},
      {"rule":"self.tier == oldSelf.tier"},
      {"rule":"self.host.matches('^[a-z0-9.-]+$')"},
      {"rule":"!has(self.host) || self.host.endsWith('.test')"},
      {"rule":"quantity(self.memory).isLessThan(quantity('4Gi'))"},
      {"rule":"duration(self.timeout) <= duration('1m')"},
      {"rule":"self.ports.all(p, p.port > 0 && p.port < 65536)"},
      {"rule":"self.ports.all(p, self.ports.exists_one(q, q.name == p.name))"}]}}}}}]}}"#;
const SPEC: &str = r#"{"min":1,"max":9,"replicas":3,"tier":"web","host":"shop.example.test",
  "memory":"256Mi","timeout":"30s","ports":[{"name":"http","port":80},{"name":"https","port":443}]}"#;

pub(crate) async fn run(measurements: &mut Measurements) -> Outcome {
    let env = Env::real();
    let (up, client) = start(&env).await?;
    define(&env, &client).await?;
    let mut peer = None;
    match find_program("kube-apiserver").zip(find_program("etcd")) {
        Some((apiserver, etcd)) => {
            define(
                &env,
                &peer.insert(envtest(&env, &apiserver, &etcd).await?).client,
            )
            .await?;
        }
        None => eprintln!("SKIPPED the comparison: kube-apiserver and etcd must be on the PATH"),
    }
    for (verb, method) in [("create", "POST"), ("patch", "PATCH")] {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for round in 0..ROUNDS {
            ours.push(write(&client, method, round, &|| up.cpu()).await?);
            if let Some(peer) = &peer {
                theirs.push(write(&peer.client, method, round, &|| peer.cpu()).await?);
            }
        }
        let ours = median(ours);
        measurements.add(
            format!("ten rules: CPU for a {verb}"),
            ours.as_secs_f64() * 1e6,
            "µs",
        );
        if peer.is_some() {
            let what = format!("ten rules: {verb}, less than kube-apiserver with etcd");
            measurements.ratio(what, median(theirs).div_duration_f64(ours));
        }
    }
    up.end()
}

/// Creates the definition, and waits until the server enforces its rules.
async fn define(env: &Env, client: &Client) -> Outcome {
    call(client, "POST", DEFINITIONS, DEFINITION.into()).await?;
    let started = env.now();
    loop {
        match call(client, "POST", SHOPS, shop(0).replace("https", "http")).await {
            Ok(_) => return Err("an object that breaks a rule was accepted".into()),
            Err(why) if why.to_string().contains("exists_one") => return Ok(()),
            Err(why) if env.now() - started > STEP_TIMEOUT => return Err(why),
            Err(_) => env.sleep(POLL_INTERVAL).await,
        }
    }
}

fn shop(n: usize) -> String {
    let metadata = format!(r#""metadata":{{"name":"shop-{n}"}}"#);
    format!(r#"{{"apiVersion":"example.test/v1","kind":"Shop",{metadata},"spec":{SPEC}}}"#)
}

/// Returns the CPU time of one write.
async fn write(
    client: &Client,
    method: &str,
    round: usize,
    cpu: &(dyn Fn() -> Outcome<Duration> + Sync),
) -> Outcome<Duration> {
    let request = |n| match method {
        "POST" => (SHOPS.into(), shop(n)),
        _ => (
            format!("{SHOPS}/shop-{n}"),
            r#"{"spec":{"replicas":4}}"#.into(),
        ),
    };
    let before = cpu()?;
    call_each(
        client,
        method,
        round * WRITES..(round + 1) * WRITES,
        &request,
    )
    .await?;
    Ok((cpu()? - before) / WRITES as u32)
}
