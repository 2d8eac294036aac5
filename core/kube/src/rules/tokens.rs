//! The service account tokens that a node requests for its pods.
//!
//! Sources: `pkg/kubelet/token/token_manager.go` and `pkg/volume/projected/projected.go`.

use k8s_openapi::api::{
    authentication::v1::{
        BoundObjectReference, TokenRequest, TokenRequestSpec, TokenRequestStatus,
    },
    core::v1::Pod,
};
use luthier_env::WallTime;
use std::time::Duration;

const MAX_TOKEN_AGE: Duration = Duration::from_secs(24 * 3600);

/// Returns the request for a token that is valid only while `pod` exists. An empty `audience`
/// stands for that of the API server.
#[allow(clippy::needless_update, reason = "Kubernetes 1.37 adds a field")]
pub fn pod_token_request(
    pod: &Pod,
    audience: &str,
    expiration_seconds: Option<i64>,
) -> TokenRequest {
    let audience = (!audience.is_empty()).then(|| audience.to_owned());
    TokenRequest {
        spec: Some(TokenRequestSpec {
            audiences: Some(Vec::from_iter(audience)),
            expiration_seconds,
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: pod.metadata.name.clone(),
                uid: pod.metadata.uid.clone(),
            }),
            ..Default::default()
        }),
        ..TokenRequest::default()
    }
}

/// Returns when to replace a token that was issued `now`: after 80 % of its life, or after a day.
pub fn token_renewal(token: &TokenRequestStatus, now: WallTime) -> WallTime {
    let expiry = token.expiration_timestamp.as_ref();
    let left_nanos = expiry.map_or(0, |time| time.0.as_nanosecond()) - i128::from(now.0);
    let age_nanos = (left_nanos * 4 / 5).clamp(0, MAX_TOKEN_AGE.as_nanos() as i128);
    WallTime(now.0 + age_nanos as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn token_is_renewed_after_four_fifths_of_its_life_or_a_day() {
        const SECOND: u64 = 1_000_000_000;
        let now = WallTime(100 * SECOND);

        for (expiry, age_seconds) in [
            ("1970-01-01T00:03:20Z", 80),
            ("1971-01-01T00:00:00Z", 24 * 3600),
            ("1970-01-01T00:00:01Z", 0),
        ] {
            let token = from_value(json!({"token": "t", "expirationTimestamp": expiry})).unwrap();
            let expected = WallTime(now.0 + age_seconds * SECOND);
            assert_eq!(token_renewal(&token, now), expected, "{expiry}");
        }
    }

    #[test]
    fn empty_audience_is_left_to_the_api_server() {
        let audiences = |audience| {
            let request = pod_token_request(&Pod::default(), audience, None);
            request.spec.unwrap().audiences.unwrap()
        };
        assert!(audiences("").is_empty());
        assert_eq!(audiences("vault"), ["vault"]);
    }
}
