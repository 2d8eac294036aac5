//! kubectl and helm against two replicas on PostgreSQL, behind a load balancer.

mod load_balancer;

use load_balancer::LoadBalancer;
use luthier::cluster::Env;
use luthier_lab::{Daemon, Outcome, output, postgres::Postgres, require};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    thread,
};

const USERS: &str = "root-token root system:masters\nann-token ann reminder-users\n";
const READY: &str = "serving on http://";

const CHART: &str = "{ apiVersion: v2, name: tea, version: 1.0.0 }";
const TEMPLATE: &str = "
apiVersion: v1
kind: ConfigMap
metadata: { name: tea }
data: { round: '{{ .Values.round }}' }
---
apiVersion: example.luthier.dev/v1
kind: Reminder
metadata: { name: from-helm }
spec: { text: 'round {{ .Values.round }}', seconds: 3600 }
";

/// The database, the load balancer and the files of a test.
struct Deployment<'a> {
    dir: &'a Path,
    database_url: String,
    balancer: &'a LoadBalancer,
}

struct Replica {
    process: Daemon,
    address: SocketAddr,
}

impl Deployment<'_> {
    fn write_files(&self) -> Outcome {
        let cluster = json!({ "server": self.balancer.url(), "certificate-authority": "ca.pem" });
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "api", "cluster": cluster }],
            "users": [{ "name": "ann", "user": { "token": "ann-token" } }],
            "contexts": [{
                "name": "ann",
                "context": { "cluster": "api", "user": "ann", "namespace": "shop" },
            }],
            "current-context": "ann",
        });

        fs::create_dir_all(self.dir.join("chart/templates"))?;
        for (name, text) in [
            ("ca.pem", self.balancer.certificate_pem()),
            ("chart/Chart.yaml", CHART),
            ("chart/templates/all.yaml", TEMPLATE),
            ("key", &"k".repeat(32)),
            ("kubeconfig", &kubeconfig.to_string()),
            ("tea.yaml", include_str!("../../tea.yaml")),
            ("users", USERS),
        ] {
            fs::write(self.dir.join(name), text)?;
        }
        Ok(())
    }

    fn start(&self, name: &str) -> Outcome<Replica> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_luthier-example-own-api"));
        command.current_dir(self.dir);
        command.env("OWN_API_DATABASE", &self.database_url);
        command.args(["--users=users", "--secrets-key=key"]);
        let process = Daemon::start(command, &self.dir.join(format!("{name}.log")), READY)?;

        let log = process.log();
        let address = log.lines().find_map(|line| line.strip_prefix(READY));
        let address = address.ok_or("the replica printed no address")?.parse()?;
        self.balancer.add(address);
        Ok(Replica { process, address })
    }

    fn stop(&self, mut replica: Replica) {
        self.balancer.remove(replica.address);
        replica.process.signal("TERM");
        assert!(replica.process.wait(), "{}", replica.process.log());
    }

    /// Returns a command of kubectl or helm, which runs as `ann` unless it has another token.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(require::program(words.next().unwrap_or_default()));
        command.args(words).current_dir(self.dir).env_clear();
        command.env("HOME", self.dir);
        command.env("KUBECONFIG", self.dir.join("kubeconfig"));
        command
    }

    fn run(&self, line: &str) -> Outcome<String> {
        output(&mut self.command(line))
    }
}

#[test]
fn kubectl_and_helm_work_through_a_rolling_restart_of_two_replicas() -> Outcome {
    require::programs(&["helm", "kubectl"]);
    let dir = tempfile::tempdir()?;
    let postgres = Postgres::start();
    let runtime = tokio::runtime::Runtime::new()?;
    let balancer = runtime.block_on(async { LoadBalancer::start(&Env::real()).await })?;
    let it = Deployment {
        dir: dir.path(),
        database_url: postgres.url(),
        balancer: &balancer,
    };
    it.write_files()?;

    // Both start at once, on an empty database.
    let (first, second) = thread::scope(|scope| {
        let first = scope.spawn(|| it.start("first"));
        let second = it.start("second");
        (first.join().expect("the start should not panic"), second)
    });
    let replicas = [first?, second?];

    it.run("kubectl --token=root-token create namespace shop")?;
    let grant = "create role helm --verb=* --resource=secrets,configmaps";
    it.run(&format!("kubectl --token=root-token {grant}"))?;
    it.run("kubectl --token=root-token create rolebinding helm --role=helm --user=ann")?;
    let denied = it.run("kubectl get secrets --namespace=default");
    assert!(denied.unwrap_err().to_string().contains("Forbidden"));
    it.run("helm install tea chart --set=round=0")?;

    let mut watch = it.command("kubectl get reminders --watch --output=name");
    let mut watch = watch.stdout(Stdio::piped()).spawn()?;
    let mut events = BufReader::new(watch.stdout.take().ok_or("no pipe")?).lines();
    assert!(events.next().ok_or("no list")??.ends_with("/from-helm"));
    it.run("kubectl apply --filename=tea.yaml")?;
    assert!(events.next().ok_or("no event")??.ends_with("/tea"));

    // No command may fail while each replica is replaced.
    let mut rounds = 0;
    let _successors = thread::scope(|scope| {
        let restart = scope.spawn(|| {
            let replaced = replicas.into_iter().enumerate().map(|(index, replica)| {
                it.stop(replica);
                it.start(&format!("successor-{index}"))
            });
            replaced.collect::<Outcome<Vec<_>>>()
        });
        while rounds == 0 || !restart.is_finished() {
            rounds += 1;
            it.run(&format!("helm upgrade tea chart --set=round={rounds}"))?;
            let stored = it.run("kubectl get configmap tea --output=jsonpath={.data.round}")?;
            assert_eq!(stored, rounds.to_string());
        }
        restart.join().expect("the restart should not panic")
    })?;
    assert!(watch.wait()?.success(), "the watch should end cleanly");

    let releases: Value = serde_json::from_str(&it.run("helm list --output=json")?)?;
    assert_eq!(releases[0]["revision"], (rounds + 1).to_string());
    assert_eq!(releases[0]["status"], "deployed");

    // Only a successor can ring a reminder that is created now.
    it.run("kubectl delete reminder tea")?;
    let tea = include_str!("../../tea.yaml").replace("seconds: 5", "seconds: 1");
    fs::write(dir.path().join("tea.yaml"), tea)?;
    it.run("kubectl apply --filename=tea.yaml")?;
    it.run("kubectl wait reminder/tea --for=jsonpath={.status.rung}=true --timeout=120s")?;

    it.run("helm uninstall tea")?;
    let left = it.run("kubectl get configmaps,secrets --output=name")?;
    assert_eq!(left, "");
    Ok(())
}
