use super::*;

const POOL: [&str; 2] = ["192.0.2.240", "2001:db8::f0"];

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn announcements_and_truncated_requests_get_no_response() {
    let (own, other) = ([2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]);
    let respond = |frame: &[u8]| frames::respond(frame, own, |_| true);
    for target in POOL {
        let frame = frames::unsolicited(other, address(target));
        assert!((0..=frame.len()).all(|length| respond(&frame[..length]).is_none()));
    }
    let mut request = frames::unsolicited(other, address(POOL[0]));
    request[31] = 2; // The last byte of the sender's address.
    assert!(respond(&request).is_some());
    assert!((0..request.len()).all(|length| respond(&request[..length]).is_none()));
}
