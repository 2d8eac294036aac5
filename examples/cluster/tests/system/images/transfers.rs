//! The cost of pulls: requests at the registry, and memory over a link that keeps breaking.

use super::{archive, registries, sandbox};
use crate::sandbox::{Sandbox, status_bytes};
use luthier::env::Rng;
use luthier_lab::require;
use serde_json::json;
use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    ops::Range,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

const MB: u64 = 1_000_000;
/// The limit on anonymous memory. Most of a debug build's resident set is its own code.
const MAX_AGENT_BYTES: u64 = 60 * MB;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const TAR_BLOCK_BYTES: u64 = 512;
/// A prime, so that bytes from a wrong offset change the digest.
const PATTERN_BYTES: u64 = 1_000_003;

#[test]
fn fifty_replicas_cost_at_most_two_manifest_gets() {
    let sandbox = sandbox();
    let (open, _private) = registries(&sandbox);
    // With the tag `latest`, each replica pulls
    let name = "127.0.0.1:5001/app:latest";
    open.push(&archive(name, "content")).unwrap();
    sandbox.file(
        "data/registries.yaml",
        "configs: {'127.0.0.1:5001': {auth: {username: u, password: secret}}}",
    );
    let _cluster = sandbox.up(&[]);
    sandbox.sh(&format!(
        "kubectl create deployment app --image={name} --replicas=50 -- sleep 600
        kubectl rollout status deployment/app"
    ));

    let log = fs::read_to_string(sandbox.path().join("registry/private.log")).unwrap();
    let count = |method: &str| {
        log.matches(&format!("\"{method} /v2/app/manifests/"))
            .count()
    };
    eprintln!(
        "50 replicas: {} GET and {} HEAD of manifests",
        count("GET"),
        count("HEAD")
    );
    assert!((1..=2).contains(&count("GET")), "{log}");
}

#[test]
fn layer_of_200_mb_arrives_in_pieces_of_5_mb_with_the_agent_allocating_under_60_mb() {
    pull_in_pieces(200 * MB, 5 * MB);
}

mod large {
    use super::*;

    #[test]
    fn layer_of_2_gb_arrives_in_pieces_of_50_mb_with_the_agent_allocating_under_60_mb() {
        pull_in_pieces(2000 * MB, 50 * MB);
    }
}

fn pull_in_pieces(file_bytes: u64, piece_bytes: u64) {
    let sandbox = sandbox();
    let registry = Arc::new(CuttingRegistry::new(&sandbox, file_bytes, piece_bytes));
    registry.clone().start("127.0.0.1:5000");

    let _server = sandbox.server(&[]);
    let token = sandbox.sh("luthier token create --data-dir data");
    let url = format!("https://{}:6443", sandbox.address);
    let token = token.split_whitespace().last().unwrap();
    let join = ["agent", "--server", &url, "--token", token];
    let own = ["--data-dir", "agent", "--node-ip", &sandbox.address];
    let agent = sandbox.run(
        "agent",
        &[join.as_slice(), &own].concat(),
        "pods can run here",
    );

    let (printed, peak) = with_peak_memory(agent.id(), || run_big_image(&sandbox));
    assert_eq!(printed, Some(format!("{file_bytes}\n")), "{}", agent.log());
    assert_eq!(
        sandbox.sh("kubectl get events --field-selector=reason=Failed -o name"),
        ""
    );

    let requests = registry.layer_requests.load(Relaxed);
    eprintln!(
        "{} MB in {requests} requests; the agent's peak: {} MB",
        file_bytes / MB,
        peak / MB
    );
    assert_eq!(requests, registry.layer.len().div_ceil(piece_bytes));
    assert!(peak < MAX_AGENT_BYTES, "the agent allocated {peak} bytes");
}

/// Runs a pod that prints the size of the file `big`, and returns its log.
fn run_big_image(sandbox: &Sandbox) -> Option<String> {
    sandbox.sh("kubectl wait --for=create serviceaccount/default
        kubectl run big --image=127.0.0.1:5000/big:1 --restart=Never -- /busybox stat -c %s /big");
    // Each script has a time limit, and the large pull may need several
    let phase = "kubectl wait pod/big --for=jsonpath={.status.phase}=Succeeded --timeout=60s >&2 &&
        kubectl logs big || true";
    (0..10)
        .map(|_| sandbox.sh(phase))
        .find(|log| !log.is_empty())
}

/// Runs `work`, and also returns the most anonymous memory that the process `pid` had meanwhile.
///
/// It takes samples, since the kernel records only the peak of the whole resident set.
fn with_peak_memory<T>(pid: u32, work: impl FnOnce() -> T) -> (T, u64) {
    let (working, ended) = mpsc::channel::<()>();
    thread::scope(|threads| {
        let sampler = threads.spawn(move || {
            let mut peak = status_bytes(pid, "RssAnon");
            while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(status_bytes(pid, "RssAnon"));
            }
            peak
        });
        let result = work();
        drop(working);
        (result, sampler.join().unwrap())
    })
}

/// A tar with the file `big`, which is generated as it is read, and then with busybox.
struct Layer {
    header: Vec<u8>,
    pattern: Vec<u8>,
    file_bytes: u64,
    rest: Vec<u8>,
}

impl Layer {
    fn new(sandbox: &Sandbox, file_bytes: u64) -> Self {
        assert_eq!(file_bytes % TAR_BLOCK_BYTES, 0);
        let busybox = require::program("busybox");
        sandbox.sh(&format!(
            "truncate -s {file_bytes} big
            (tar c --format=ustar big || true) | head -c {TAR_BLOCK_BYTES} > header
            cp {} busybox
            tar chf rest busybox $(ldd busybox | grep -o '/[^ ]*')",
            busybox.display()
        ));
        let mut rng = Rng::new(1);
        Self {
            header: fs::read(sandbox.path().join("header")).unwrap(),
            pattern: (0..PATTERN_BYTES).map(|_| rng.next_u64() as u8).collect(),
            file_bytes,
            rest: fs::read(sandbox.path().join("rest")).unwrap(),
        }
    }

    fn len(&self) -> u64 {
        TAR_BLOCK_BYTES + self.file_bytes + self.rest.len() as u64
    }

    fn write(&self, mut range: Range<u64>, to: &mut dyn Write) -> io::Result<()> {
        let file_end = TAR_BLOCK_BYTES + self.file_bytes;
        while !range.is_empty() {
            let at = range.start;
            let (part, end) = if at < TAR_BLOCK_BYTES {
                (&self.header[at as usize..], range.end)
            } else if at < file_end {
                let part = &self.pattern[(at % PATTERN_BYTES) as usize..];
                (part, range.end.min(file_end))
            } else {
                (&self.rest[(at - file_end) as usize..], range.end)
            };
            let count = (end - at).min(part.len() as u64);
            to.write_all(&part[..count as usize])?;
            range.start += count;
        }
        Ok(())
    }
}

/// A registry with one image, which closes the connection after each piece of the layer.
struct CuttingRegistry {
    layer: Layer,
    layer_digest: String,
    config: String,
    manifest: String,
    piece_bytes: u64,
    layer_requests: AtomicU64,
}

impl CuttingRegistry {
    fn new(sandbox: &Sandbox, file_bytes: u64, piece_bytes: u64) -> Self {
        let layer = Layer::new(sandbox, file_bytes);
        let layer_digest = digest(|to| layer.write(0..layer.len(), to));
        let architecture = if cfg!(target_arch = "aarch64") {
            "arm64"
        } else {
            "amd64"
        };
        let rootfs = json!({"type": "layers", "diff_ids": [layer_digest]});
        let config = json!({"os": "linux", "architecture": architecture, "rootfs": rootfs});
        let config = config.to_string();
        let manifest = json!({
            "schemaVersion": 2,
            "config": {"digest": digest(|to| to.write_all(config.as_bytes())), "size": config.len()},
            "layers": [{"digest": layer_digest, "size": layer.len()}],
        });
        Self {
            layer,
            layer_digest,
            config,
            manifest: manifest.to_string(),
            piece_bytes,
            layer_requests: AtomicU64::new(0),
        }
    }

    fn start(self: Arc<Self>, address: &str) {
        let listener = TcpListener::bind(address).unwrap();
        // A client that goes away fails the test by its missing image
        let serve = move || {
            listener
                .incoming()
                .flatten()
                .for_each(|to| drop(self.serve(&to)));
        };
        thread::Builder::new().spawn(serve).unwrap();
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        // A TLS handshake
        if reader.fill_buf()?.first() == Some(&0x16) {
            return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
        let lines = reader.lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let request = head.first().map_or("", String::as_str);

        if !request.contains(&self.layer_digest) {
            let body = if request.contains("/manifests/") {
                &self.manifest
            } else {
                &self.config
            };
            let length = body.len();
            let body = if request.starts_with("HEAD") {
                ""
            } else {
                body
            };
            return write!(
                stream,
                "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}"
            );
        }

        self.layer_requests.fetch_add(1, Relaxed);
        let range = head
            .iter()
            .find_map(|line| line.strip_prefix("range: bytes="));
        let first: u64 = range.map_or(0, |range| range.trim_end_matches('-').parse().unwrap());
        let size = self.layer.len();
        write!(
            stream,
            "HTTP/1.1 206 -\r\ncontent-range: bytes {first}-{}/{size}\r\ncontent-length: {}\r\n\r\n",
            size - 1,
            size - first
        )?;
        (self.layer).write(first..size.min(first + self.piece_bytes), &mut stream)
    }
}

fn digest(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> String {
    let mut command = Command::new("sha256sum");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    write(child.stdin.as_mut().unwrap()).unwrap();
    let sum = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    format!("sha256:{}", &sum[..64])
}
