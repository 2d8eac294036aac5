//! Verification against the certificates, servers and clients of openssl.

use luthier_env::{Env, WallTime, error_chain};
use luthier_lab::require;
use luthier_pki::{
    CertificateAuthority, Credentials, Roots, ServerIdentity, SigningRequest, Subject,
    client_config, explain_tls_error, server_config, server_verifier,
};
use rustls::{ClientConnection, ServerConnection};
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

const DAY_NANOS: u64 = 24 * 3600 * 1_000_000_000;

/// A folder in which openssl runs. Certificate `i` of the last chain is in `i.crt` and `i.key`.
struct Openssl {
    program: PathBuf,
    folder: tempfile::TempDir,
    /// From 3.2 on, version 1 must be asked for.
    has_version_option: bool,
}

impl Openssl {
    fn new() -> Self {
        let program = require::program("openssl");
        let help = Command::new(&program)
            .args(["req", "-help"])
            .output()
            .unwrap();
        let help = [help.stdout, help.stderr].concat();
        Self {
            program,
            folder: tempfile::tempdir().unwrap(),
            has_version_option: String::from_utf8_lossy(&help).contains("-x509v1"),
        }
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(words.split_whitespace());
        command.current_dir(&self.folder).stdin(Stdio::null());
        command
    }

    fn run(&self, words: &str) -> String {
        let output = self.command(words).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "openssl {words}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.path().join(file)).unwrap()
    }

    /// Returns the options of `openssl req` for the words of a certificate in `chains.txt`.
    fn options(&self, words: &str) -> String {
        let mut key = "ec -pkeyopt ec_paramgen_curve:P-256".to_owned();
        let mut options = Vec::new();
        for word in words.split_whitespace() {
            match (word, word.strip_prefix("key:")) {
                (_, Some("ed25519")) => key = "ed25519".into(),
                (_, Some(curve)) if curve.starts_with("P-") => {
                    key = format!("ec -pkeyopt ec_paramgen_curve:{curve}");
                }
                (_, Some(bits)) => key = format!("rsa:{bits}"),
                ("-", _) => options.extend(self.has_version_option.then_some("-x509v1")),
                ("CA", _) => options.push("-addext basicConstraints=critical,CA:TRUE"),
                ("HOOK", _) => options.push("-addext subjectAltName=DNS:hook.test"),
                _ if word.contains('=') => options.extend(["-addext", word]),
                _ => options.push(word),
            }
        }
        format!(
            "-config /dev/null -nodes -newkey {key} {}",
            options.join(" ")
        )
    }

    /// Makes a chain, and returns its trusted certificate and its leaf with the intermediates.
    fn chain(&self, certificates: &[&str]) -> (String, String) {
        let last = certificates.len() - 1;
        for (i, words) in certificates.iter().enumerate() {
            let name = if i == last {
                "hook.test".into()
            } else {
                format!("ca-{i}")
            };
            let issuer = i
                .checked_sub(1)
                .map(|i| format!("-CA {i}.crt -CAkey {i}.key"));
            self.run(&format!(
                "req -x509 -subj /CN={name} -keyout {i}.key -out {i}.crt {} {}",
                issuer.unwrap_or_default(),
                self.options(words)
            ));
        }
        let shown = (last.min(1)..=last)
            .rev()
            .map(|i| self.read(&format!("{i}.crt")));
        (self.read("0.crt"), shown.collect())
    }
}

fn pem_blocks(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem)
        .map(Result::unwrap)
        .collect()
}

#[tokio::test]
async fn chains_made_by_openssl_get_the_verdict_of_go() {
    let openssl = Openssl::new();
    let mut cases = Vec::<(&str, Vec<&str>)>::new();
    for line in include_str!("chains.txt").lines() {
        match line.chars().next() {
            None | Some('#') => {}
            Some(' ') => cases.last_mut().unwrap().1.push(line),
            Some(_) => cases.push((line, Vec::new())),
        }
    }
    let now =
        UnixTime::since_unix_epoch(Duration::from_nanos(Env::real().wall().0 + 2 * DAY_NANOS));

    let mut wrong = Vec::new();
    for (head, certificates) in &cases {
        let (trusted, shown) = openssl.chain(certificates);
        let verifier = server_verifier(&trusted).unwrap();
        let shown = pem_blocks(shown.as_bytes());
        let name = "hook.test".try_into().unwrap();
        let verdict = verifier.verify_server_cert(&shown[0], &shown[1..], &name, &[], now);
        let verdict = verdict.map_err(|error| explain_tls_error(&error).unwrap());
        match (head.split_once(": ").unwrap().1, verdict) {
            ("ok", Ok(_)) => {}
            (expected, Err(error)) if expected != "ok" && error.contains(expected) => {}
            (_, verdict) => wrong.push(format!("{head}, but got {verdict:?}")),
        }
    }
    assert!(cases.len() > 50 && wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn changed_byte_anywhere_in_a_certificate_is_rejected() {
    let openssl = Openssl::new();
    let (trusted, shown) = openssl.chain(&["CA", "HOOK extendedKeyUsage=clientAuth"]);
    let roots = Roots::from_pem(trusted.as_bytes()).unwrap();
    let now = Env::real().wall();
    let leaf = pem_blocks(shown.as_bytes())[0].to_vec();
    roots.verify_client(&[leaf.clone().into()], now).unwrap();

    for at in 0..leaf.len() {
        let mut changed = leaf.clone();
        changed[at] ^= 0x01;
        let verdict = roots.verify_client(&[changed.into()], now);
        assert!(verdict.is_err(), "byte {at} of {}", leaf.len());
    }
}

#[tokio::test]
async fn client_of_version_1_is_accepted_only_from_a_trusted_ca_and_within_its_period() {
    let openssl = Openssl::new();
    let (namesake, _) = openssl.chain(&["CA", "-"]);
    let (trusted, shown) = openssl.chain(&["CA", "-"]);
    assert!(
        openssl
            .run("x509 -in 1.crt -noout -text")
            .contains("Version: 1")
    );
    let shown = pem_blocks(shown.as_bytes());
    let verify = |pem: &str, now| {
        Roots::from_pem(pem.as_bytes())
            .unwrap()
            .verify_client(&shown, now)
    };
    let now = Env::real().wall();

    assert!(verify(&namesake, now).unwrap_err().is_unknown_authority());
    let damaged = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
    verify(&[&namesake, damaged, &trusted].concat(), now).unwrap();

    let early = verify(&trusted, WallTime(0)).unwrap_err().to_string();
    assert!(
        early.contains("not valid yet: it is valid from 20"),
        "{early}"
    );
    assert!(
        early.ends_with("the clock reads 1970-01-01T00:00:00Z"),
        "{early}"
    );
}

#[test]
fn public_cas_of_this_system_can_be_read() {
    let bundle = fs::read_to_string("/etc/ssl/certs/ca-certificates.crt");
    let bundle = bundle.expect("this test needs the package ca-certificates");
    for pem in bundle
        .trim_end()
        .split_inclusive("-----END CERTIFICATE-----")
    {
        // Go rejects a negative serial number too, which one old CA has.
        if let Err(error) = Roots::from_pem(pem.as_bytes()) {
            let error = error_chain(&error);
            assert!(error.contains("negative"), "{error}");
        }
    }
}

#[tokio::test]
async fn system_roots_are_read_from_a_bundle_and_from_directories() {
    let openssl = Openssl::new();
    let (first, _) = openssl.chain(&["HOOK CA"]);
    let bundle = tempfile::NamedTempFile::new().unwrap();
    fs::write(&bundle, &first).unwrap();
    let (second, _) = openssl.chain(&["HOOK CA"]);

    let roots = Roots::system_at(Some(bundle.path()), &[openssl.folder.path().into()]);
    assert_eq!(format!("{roots:?}"), "Roots(2 certificates)");
    for pem in [first, second] {
        let chain = pem_blocks(pem.as_bytes());
        roots.verify_client(&chain, Env::real().wall()).unwrap();
    }
}

/// Connects to `openssl s_server` with these options, which shows the leaf and trusts the CA of a
/// chain. The client has the same certificate if the options ask for one.
fn connect(openssl: &Openssl, leaf: &str, options: &str) -> Result<(), String> {
    let env = Env::real();
    let (trusted, shown) = openssl.chain(&["CA", leaf]);
    let own = options
        .contains("-Verify")
        .then(|| Credentials::new(shown, openssl.read("1.key")));
    let config = client_config(&env, &trusted, own.transpose().unwrap().as_ref()).unwrap();

    let words = "s_server -www -accept 127.0.0.1:0 -cert 1.crt -key 1.key -CAfile 0.crt";
    let mut command = openssl.command(&format!("{words} -verify_return_error {options}"));
    let mut server = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned()));

    let exchange = || {
        let connection = ClientConnection::new(Arc::new(config), "hook.test".try_into().unwrap());
        let socket = TcpStream::connect(address.unwrap())?;
        let mut stream = rustls::StreamOwned::new(connection.unwrap(), socket);
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; 4])
    };
    let result = exchange();
    server.kill().unwrap();
    server.wait().unwrap();
    result.map_err(|error| explain_tls_error(&error).unwrap_or_else(|| error.to_string()))
}

#[tokio::test]
async fn client_completes_handshakes_with_the_servers_of_openssl() {
    let openssl = Openssl::new();
    for (leaf, options) in [
        ("HOOK key:P-521", "-tls1_3 -Verify 1"),
        ("HOOK key:P-521", "-tls1_2 -Verify 1"),
        ("HOOK", "-tls1_3 -groups P-521"),
        ("HOOK key:ed25519", "-tls1_2 -groups P-521"),
        ("HOOK", "-tls1_2 -sigalgs ECDSA+SHA512"),
        ("HOOK key:P-521", "-tls1_2 -sigalgs ECDSA+SHA256"),
        ("HOOK key:2048", "-tls1_2 -sigalgs RSA+SHA384"),
        ("HOOK key:P-384 CA", "-tls1_3"),
    ] {
        assert_eq!(connect(&openssl, leaf, options), Ok(()), "{leaf} {options}");
    }
}

#[tokio::test]
async fn weak_servers_are_refused_with_the_cause() {
    let openssl = Openssl::new();
    for (leaf, options, cause) in [
        (
            "HOOK key:1024",
            "-cipher DEFAULT@SECLEVEL=0",
            "RSA key has 1024 bits",
        ),
        (
            "HOOK",
            "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA",
            "CBC suites",
        ),
        (
            "HOOK",
            "-tls1_1 -cipher DEFAULT@SECLEVEL=0",
            "TLS 1.3 is required",
        ),
    ] {
        let error = connect(&openssl, leaf, options).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn server_with_a_p521_key_accepts_the_clients_of_openssl() {
    let openssl = Openssl::new();
    let env = Env::real();
    let (_, own) = openssl.chain(&["HOOK key:P-521"]);
    // The key is converted to SEC 1, the form that `openssl ecparam` writes.
    let own = Credentials::new(own, openssl.run("ec -in 0.key")).unwrap();
    let identity = ServerIdentity::new(&own).unwrap();

    for (leaf, options) in [
        ("- key:P-521", "-tls1_3"),
        ("- key:P-521", "-tls1_2"),
        ("CA -sha512", "-tls1_3 -groups P-521"),
    ] {
        let (trusted, shown) = openssl.chain(&["CA", leaf]);
        // A certificate of version 1 also serves as this side's own.
        Credentials::new(shown, openssl.read("1.key")).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let words = format!("s_client -connect {address} -cert 1.crt -key 1.key {options}");
        let mut command = openssl.command(&words);
        let mut client = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (mut socket, _) = listener.accept().unwrap();
        let config = server_config(&env, &identity, &trusted).unwrap();
        let mut connection = ServerConnection::new(config).unwrap();
        let done = connection.complete_io(&mut socket);
        let user = connection
            .peer_certificates()
            .map(|all| Subject::of(&all[0]).unwrap().user);
        drop(socket);
        client.wait().unwrap();
        assert!(!connection.is_handshaking(), "{leaf} {options}: {done:?}");
        assert_eq!(user.as_deref(), Some("hook.test"));
    }
}

#[tokio::test]
async fn requests_are_signed_with_their_key_and_names_by_a_ca_of_any_key() {
    let openssl = Openssl::new();
    let request = |words: &str| {
        let options = openssl.options(words);
        SigningRequest::parse(&openssl.run(&format!("req -subj /CN=ann -keyout ann.key {options}")))
    };
    let names = "subjectAltName=email:ann@a.test,URI:spiffe://a.test/ann,RID:1.2.3";
    for (authority, words) in [
        ("CA", format!("key:P-521 {names}")),
        ("CA key:P-521", format!("-sha512 {names}")),
        ("CA key:P-384", format!("-sha1 {names}")),
    ] {
        let (pem, _) = openssl.chain(&[authority]);
        let authority = CertificateAuthority::from_pem(&pem, &openssl.read("0.key")).unwrap();
        let request = request(&words).unwrap();
        assert_eq!(request.other_names, ["ann@a.test", "spiffe://a.test/ann"]);

        let hour = Duration::from_secs(3600);
        let signed = authority
            .sign(&Env::real(), &request, &["client auth"], hour)
            .unwrap();
        fs::write(openssl.folder.path().join("ann.crt"), &signed).unwrap();
        openssl.run("verify -CAfile 0.crt -purpose sslclient ann.crt");
        let text = openssl.run("x509 -in ann.crt -noout -ext subjectAltName");
        assert!(
            text.contains("email:ann@a.test, URI:spiffe://a.test/ann\n"),
            "{text}"
        );
        let roots = Roots::from_pem(authority.certificate_pem().as_bytes()).unwrap();
        let chain = pem_blocks(signed.as_bytes());
        roots.verify_client(&chain, Env::real().wall()).unwrap();
        Credentials::new(signed, openssl.read("ann.key")).unwrap();
        authority.for_nodes().unwrap();
    }

    let weak = error_chain(&request("key:1024").unwrap_err());
    assert!(weak.contains("RSA key has 1024 bits"), "{weak}");
}
