//! Generates pods of the kind that the kubelet's property test uses (`test_scenario.rs`).

use super::processes::{ADDRESS, PROGRAM};
use serde_json::{Value, json};

/// The image of every container, and the one to which a step changes it.
pub(super) const IMAGES: [&str; 2] = ["lab.test/process:first", "lab.test/process:second"];
/// A period that never ends in a test. As a grace period, it leaves each exit to a step.
pub(super) const ENDLESS_SECONDS: u64 = 3600;
/// Grace periods. The short ones always run out, because no step is taken while they last.
pub(super) const GRACE_SECONDS: [u64; 5] =
    [0, 4, ENDLESS_SECONDS, ENDLESS_SECONDS, ENDLESS_SECONDS];
/// The first minor version with `RestartAllContainers`, and with rules on sidecars, by default.
const RESTART_ALL_MINOR: u64 = 36;

/// SplitMix64. The generator of luthier-env would make every xtask command wait for tokio.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64, stream: u64) -> Self {
        Self(Self(seed).next() ^ Self(!stream).next())
    }

    pub(super) fn below(&mut self, count: usize) -> usize {
        (self.next() % count as u64) as usize
    }

    pub(super) fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    pub(super) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// Returns a pod that Kubernetes 1.`minor` accepts. A container's name starts with its role.
pub(super) fn pod(random: &mut Random, name: &str, minor: u64) -> Value {
    let mut inits = Vec::new();
    for index in 0..random.below(4) {
        let role = random.pick(&["init", "sidecar"]);
        inits.push(container(random, name, role, index, minor));
    }
    let mut mains = Vec::new();
    for index in 0..=random.below(2) {
        mains.push(container(random, name, "main", index, minor));
    }

    let policy = random.pick(&["Always", "OnFailure", "Never"]);
    let resize_policy = match random.pick(&["RestartContainer", "NotRequired"]) {
        _ if policy == "Never" => "NotRequired",
        any => any,
    };
    mains[0]["resources"] = json!({"limits": {"memory": "64Mi"}, "requests": {"memory": "1Mi"}});
    mains[0]["resizePolicy"] = json!([{"resourceName": "memory", "restartPolicy": resize_policy}]);

    json!({
        // The finalizer keeps the last status readable.
        "metadata": {"name": name, "finalizers": ["lab.test/observed"]},
        "spec": {
            "initContainers": inits,
            "containers": mains,
            "restartPolicy": policy,
            "terminationGracePeriodSeconds": random.pick(&GRACE_SECONDS),
            "hostNetwork": true,
            "serviceAccountName": "lab",
            "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}],
        }
    })
}

/// Returns a container without probes, hooks or a policy of its own.
pub(super) fn plain_container(pod: &str, name: &str) -> Value {
    json!({"name": name, "image": IMAGES[0], "command": command(pod, name, "run")})
}

fn container(random: &mut Random, pod: &str, role: &str, index: usize, minor: u64) -> Value {
    let name = format!("{role}{index}");
    let mut container = plain_container(pod, &name);

    let policy = match role {
        "sidecar" => Some("Always"),
        _ if !random.one_in(3) => None,
        "init" => Some(random.pick(&["OnFailure", "Never"])),
        _ => Some(random.pick(&["Always", "OnFailure", "Never"])),
    };
    container["restartPolicy"] = json!(policy);
    if policy.is_some() && random.one_in(3) {
        let action = match random.pick(&["Restart", "RestartAllContainers"]) {
            _ if minor < RESTART_ALL_MINOR => "Restart",
            any => any,
        };
        let (operator, code) = random.pick(&[("In", 42), ("In", 0), ("NotIn", 0)]);
        if role != "sidecar" || minor >= RESTART_ALL_MINOR {
            container["restartPolicyRules"] =
                json!([{"action": action, "exitCodes": {"operator": operator, "values": [code]}}]);
        }
    }
    if role == "init" {
        return container;
    }

    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        if random.one_in(3) {
            let path = format!("/{pod}/{name}/{probe}");
            container[probe] = json!({
                "httpGet": {"host": ADDRESS.ip(), "port": ADDRESS.port(), "path": path},
                "periodSeconds": 2,
                "failureThreshold": 1,
                "timeoutSeconds": ENDLESS_SECONDS,
            });
        }
    }
    for hook in ["postStart", "preStop"] {
        if random.one_in(3) {
            container["lifecycle"][hook] = json!({"exec": {"command": command(pod, &name, hook)}});
        }
    }
    container
}

/// Returns the command of a process whose standard streams are a connection to this program.
fn command(pod: &str, container: &str, kind: &str) -> Value {
    let port = ADDRESS.port().to_string();
    json!([
        "nc",
        ADDRESS.ip(),
        port,
        "-e",
        PROGRAM,
        pod,
        container,
        kind
    ])
}
