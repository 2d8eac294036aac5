//! Certificates as users make them: with openssl, by `certificates/generate.sh`.

use luthier_pki::Credentials;
use std::{fs, path::Path};

/// Returns the CA's certificate and the leaf in `certificates/NAME.pem`.
pub(super) fn chain(name: &str) -> (String, Credentials) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/certificates");
    let text = fs::read_to_string(folder.join(format!("{name}.pem"))).unwrap();

    let blocks = text.split_inclusive("-----END CERTIFICATE-----\n");
    let blocks = Vec::from_iter(blocks.map(str::to_owned));
    let [authority, leaf, key] = blocks.try_into().unwrap();
    (authority, Credentials::new(leaf, key).unwrap())
}
