//! The checksum of IP headers and ICMP messages (RFC 1071).

/// Returns the checksum of `bytes`, which is 0 if they contain the right one.
pub(crate) fn internet_checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    let mut sum: u64 = bytes.chunks(2).map(word).map(u64::from).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}
