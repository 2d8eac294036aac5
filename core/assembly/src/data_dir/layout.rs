//! The paths at which Luthier creates something in a data directory.
//!
//! A path in this table only makes a file a candidate. It is Luthier's if the
//! [record](super::ownership) lists it, or if it has its [`Proof`]. A directory in the table counts
//! with all that is in it.

use Part::{Directory, Docker, Namespaces, Server, Shared, Worker};
use Proof::{Content, Socket, Stored, With};
use std::net::{IpAddr, SocketAddr};

/// The part that would replace or remove a foreign file at a path, and so does not start beside one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Whatever opens the directory.
    Directory,
    Server,
    Worker,
    Docker,
    Namespaces,
    /// None: a foreign file at this path is an input, or is ignored.
    Shared,
}

/// The evidence that Luthier made a file which is not recorded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Proof {
    /// It is a regular file whose beginning passes this test.
    Content(fn(&str) -> bool),
    /// It belongs to a structure of which this other path is a part.
    With(&'static str),
    Socket,
    /// The store names it. This is slow, and is checked only before a removal.
    Stored,
}

/// A relative path with at most one `/`. In its last name, `#` stands for hex digits and hyphens,
/// and `*` for any text.
pub(super) type Pattern = &'static str;

/// The names of files that are being written, in any directory of the table.
pub(super) const TEMPORARY: [Pattern; 2] = ["*.luthier.new", ".luthier-restoring-*"];
/// The directories that only the user fills.
pub(super) const INPUTS: [&str; 2] = ["images", "manifests"];

const OF_AGENT: Proof = With("agent/agent-id");
const OF_IMAGES: Proof = With("containers/ingest");
const OF_STORE: Proof = With("store/identity");
const OF_DOCKER: Proof = With("docker/runtime.json");
const BLANK: Proof = Content(|text| text.trim().is_empty());
const HEADER: Proof = Content(|text| text.starts_with("luthier-"));
const HEX: Proof = Content(|text| {
    text.trim()
        .bytes()
        .all(|b| b.is_ascii_hexdigit() || b == b'-')
});
const JSON: Proof = Content(|text| text.starts_with('{'));
const MAGIC: Proof = Content(|text| text.starts_with("LUTH"));
const PEM: Proof = Content(|text| text.starts_with("-----BEGIN "));
const URLS: Proof = Content(|text| text.starts_with("https://"));

#[rustfmt::skip]
pub(super) const LAYOUT: &[(Pattern, Part, Proof)] = &[
    ("id", Directory, HEX),
    ("id-copy", Directory, HEX),
    ("lock", Directory, HEX),
    ("lock-gate", Shared, BLANK),
    ("defaults.json", Directory, JSON),
    ("place.json", Directory, JSON),
    ("luthier-down", Shared, HEADER),

    ("admin/etcd.sock", Server, Socket),
    ("admin/peers.sock", Server, Socket),
    ("admin/secrets.sock", Server, Socket),
    ("cluster", Server, HEX),
    ("cluster-settings.json", Server, JSON),
    ("datastore", Server, Content(|text| text.starts_with(['{', '"']))),
    ("kubeconfig", Server, Content(|text| text.contains("luthier") && text.contains("clusters"))),
    ("kubeconfig.servers", Server, URLS),
    ("node-address", Server, Content(has_address)),
    ("node-takeover", Server, BLANK),
    ("peer-address", Server, Content(has_address)),
    ("position", Server, HEADER),
    ("restored", Server, BLANK),
    ("snapshot-dir", Server, Content(|text| text.starts_with(['/', '.']) && !text.contains('\n'))),
    ("snapshots/etcd-snapshot-*-#", Shared, MAGIC),
    ("snapshots/.etcd-snapshot-*-#.*", Shared, MAGIC),
    // The store refuses files that it cannot read, and knows the remedy.
    ("store/identity", Shared, MAGIC),
    ("store/lock", Shared, BLANK),
    ("store/log-#", Shared, MAGIC),
    ("store/state-#", Shared, MAGIC),
    ("store/log-#.new", Shared, OF_STORE),
    ("store/state-#.new", Shared, OF_STORE),
    ("store/arriving-#.new", Shared, OF_STORE),
    ("store.restoring", Shared, With("store.restoring/identity")),

    ("pki/admin.pem", Shared, PEM),
    ("pki/authority.pem", Shared, PEM),
    ("pki/kube-apiserver.pem", Shared, PEM),
    ("pki/kube-apiserver-kubelet-client.pem", Shared, PEM),
    ("pki/kubelet-serving*.pem", Shared, PEM),
    ("pki/node-*", Shared, PEM),
    ("pki/request-*", Shared, PEM),
    ("pki/rotate", Shared, BLANK),
    ("pki/rotated-keys.json", Shared, JSON),
    ("pki/sealing-key.pem", Shared, PEM),
    ("pki/servers", Shared, URLS),
    ("pki/serving-*", Shared, PEM),
    ("pki/store-client.pem", Shared, PEM),
    ("pki/store-server.pem", Shared, PEM),
    ("pki/token-key.pem", Shared, PEM),

    ("agent/agent-id", Shared, HEX),
    ("agent/checkpoints", Shared, OF_AGENT),
    ("agent/device-allocations", Worker, OF_AGENT),
    ("agent/device-claims", Worker, OF_AGENT),
    ("agent/device-plugins", Shared, OF_AGENT),
    ("agent/container-logs", Worker, OF_AGENT),
    ("agent/disks", Worker, OF_AGENT),
    ("agent/logs", Worker, OF_AGENT),
    ("agent/plugins", Shared, OF_AGENT),
    ("agent/plugins_registry", Shared, OF_AGENT),
    ("agent/pod-resources", Shared, OF_AGENT),
    ("agent/pods", Worker, OF_AGENT),
    ("agent/records", Worker, OF_AGENT),
    ("cluster-domain", Shared, Content(|text| is_name(text.trim()) && text.contains('.'))),
    ("cluster-settings.json", Worker, JSON),
    ("given-servers", Worker, Content(|text| text.contains([':', '.']) && !text.contains('\n'))),
    ("node-address", Worker, Content(has_address)),
    ("node-flags.json", Worker, JSON),
    ("node-name", Worker, Content(|text| is_name(text.trim()))),
    ("node-takeover", Worker, BLANK),
    ("position", Worker, HEADER),
    ("pull-flags", Worker, Content(|text| text.contains("registry") || text.starts_with("image-"))),
    ("runtimes", Worker, HEADER),
    ("storage/pvc-#_*", Shared, Stored),

    ("containers/containers", Worker, OF_IMAGES),
    ("containers/images", Worker, With("containers/layers")),
    ("containers/ingest", Worker, With("containers/layers")),
    ("containers/layers", Worker, With("containers/images")),
    ("containers/volumes", Worker, OF_IMAGES),
    ("cri.json", Worker, Content(|text| text.contains("\"confDir\""))),
    ("cri/cdi", Worker, With("cri.json")),
    ("cri/pulls-v1.json", Worker, JSON),
    ("docker/cdi", Docker, OF_DOCKER),
    ("docker/containers", Docker, OF_DOCKER),
    ("docker/images.json", Docker, JSON),
    ("docker/runtime.json", Docker, JSON),
    ("docker/volumes", Docker, OF_DOCKER),

    ("cni/options", Worker, JSON),
    ("cni/ranges", Worker, Content(|text| text.starts_with(['{', '[']))),
    ("cni/*:*:*.json", Shared, Content(|text| text.contains("\"format\""))),
    ("network/dns-records", Worker, OF_AGENT),
    ("network/dns-records.custom", Worker, OF_AGENT),
    ("network/firewalld", Worker, OF_AGENT),
    ("network/ipam", Worker, OF_AGENT),
    ("network/mesh", Worker, OF_AGENT),
    ("network/policy", Worker, OF_AGENT),
    ("network/state", Worker, OF_AGENT),
    ("network-policy/sandboxes.json", Worker, OF_AGENT),

    ("namespaces", Namespaces, HEADER),
    ("owners", Namespaces, HEADER),
];

/// Returns whether a file's name fits the last name of a [`Pattern`].
pub(super) fn fits(pattern: &[u8], name: &[u8]) -> bool {
    match pattern {
        [] => name.is_empty(),
        [b'*', rest @ ..] => (0..=name.len()).any(|taken| fits(rest, &name[taken..])),
        [b'#', rest @ ..] => {
            let digits = name
                .iter()
                .take_while(|b| b.is_ascii_hexdigit() || **b == b'-');
            (1..=digits.count()).any(|taken| fits(rest, &name[taken..]))
        }
        [first, rest @ ..] => name.first() == Some(first) && fits(rest, &name[1..]),
    }
}

fn is_name(text: &str) -> bool {
    text.bytes()
        .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-'))
}

fn has_address(text: &str) -> bool {
    let mut words = text.split([' ', '\n', ',', '"']);
    words.any(|word| word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok())
}
