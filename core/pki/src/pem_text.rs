//! PEM files as people save them.

use luthier_env::decode_text;
use std::{fs, io, path::Path};

/// Reads a PEM file in UTF-8 or UTF-16, without the byte order marks and the spaces around lines
/// that editors, `cat` and pasting leave in it.
///
/// # Errors
/// If the file cannot be read.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    fs::read(path).map(|bytes| normalize(&bytes))
}

/// Returns the text that [`read_pem`] does for a file with these bytes.
pub(crate) fn normalize(bytes: &[u8]) -> String {
    // The text between blocks may have any encoding.
    let text = decode_text(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
    let text = text
        .replace('\u{feff}', "")
        .replace("----------BEGIN ", "-----\n-----BEGIN ");

    let lines = text.split(['\n', '\r']).map(str::trim);
    let lines = lines.filter(|line| !line.is_empty());
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Returns the certificates in a PEM file without its other blocks. A file that is to be published
/// may also hold the private key.
pub fn only_certificates(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";

    let mut certificates = String::new();
    for rest in pem.split(BEGIN).skip(1) {
        // Base64 has no dash, so one shows that another block began before this one ended.
        if let Some((body, _)) = rest.split_once(END)
            && !body.contains('-')
        {
            certificates.extend([BEGIN, body, END, "\n"]);
        }
    }
    certificates
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CertificateAuthority, CertificateTemplate, Credentials};
    use luthier_env::Env;

    #[test]
    fn keys_comments_and_unfinished_blocks_are_left_out_of_a_bundle() {
        let first = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";
        let second = first.replace("AA", "BB");
        let key = "-----BEGIN EC PRIVATE KEY-----\nCC==\n-----END EC PRIVATE KEY-----\n";
        let around_key = first.replace("AA==\n", key);

        let file = format!("{key}# a comment\n{first}{key}{around_key}{second}{key}");

        assert_eq!(only_certificates(&file), format!("{first}{second}"));
    }

    #[tokio::test(start_paused = true)]
    async fn chain_and_key_are_read_as_editors_and_cat_leave_them() {
        let env = Env::simulated(1);
        let authority = CertificateAuthority::create(&env, "ca").unwrap();
        let issued = authority.issue(&env, &CertificateTemplate::client("ann"));
        let issued = issued.unwrap();
        let pem = issued.chain_pem + &issued.key_pem;

        for saved in [
            pem.replace("-----BEGIN", "\u{feff}-----BEGIN"),
            pem.replace('\n', " \r\n    "),
            pem.replace("\n-----BEGIN", "-----BEGIN"),
        ] {
            let credentials = Credentials::new(&saved, &saved).unwrap();
            assert_eq!(credentials.subject().unwrap().user, "ann");
        }

        let marked = format!("\u{feff}{pem}");
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(normalize(&utf16), pem);
    }
}
