//! Compares etcdctl's output against our server and against etcd.

use crate::etcd::Etcd;
use crate::test_server::serve;
use luthier_lab::require;
use luthier_store::{State, StateMachine, Store, StoreExt};
use luthier_store_etcd::{Member, ServerOptions, snapshot};
use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
};

/// The etcdctl commands, one per line, run in order on one store. Text after `<` is standard input,
/// with `;` for a newline. The prefix `N|` reads N lines of output and kills the command.
const SCRIPT: &str = r#"
put a 1
put b 2
put b 3 --prev-kv
put c/1 x
put c/2 w
put c/3 v
put d 4 -w json
get a
get a -w fields
get none
get a d
get --prefix c/
get --prefix c/ --limit 2
get --prefix c/ --keys-only
get --prefix c/ --count-only -w fields
get --prefix c/ --print-value-only
get --from-key c/2
get --prefix --rev 3 ""
get --prefix "" --sort-by KEY --order DESCEND
get --prefix "" --sort-by VALUE --order ASCEND
get --prefix "" --sort-by VERSION --order DESCEND
get --prefix "" --sort-by CREATE --order DESCEND --limit 1
get --prefix "" --sort-by MODIFY --order ASCEND
get --consistency s a
get --prefix c/ --limit 1 -w json
del c/1 --prev-kv
del none
del --prefix c/
put e v --lease 1234
put none --ignore-value
txn < value("a") = "1";mod("none") = "0";;put f 1;get a;;put f 2;;
txn < version("a") > "7";;put f 3;;get f;del f;;
txn < create("a") < "1";;;put g 1;get --prefix "";;
txn -w json < ;put h 1;del a;;;
txn < ;put h 1;put h 2;;;
3| watch a --rev 2
7| watch --prefix c/ --rev 2
4| watch b --rev 4 --prev-kv
1| watch -i < watch quiet;progress;
lease grant 100
put leased v --lease {lease}
get leased -w json
lease timetolive {lease} --keys
lease keep-alive --once {lease}
lease list
lease revoke {lease}
get leased
lease revoke {lease}
lease timetolive {lease}
compaction 5
compaction 5
compaction 500
get a --rev 4
get a --rev 5
get a --rev 500
1| watch a --rev 3
1| watch a --rev 3 -w json
3| watch c/1 --rev 5
alarm list
alarm disarm
defrag
endpoint health
move-leader 1
lock name true
lock name echo held
2| elect name me
"#;

/// Removes the values that differ between clusters, such as IDs.
fn normalize(line: &str, lease: &str) -> String {
    let mut line = line.to_owned();
    if !lease.is_empty() {
        line = line.replace(lease, "LEASE");
        let decimal = u64::from_str_radix(lease, 16).expect("the lease ID is hexadecimal");
        line = line.replace(&decimal.to_string(), "LEASE");
    }
    for name in [
        "\"cluster_id\":",
        "\"member_id\":",
        "\"raft_term\":",
        "\"ClusterID\" : ",
        "\"MemberID\" : ",
        "\"RaftTerm\" : ",
    ] {
        while let Some(at) = line.find(name) {
            let number = line[at + name.len()..].find(|c: char| !c.is_ascii_digit());
            let end = number.map_or(line.len(), |n| at + name.len() + n);
            line.replace_range(at..end, "");
        }
    }
    // Addresses, session names and durations.
    let words = line.split(' ').map(|word| match word {
        w if w.contains("127.") && w.contains(':') => "URL".to_owned(),
        w if w.starts_with("name/") => "name/SESSION".to_owned(),
        w if w.ends_with("ms") || w.ends_with("µs") => "TIME".to_owned(),
        w if is_time_left(w) => "remaining(TIME),".to_owned(),
        w => w.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Returns whether a word is the remainder of a live lease of 100 s. It depends on how long etcdctl
/// took to start.
fn is_time_left(word: &str) -> bool {
    let seconds = word.strip_prefix("remaining(");
    let seconds = seconds.and_then(|rest| rest.split_once("s)")?.0.parse().ok());
    seconds.is_some_and(|seconds: u32| (1..=100).contains(&seconds))
}

/// Runs the script, and returns each command with its output.
fn transcript(etcdctl: &Path, url: &str) -> Vec<String> {
    let mut lease = String::new();
    let mut outputs = vec![];
    for line in SCRIPT.lines().filter(|l| !l.is_empty()) {
        let (max_lines, rest) = match line.split_once("| ") {
            Some((n, rest)) => (n.parse().expect("a number of lines"), rest),
            None => (usize::MAX, line),
        };
        let (args, input) = match rest.split_once(" < ") {
            Some((args, input)) => (args, input.replace(';', "\n")),
            None => (rest, String::new()),
        };
        let args = args.replace("{lease}", &lease).replace("\"\"", "");
        let mut command = Command::new(etcdctl);
        command.env("ETCDCTL_API", "3").args(["--endpoints", url]);
        command.args(args.split(' ')).stdin(Stdio::piped());
        let mut process = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("etcdctl starts");
        let mut stdin = process.stdin.take().expect("the stream is piped");
        stdin
            .write_all(input.as_bytes())
            .expect("etcdctl reads its input");
        let runs_to_exit = max_lines == usize::MAX;
        let stdin = (!runs_to_exit).then_some(stdin); // Otherwise stdin is closed here.
        let mut text = format!("$ {line}");
        let output = BufReader::new(process.stdout.take().expect("the stream is piped"));
        for line in output.lines().map_while(Result::ok).take(max_lines) {
            if let Some(id) = line
                .strip_prefix("lease ")
                .and_then(|l| l.strip_suffix(" granted with TTL(100s)"))
            {
                id.clone_into(&mut lease);
            }
            text = format!("{text}\n{}", normalize(&line, &lease));
        }
        if stdin.is_some() {
            process.kill().expect("etcdctl can be killed");
        }
        let ended = process.wait_with_output().expect("the process exits");
        if runs_to_exit {
            let errors = String::from_utf8_lossy(&ended.stderr);
            for line in errors.lines().filter(|l| !l.starts_with('{')) {
                text = format!("{text}\n! {}", normalize(line, &lease));
            }
            text = format!("{text}\n= {:?}", ended.status.code());
        }
        outputs.push(text);
    }
    outputs
}

async fn compare(version: &str) {
    let etcd = require::program(&format!("etcd-{version}"));
    let etcdctl = require::program(&format!("etcdctl-{version}"));
    let member = Member::new(7, "default").with_client_urls(["http://127.0.0.1:2379".to_owned()]);
    let ours = serve(ServerOptions::default().with_member(member)).await;
    let theirs = Etcd::start(&etcd);
    theirs.ready(&etcdctl);
    let url = ours.url();
    let same = etcdctl.clone();
    let (outputs, expected) = tokio::join!(
        ours.env.blocking(move || transcript(&same, &url)),
        ours.env.blocking(move || transcript(&etcdctl, &theirs.url)),
    );
    let (outputs, expected) = (
        outputs.expect("the task does not panic"),
        expected.expect("the task does not panic"),
    );
    let differences: Vec<_> = outputs
        .iter()
        .zip(&expected)
        .filter(|(a, b)| a != b)
        .collect();
    for (ours, theirs) in &differences {
        eprintln!("--- ours\n{ours}\n--- etcd {version}\n{theirs}\n");
    }
    assert!(
        differences.is_empty(),
        "{} outputs differ",
        differences.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_3_4_output_matches_etcd() {
    compare("3.4").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_3_5_output_matches_etcd() {
    compare("3.5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_saved_by_etcdctl_can_be_restored() {
    for version in ["3.4", "3.5"] {
        let etcdctl = require::program(&format!("etcdctl-{version}"));
        let ours = serve(ServerOptions::default()).await;
        for i in 0..2000 {
            ours.store
                .put(format!("k{i}"), vec![7; 1000])
                .await
                .expect("the write succeeds");
        }
        let dir = tempfile::tempdir().expect("a temporary directory is created");
        let path = dir.path().join("saved.db");
        let mut save = Command::new(etcdctl);
        save.env("ETCDCTL_API", "3")
            .args(["--endpoints", &ours.url(), "snapshot", "save"])
            .arg(&path);
        let saved = ours
            .env
            .blocking(move || save.output())
            .await
            .expect("the task does not panic")
            .expect("the process can be started or killed");
        assert!(
            saved.status.success(),
            "{}",
            String::from_utf8_lossy(&saved.stderr)
        );
        let file = BufReader::new(File::open(&path).expect("etcdctl wrote the file"));
        let state = State::load(snapshot::read(file)).expect("the snapshot is intact");
        assert_eq!(
            StateMachine::new(state).status(),
            ours.store.status().await.expect("the request succeeds")
        );
    }
}
