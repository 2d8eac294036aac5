//! What etcdctl prints of our server end is what it prints of etcd.

use crate::etcd::{self, Etcd};
use crate::served::serve;
use luthier_store::{Machine, State, Store, StoreExt};
use luthier_store_etcd::{Member, ServerOptions, snapshot};
use std::{
    fs::File,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// One command a line, on the store that the lines before have left. `<` gives it input, in which `;` ends a line; `N|` takes N
/// lines of what it prints and ends it.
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

/// Numbers that no two clusters share.
fn common(line: &str, lease: &str) -> String {
    let mut line = line.to_owned();
    if !lease.is_empty() {
        line = line.replace(lease, "LEASE");
        let decimal = u64::from_str_radix(lease, 16).expect("a number");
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
    // how long something took, where it listens, the name of a session
    let words = line.split(' ').map(|word| match word {
        w if w.contains("127.") && w.contains(':') => "URL".to_owned(),
        w if w.starts_with("name/") => "name/SESSION".to_owned(),
        w if w.ends_with("ms") || w.ends_with("µs") => "TIME".to_owned(),
        w => w.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Runs the script, and gives back each command with what it printed.
fn transcript(etcdctl: &Path, url: &str) -> Vec<String> {
    let mut lease = String::new();
    let mut told = vec![];
    for line in SCRIPT.lines().filter(|l| !l.is_empty()) {
        let (most, rest) = match line.split_once("| ") {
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
        let mut typed = process.stdin.take().expect("piped");
        typed.write_all(input.as_bytes()).expect("it reads");
        let whole = most == usize::MAX;
        let typed = (!whole).then_some(typed); // else it is closed here
        let mut said = format!("$ {line}");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        for line in output.lines().map_while(Result::ok).take(most) {
            if let Some(id) = line
                .strip_prefix("lease ")
                .and_then(|l| l.strip_suffix(" granted with TTL(100s)"))
            {
                id.clone_into(&mut lease);
            }
            said = format!("{said}\n{}", common(&line, &lease));
        }
        if typed.is_some() {
            process.kill().expect("it runs or has ended");
        }
        let ended = process.wait_with_output().expect("it ends");
        if whole {
            let errors = String::from_utf8_lossy(&ended.stderr);
            for line in errors.lines().filter(|l| !l.starts_with('{')) {
                said = format!("{said}\n! {}", common(line, &lease));
            }
            said = format!("{said}\n= {:?}", ended.status.code());
        }
        told.push(said);
    }
    told
}

fn programs(version: &str) -> Option<(PathBuf, PathBuf)> {
    let etcd = etcd::program(&format!("etcd-{version}"))?;
    Some((etcd, etcd::program(&format!("etcdctl-{version}"))?))
}

async fn compare(version: &str) {
    let Some((etcd, etcdctl)) = programs(version) else {
        return;
    };
    let member = Member::new(7, "default").with_client_urls(["http://127.0.0.1:2379".to_owned()]);
    let ours = serve(ServerOptions::default().with_member(member)).await;
    let theirs = Etcd::start(&etcd);
    theirs.ready(&etcdctl);
    let (url, same) = (ours.url(), etcdctl.clone());
    let (told, expected) = tokio::join!(
        ours.env.blocking(move || transcript(&same, &url)),
        ours.env.blocking(move || transcript(&etcdctl, &theirs.url)),
    );
    let (told, expected) = (told.expect("no panic"), expected.expect("no panic"));
    let differences: Vec<_> = told.iter().zip(&expected).filter(|(a, b)| a != b).collect();
    for (ours, theirs) in &differences {
        eprintln!("--- ours\n{ours}\n--- etcd {version}\n{theirs}\n");
    }
    assert!(
        differences.is_empty(),
        "{} answers differ",
        differences.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_3_4_prints_the_same_as_of_etcd() {
    compare("3.4").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_3_5_prints_the_same_as_of_etcd() {
    compare("3.5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_etcdctl_saves_can_be_restored() {
    for version in ["3.4", "3.5"] {
        let Some((_, etcdctl)) = programs(version) else {
            return;
        };
        let ours = serve(ServerOptions::default()).await;
        for i in 0..2000 {
            ours.store
                .put(format!("k{i}"), vec![7; 1000])
                .await
                .expect("writes");
        }
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("saved.db");
        let mut save = Command::new(etcdctl);
        save.env("ETCDCTL_API", "3")
            .args(["--endpoints", &ours.url(), "snapshot", "save"])
            .arg(&path);
        let saved = ours
            .env
            .blocking(move || save.output())
            .await
            .expect("no panic")
            .expect("it runs");
        assert!(
            saved.status.success(),
            "{}",
            String::from_utf8_lossy(&saved.stderr)
        );
        let file = BufReader::new(File::open(&path).expect("it is there"));
        let state = State::load(snapshot::read(file)).expect("it is whole");
        assert_eq!(
            Machine::new(state).status(),
            ours.store.status().await.expect("answers")
        );
    }
}
