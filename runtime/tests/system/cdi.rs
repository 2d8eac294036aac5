//! The device nodes that are created for CDI devices.

use luthier_runtime::{
    ContainerConfig,
    cdi::{DeviceNode, SpecDirs},
};
use serde_json::json;
use std::{fs, os::unix::fs::MetadataExt};

#[test]
fn expressed_device_has_a_private_model_with_its_numbers_mode_and_owner() {
    luthier_lab::require::root();
    let dir = tempfile::tempdir().unwrap();
    let entry = json!({"path": "/no/d", "type": "c", "major": 120, "minor": 7, "fileMode": 0o660});
    let devices = json!([{"name": "a", "containerEdits": {"deviceNodes": [entry]}}]);
    let spec = json!({"cdiVersion": "1.1.0", "kind": "v.io/gpu", "devices": devices});
    fs::write(dir.path().join("a.json"), spec.to_string()).unwrap();
    let container = ContainerConfig::new("c", "image").with_cdi_devices(["v.io/gpu=a".to_owned()]);
    let models = dir.path().join("models");

    // The second container finds the model of the first
    for _ in 0..2 {
        let edits = SpecDirs::new([dir.path()]).edits(&container, 7, 8).unwrap();
        let plain = edits.clone().express(&container, Some(&models));
        let model = fs::metadata(&plain.unwrap().devices[0].host_path).unwrap();
        assert_eq!(DeviceNode::like("/no/d", &model).unwrap(), edits.nodes[0]);
    }
    assert_eq!(fs::metadata(models).unwrap().mode() & 0o777, 0o700);
}
