//! What a start of the program adopts or refuses, and what it reports when it cannot work.

use crate::place::Place;

const SERVER: &str = "timeout 60 luthier server --disable-agent --bind-address $IP";

#[test]
fn restarted_master_adopts_refuses_and_changes_its_service_range() {
    let Some(place) = Place::new() else { return };
    let address_of = |name: &str| {
        place.sh(&format!(
            "kubectl create service clusterip {name} --tcp 80 -o jsonpath={{.spec.clusterIP}}"
        ))
    };
    drop(place.master(&["--service-cidr", "10.77.0.0/24"]));
    let refusal = place.fails(&format!("{SERVER} -d data --service-cidr 10.78.0.0/24"));
    assert!(
        refusal.contains("--change-setting service-cidr"),
        "{refusal}"
    );
    let master = place.master(&[]);
    assert!(address_of("adopted").starts_with("10.77.0."));
    let refusal = place.fails("timeout 60 luthier controllers --cluster-cidr 10.1.0.0/16");
    assert!(refusal.contains("recorded 10.42.0.0/16"), "{refusal}");
    drop(master);

    let _master = place.master(&[
        "--service-cidr=10.78.0.0/24",
        "--change-setting=service-cidr",
    ]);
    assert!(address_of("changed").starts_with("10.78.0."));
    place.sh(
        "until kubectl get service kubernetes | grep 10.78.0.1; do sleep 0.2; done
              until kubectl get servicecidr kubernetes | grep 10.78.0.0; do sleep 0.2; done",
    );
}

#[test]
fn restored_master_is_refused_until_its_keys_are_copied() {
    let Some(place) = Place::new() else { return };
    drop(place.master(&[]));
    place.sh("luthier snapshot save backup.db -d data; mv data old
              luthier snapshot restore backup.db -d data");
    let refusal = place.fails(&format!("{SERVER} -d data"));
    assert!(refusal.contains("keys are not in"), "{refusal}");
    place.sh("cp -a old/pki data/pki");
    let _master = place.master(&[]);
}

#[test]
fn mistyped_signing_directory_is_refused_and_not_created() {
    let Some(place) = Place::new() else { return };
    let refusal = place.fails("luthier controllers --signing-data-dir mistyped");
    assert!(refusal.contains("mistyped/pki/authority.pem"), "{refusal}");
    assert!(!place.path().join("mistyped").exists());
}

#[test]
fn agent_without_its_master_logs_the_address_without_colours_and_ends_on_sigterm() {
    let Some(place) = Place::new() else { return };
    let master = place.master(&[]);
    let token = place.sh("KUBECONFIG=none:$KUBECONFIG luthier token create");
    let url = format!("https://{}:6443", place.address);
    let args = [
        "agent",
        "-d",
        "agent",
        "--server",
        &url,
        "--token",
        token.trim(),
    ];
    drop(place.run("agent", &args, "pods can run here"));
    drop(master);

    let mut agent = place.run("alone", &args, &format!("the API server at {url}"));
    agent.signal("TERM");
    assert!(agent.wait());
    let log = std::fs::read_to_string(place.path().join("alone.log")).unwrap();
    assert!(
        log.contains("Connection refused") && !log.contains('\x1b'),
        "{log}"
    );
}
