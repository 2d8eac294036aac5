use crate::{annotations::Vtep, family::Family};
use luthier_net::NodeRoute;

fn flannel_peer(address: &str, data: &str) -> NodeRoute {
    let annotations = [
        ("backend-type", "vxlan"),
        ("public-ip", address),
        ("backend-data", data),
    ];
    let annotations = annotations.map(|(k, v)| (format!("flannel.alpha.coreos.com/{k}"), v.into()));
    let pods = vec!["10.42.2.0/24".parse().unwrap()];
    NodeRoute::new("flannel", pods, vec![[172, 16, 1, 2].into()]).with_annotations(annotations)
}

#[test]
fn invalid_annotations_give_no_endpoint() {
    let valid = r#"{"VtepMAC":"5a:00:00:00:00:02"}"#;
    assert!(Vtep::of(&flannel_peer("192.0.2.2", valid), Family::V4).is_ok());
    assert!(Vtep::of(&flannel_peer("192.0.2.2", valid), Family::V6).is_err());
    for address in ["", "127.0.0.1", "0.0.0.0", "224.0.0.1", "fd00::1"] {
        let why = Vtep::of(&flannel_peer(address, valid), Family::V4).unwrap_err();
        assert!(why.contains("public-ip"), "{why}");
    }
    for data in [
        "null",
        r#"{"VNI":2,"VtepMAC":"5a:00:00:00:00:02"}"#,
        r#"{"VNI":1,"VtepMAC":"00:00:00:00:00:00"}"#,
        r#"{"VNI":1,"VtepMAC":"ff:ff:ff:ff:ff:ff"}"#,
        r#"{"VNI":1,"VtepMAC":"5a:00"}"#,
    ] {
        let why = Vtep::of(&flannel_peer("192.0.2.2", data), Family::V4).unwrap_err();
        assert!(why.contains("backend-data"), "{why}");
    }
}
