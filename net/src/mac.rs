//! Ethernet addresses as text.

/// Formats an address as six pairs of lowercase hexadecimal digits, separated by colons.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Parses six hexadecimal octets that are separated by colons.
pub fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let octets = text.split(':').map(|o| u8::from_str_radix(o, 16).ok());
    octets.collect::<Option<Vec<_>>>()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_address_keeps_leading_zeros_and_parses_back() {
        let mac = [0x02, 0, 0x0a, 0x10, 0xab, 0xff];
        assert_eq!(format_mac(mac), "02:00:0a:10:ab:ff");
        assert_eq!(parse_mac(&format_mac(mac)), Some(mac));
    }

    #[test]
    fn text_that_is_not_six_octets_is_rejected() {
        for text in ["", "2:0:0:0:0", "2:0:0:0:0:0:0", "2:0:0:0:0:100"] {
            assert_eq!(parse_mac(text), None, "{text}");
        }
    }
}
