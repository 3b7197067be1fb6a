//! Reading the body of a request, within bounds.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use futures_util::StreamExt as _;

use super::refusal::Refusal;

/// A thousand event ids are 39 KB.
const MAX_BYTES: usize = 64 * 1024;

/// So much more is read and thrown away: a connection that is closed over unread bytes loses the answer that says why.
const MAX_THROWN_AWAY: usize = 1024 * 1024;

/// Only JSON that says so. A form of a web page can't: that would need the consent of this server.
pub(super) fn must_be_json(headers: &HeaderMap) -> Result<(), Refusal> {
    let named = headers.get(CONTENT_TYPE).and_then(|named| named.to_str().ok()).unwrap_or_default();
    let kind = named.split(';').next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    let text = "Content-Type: must be `application/json`; send the header with a JSON body";
    Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
}

/// The whole body. The connection's own deadline bounds the time.
pub(super) async fn read(body: Body) -> Result<Vec<u8>, Refusal> {
    let (mut bytes, mut seen, mut chunks) = (Vec::new(), 0_usize, body.into_data_stream());
    while let Some(chunk) = chunks.next().await {
        let cut_off = |_| Refusal::new(StatusCode::BAD_REQUEST, "body: incomplete; resend the request");
        let chunk = chunk.map_err(cut_off)?;
        seen = seen.saturating_add(chunk.len());
        if seen <= MAX_BYTES {
            bytes.extend_from_slice(&chunk);
        } else if seen > MAX_BYTES + MAX_THROWN_AWAY {
            break;
        }
    }
    if seen > MAX_BYTES {
        let text = format!("body: exceeds {MAX_BYTES} bytes; send fewer event ids per request");
        return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(bytes)
}
