//! `cargo xtask golden`: replays recorded Kubernetes API exchanges against a server, and counts the
//! scenarios whose responses match.

mod compare;
mod digest;
mod http;
mod placeholders;
mod scenario;
mod standalone;

use compare::short;
use flate2::read::GzDecoder;
use http::{Client, Server};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
};
use scenario::Scenario;
use serde_json::json;
use standalone::StandaloneServer;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    sync::Arc,
};

const USAGE: &str = "cargo xtask golden apiserver [--server URL] [--token T | --client-cert FILE --client-key FILE] [--ca FILE]
    [--dir DIR] [--area|--feature AREA,..] [--name SCENARIO*] [--lenient] [--json FILE]
    [--program FILE: the server alone, built before] [--at-least N: fewer that pass are a failure]
cargo xtask golden scheduler [--dir DIR] [--feature NAME,..] [--json FILE] [--at-least N]";

/// The command-line options of `golden apiserver`.
#[derive(Debug, Default)]
struct Options {
    dir: Option<PathBuf>,
    areas: Vec<String>,
    names: Vec<String>,
    lenient: bool,
    json: Option<PathBuf>,
    server: Option<String>,
    token: Option<String>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    program: Option<PathBuf>,
    at_least: usize,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self, String> {
        let mut o = Self::default();
        let mut args = args.iter();
        while let Some(flag) = args.next() {
            let (flag, inline) = match flag.split_once('=') {
                Some((flag, value)) => (flag, Some(value.to_owned())),
                None => (&flag[..], None),
            };
            if flag == "--lenient" {
                o.lenient = true;
                continue;
            }
            let value = inline.or_else(|| args.next().cloned());
            let value = value.ok_or_else(|| format!("{flag} needs a value\n{USAGE}"))?;
            let list = || value.split(',').map(str::to_owned).collect::<Vec<_>>();
            match flag {
                "--dir" => o.dir = Some(value.into()),
                "--area" | "--feature" => o.areas.extend(list()),
                "--name" => o.names.extend(list()),
                "--json" => o.json = Some(value.into()),
                "--server" => o.server = Some(value),
                "--token" => o.token = Some(value),
                "--ca" => o.ca = Some(value.into()),
                "--client-cert" => o.cert = Some(value.into()),
                "--client-key" => o.key = Some(value.into()),
                "--program" => o.program = Some(value.into()),
                "--at-least" => {
                    o.at_least = value
                        .parse()
                        .map_err(|_| format!("--at-least: `{value}` is not a number"))?;
                }
                _ => return Err(format!("unknown option {flag}\n{USAGE}")),
            }
        }
        Ok(o)
    }

    fn selects(&self, s: &Scenario) -> bool {
        (self.areas.is_empty() || self.areas.contains(&s.area))
            && (self.names.is_empty() || self.names.iter().any(|n| matches_pattern(n, &s.name)))
    }
}

/// Returns whether `name` matches `pattern`, in which `*` matches any text.
fn matches_pattern(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == name,
        Some((start, rest)) => name.strip_prefix(start).is_some_and(|name| {
            (0..=name.len())
                .any(|at| name.is_char_boundary(at) && matches_pattern(rest, &name[at..]))
        }),
    }
}

/// Runs `cargo xtask golden`.
pub(crate) fn run(args: &[String]) -> Result<(), String> {
    match args.split_first() {
        Some((what, args)) if what == "apiserver" => apiserver(args),
        Some((what, args)) if what == "scheduler" => scheduler(args),
        _ => Err(format!("expected `apiserver` or `scheduler`\n{USAGE}")),
    }
}

/// Returns the directory of a component's recordings, used when `--dir` is not given.
fn recordings_dir(of: &str) -> PathBuf {
    let golden = std::env::var_os("LUTHIER_GOLDEN").map(PathBuf::from);
    let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/golden");
    golden.unwrap_or_else(beside).join(of)
}

/// Runs `cargo xtask golden scheduler`. The replay is an example of the scheduler's crate, so that
/// xtask does not depend on that crate.
fn scheduler(args: &[String]) -> Result<(), String> {
    let mut command = crate::cargo();
    command.args(["run", "--quiet", "--package", "luthier-sched-kube"]);
    command.args(["--features", "golden", "--example", "golden", "--"]);
    if !args.iter().any(|a| a == "--dir") {
        command.arg("--dir").arg(recordings_dir("scheduler"));
    }
    crate::process::succeed(command.args(args))
}

/// Runs `cargo xtask golden apiserver`.
pub(crate) fn apiserver(args: &[String]) -> Result<(), String> {
    let mut options = Options::parse(args)?;
    let dir = options
        .dir
        .clone()
        .unwrap_or_else(|| recordings_dir("apiserver"));
    let mut scenarios = load(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    scenarios.retain(|s| options.selects(s));
    scenarios.sort_by(|a, b| (&a.area, &a.name).cmp(&(&b.area, &b.name)));
    if scenarios.is_empty() {
        return Err(format!("no such scenario in {}", dir.display()));
    }
    let standalone = match options.server {
        Some(_) => None,
        None => Some(StandaloneServer::start(options.program.as_deref())?),
    };
    if let Some(standalone) = &standalone {
        options.server = Some(standalone.url.clone());
        options.token = Some(standalone.token.clone());
    }
    let url = options.server.as_deref().unwrap_or_default();
    let mut client = Client::new(server(url, &options)?);
    let mut seed = [0; 8];
    getrandom::fill(&mut seed).map_err(|e| e.to_string())?;
    let mut rng = luthier_env::Rng::new(u64::from_le_bytes(seed));
    let mut results = Vec::new();
    for s in &scenarios {
        let namespace = format!("g{}", rng.text("abcdefghijkmnpqrstuvwxyz23456789", 7));
        results.push((s, scenario::run(&mut client, s, namespace, options.lenient)));
    }
    let mut areas = BTreeMap::<&str, [usize; 2]>::new();
    for (s, diff) in &results {
        areas.entry(&s.area).or_default()[usize::from(diff.is_some())] += 1;
        if let Some(d) = diff {
            println!("FAIL {}/{}\n     {}", s.area, s.name, d.location);
            println!(
                "     want: {}\n     got:  {}",
                short(&d.want),
                short(&d.got)
            );
        }
    }
    println!();
    for (area, [passed, failed]) in &areas {
        println!("{area:12} {passed:4} passed, {failed:4} failed");
    }
    let failed = results.iter().filter(|(_, diff)| diff.is_some()).count();
    let passed = results.len() - failed;
    if let Some(file) = &options.json {
        let all = results.iter().map(|(s, diff)| {
            let first = diff
                .as_ref()
                .map(|d| json!({"where": d.location, "want": d.want, "got": d.got}));
            json!({"area": s.area, "scenario": s.name, "pass": diff.is_none(), "first": first})
        });
        let report = json!({"passed": passed, "failed": failed, "areas": areas, "results": all.collect::<Vec<_>>()});
        fs::write(file, format!("{report:#}\n")).map_err(|e| format!("{}: {e}", file.display()))?;
    }
    println!("golden: {passed} passed, {failed} failed");
    if passed < options.at_least {
        return Err(format!(
            "{passed} scenarios passed; expected at least {}",
            options.at_least
        ));
    }
    Ok(())
}

/// Loads the scenarios from a `*.jsonl` or `*.jsonl.gz` file, or from all such files in a
/// directory.
fn load(path: &Path) -> std::io::Result<Vec<Scenario>> {
    if path.is_dir() {
        let mut found = Vec::new();
        for entry in fs::read_dir(path)? {
            let path = entry?.path();
            let name = path.to_string_lossy();
            if path.is_dir() || name.ends_with(".jsonl.gz") || name.ends_with(".jsonl") {
                found.extend(load(&path)?);
            }
        }
        return Ok(found);
    }
    let file = File::open(path)?;
    let lines: Box<dyn BufRead> = match path.extension() {
        Some(end) if end == "gz" => Box::new(BufReader::new(GzDecoder::new(file))),
        _ => Box::new(BufReader::new(file)),
    };
    let mut found = Vec::new();
    for line in lines.lines() {
        let line = line?;
        if !line.trim().is_empty() {
            found.push(serde_json::from_str(&line)?);
        }
    }
    Ok(found)
}

fn server(url: &str, options: &Options) -> Result<Server, String> {
    let (scheme, rest) = url
        .split_once("://")
        .ok_or("invalid --server: expected a URL")?;
    let rest = rest.trim_end_matches('/');
    let (host, port) = match rest.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => {
            (host, port.parse().map_err(|_| "invalid port in --server")?)
        }
        _ => (rest, if scheme == "https" { 443 } else { 80 }),
    };
    Ok(Server {
        host: host.trim_matches(['[', ']']).to_owned(),
        port,
        tls: if scheme == "https" {
            Some(tls(options)?)
        } else {
            None
        },
        token: options.token.clone(),
    })
}

/// Returns two TLS configurations: with the client certificate, if any, and without.
fn tls(options: &Options) -> Result<[Arc<ClientConfig>; 2], String> {
    #[expect(
        deprecated,
        reason = "ring needs only a C compiler; it lacks post-quantum key exchange"
    )]
    let provider = Arc::new(ring::default_provider());
    let begin = || {
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let builder = builder.map_err(|e| e.to_string())?;
        let Some(ca) = &options.ca else {
            let any = Arc::new(AnyServer(provider.clone()));
            return Ok(builder.dangerous().with_custom_certificate_verifier(any));
        };
        let mut roots = RootCertStore::empty();
        for cert in certificates(ca)? {
            roots
                .add(cert)
                .map_err(|e| format!("{}: {e}", ca.display()))?;
        }
        Ok::<_, String>(builder.with_root_certificates(roots))
    };
    let anonymous = begin()?.with_no_client_auth();
    let authenticated = match (&options.cert, &options.key) {
        (Some(cert), key) => {
            let key = key.as_ref().unwrap_or(cert);
            let der =
                PrivateKeyDer::from_pem_file(key).map_err(|e| format!("{}: {e}", key.display()))?;
            begin()?
                .with_client_auth_cert(certificates(cert)?, der)
                .map_err(|e| e.to_string())?
        }
        _ => anonymous.clone(),
    };
    Ok([Arc::new(authenticated), Arc::new(anonymous)])
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    all.map_err(|e| format!("{}: {e}", file.display()))
}

/// A verifier that accepts any server certificate. It is used when `--ca` is not given.
#[derive(Debug)]
struct AnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            signed,
            &self.0.signature_verification_algorithms,
        )
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            signed,
            &self.0.signature_verification_algorithms,
        )
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
