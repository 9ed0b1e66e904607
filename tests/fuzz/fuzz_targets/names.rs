//! Fuzzes lock names in paths. A name is either rejected, or identifies the same lock under every
//! percent-encoding.

use axum::http::StatusCode;
use oarlock_core::ids::LockName;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};

use super::http;

pub(crate) fn run(data: &[u8]) {
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(name) = LockName::new(text)
    {
        assert_eq!(name.as_str(), text);
        assert!(!text.is_empty() && text.len() <= 512 && !text.chars().any(char::is_control));
    }
    let encoded = utf8_percent_encode(&String::from_utf8_lossy(data), NON_ALPHANUMERIC).to_string();
    assert_eq!(
        percent_decode(encoded.as_bytes()).decode_utf8_lossy(),
        String::from_utf8_lossy(data)
    );
    check_name_round_trip(&encoded);
    for path in [encoded.as_str(), &String::from_utf8_lossy(data)] {
        http::run(format!("GET /v1/locks/{path}").as_bytes());
    }
}

/// Checks that a lock acquired under one encoding is visible under another, and that responses
/// report the decoded name. An invalid name must not create a lock.
fn check_name_round_trip(encoded: &str) {
    let path = format!("/v1/locks/{encoded}");
    let acquire = Some(r#"{"owner": "fuzz", "ttl_ms": 60000}"#);
    let lower = format!("/v1/locks/{}", encoded.to_ascii_lowercase().replace("%2f", "/"));
    let again = if percent_decode(lower.as_bytes()).eq(percent_decode(path.as_bytes())) {
        lower
    } else {
        path.clone()
    };
    let sent =
        http::send_requests(&[(path, acquire), (again, None), ("/v1/locks".to_owned(), None)]);
    let Some(responses) = sent else { return };
    let [(acquire_status, lease), (get_status, lock), (_, all)] = responses.as_slice() else {
        return;
    };
    if *acquire_status != StatusCode::OK {
        // Some names are valid only when encoded, so the unencoded path may be rejected.
        assert!(!get_status.is_success() || lock["held"] == false, "{lease} {lock}");
        return assert_eq!(all["locks"].as_array().map(Vec::len), Some(0), "{lease} {all}");
    }
    assert_eq!(lock["lock"], lease["lock"]);
    assert_eq!(lock["holders"][0]["token"], lease["token"], "{lock}");
    assert_eq!(all["locks"][0]["lock"], lease["lock"], "{all}");
    let name = percent_decode(encoded.as_bytes()).decode_utf8_lossy();
    assert_eq!(lease["lock"], *name, "held under another name");
}
