use super::*;

const ALL: [Right; 7] = [
    Right::Namespaces,
    Right::Mounts,
    Right::Network,
    Right::LowPorts,
    Right::Owners,
    Right::AllFiles,
    Right::OtherUsers,
];

/// Root with the 14 capabilities that Docker grants by default.
const IN_DOCKER: Rights = Rights {
    is_root: true,
    capabilities: 0xa804_25fb,
    owns_network: true,
    owns_mounts: true,
};

fn lacking(rights: Rights) -> Vec<Right> {
    Vec::from_iter(ALL.into_iter().filter(|right| !rights.has(*right)))
}

fn missing(rights: Rights, right: Right) -> String {
    rights.require(right).unwrap_err().to_string()
}

#[test]
fn root_in_a_default_container_is_told_the_capability_and_its_flag() {
    assert_eq!(
        lacking(IN_DOCKER),
        [Right::Namespaces, Right::Mounts, Right::Network]
    );
    assert_eq!(
        missing(IN_DOCKER, Right::Network),
        "CAP_NET_ADMIN (in a container, --cap-add=NET_ADMIN or --privileged)"
    );
    assert_eq!(IN_DOCKER.require(Right::OtherUsers), Ok(()));
}

#[test]
fn root_without_any_capability_is_never_told_to_be_root() {
    for right in ALL {
        let text = missing(Rights::of(true, &[]), right);
        assert!(text.starts_with("CAP_") && !text.contains("root"), "{text}");
    }
}

#[test]
fn right_of_several_capabilities_names_only_the_missing_ones() {
    let rights = Rights {
        capabilities: CHOWN | SETGID,
        ..IN_DOCKER
    };
    assert_eq!(
        missing(rights, Right::OtherUsers),
        "CAP_KILL, CAP_SETUID (in a container, --cap-add=KILL --cap-add=SETUID or --privileged)"
    );
}

#[test]
fn root_of_a_user_namespace_has_no_right_over_outer_namespaces() {
    let rights = Rights {
        owns_network: false,
        owns_mounts: false,
        ..Rights::of(true, &ALL)
    };
    assert_eq!(
        lacking(rights),
        [Right::Mounts, Right::Network, Right::LowPorts]
    );
    assert_eq!(
        missing(rights, Right::Network),
        "CAP_NET_ADMIN on the machine, and not only in this user namespace"
    );
}

#[test]
fn user_with_a_capability_has_the_right_but_needs_root_to_create() {
    let rights = Rights::of(false, &[Right::Network]);
    assert!(rights.has(Right::Network));
    assert_eq!(missing(rights, Right::Network), "root");
}

#[test]
fn error_is_explained_only_if_it_is_a_denial_and_the_right_is_missing() {
    let explained = |rights: Rights, kind| {
        let error = rights.explain(Right::Owners, io::Error::new(kind, "no"));
        assert_eq!(error.kind(), kind);
        error.to_string()
    };
    let denied = io::ErrorKind::PermissionDenied;
    let powerless = Rights::of(true, &[]);

    assert!(explained(powerless, denied).starts_with("no: that requires CAP_CHOWN"));
    assert_eq!(explained(powerless, io::ErrorKind::NotFound), "no");
    assert_eq!(explained(IN_DOCKER, denied), "no");
    assert_eq!(explained(Rights::of(false, &[Right::Owners]), denied), "no");
}

#[cfg(target_os = "linux")]
#[test]
fn probe_agrees_with_the_status_in_proc() {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let fields = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        Vec::from_iter(line.unwrap().split_whitespace())
    };

    let rights = Rights::probe();
    assert_eq!(rights.is_root(), fields("Uid:")[1] == "0");
    assert_eq!(
        format!("{:016x}", rights.capabilities()),
        fields("CapEff:")[0]
    );
}
