//! Content digests (OCI image specification, "Digests").

use luthier_env::hex;
use ring::digest::{Context, SHA256, SHA384, SHA512};
use std::io::{self, Read};

/// A digest being computed, to be compared with an expected one.
pub(crate) struct Verifier {
    expected: String,
    algorithm: &'static str,
    context: Context,
}

impl Verifier {
    /// Uses the algorithm of `expected`. An unknown algorithm never verifies.
    pub(crate) fn new(expected: &str) -> Self {
        let (algorithm, function) = match expected.split_once(':') {
            Some(("sha512", _)) => ("sha512", &SHA512),
            Some(("sha384", _)) => ("sha384", &SHA384),
            _ => ("sha256", &SHA256),
        };
        Self {
            expected: expected.into(),
            algorithm,
            context: Context::new(function),
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.context.update(bytes);
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        let actual = format!("{}:{}", self.algorithm, hex(self.context.finish()));
        if actual == self.expected {
            return Ok(());
        }
        let why = format!("digest mismatch: expected {}, got {actual}", self.expected);
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }
}

/// A reader that digests what passes through it.
pub(crate) struct Verified<R> {
    inner: R,
    verifier: Verifier,
}

impl<R: Read> Verified<R> {
    pub(crate) fn new(inner: R, expected: &str) -> Self {
        let verifier = Verifier::new(expected);
        Self { inner, verifier }
    }

    /// Reads the rest and compares the digest.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        io::copy(&mut self, &mut io::sink())?;
        self.verifier.finish()
    }
}

impl<R: Read> Read for Verified<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.verifier.update(&buffer[..n]);
        Ok(n)
    }
}

pub(crate) fn verify(bytes: &[u8], expected: &str) -> io::Result<()> {
    let mut verifier = Verifier::new(expected);
    verifier.update(bytes);
    verifier.finish()
}

/// Returns `sha256:` and the sum in hex.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    let sum = ring::digest::digest(&SHA256, bytes);
    format!("sha256:{}", hex(sum))
}

/// Returns the first 96 bits of a digest, in hex.
pub(crate) fn short(digest: &str) -> &str {
    let sum = digest.split_once(':').map_or(digest, |(_, sum)| sum);
    sum.get(..24).unwrap_or(sum)
}
