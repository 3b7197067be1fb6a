//! Parses the W3C Trace Context `traceparent` header. Pure.
//!
//! The SDK's propagator is not used: it accepts truncated IDs, and allocates even for events that are not sampled.

use opentelemetry::trace::{SpanId, TraceId};
use outbox_core::Envelope;

/// The version that the specification forbids.
const INVALID_VERSION: &str = "ff";

const SAMPLED_FLAG: u8 = 1;

/// The trace that an event belongs to, and the span in which it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Context {
    /// The ID of the trace.
    pub(super) trace: TraceId,
    /// The ID of the span.
    pub(super) parent: SpanId,
}

impl Context {
    /// Reads the context from an event's headers. Returns `None` unless it is valid and sampled.
    pub(super) fn of(event: &Envelope) -> Option<Self> {
        event.header("traceparent").and_then(Self::parse_sampled)
    }

    /// Parses `version-trace-parent-flags`, where each field is hexadecimal. Returns `None` if the text is invalid, or
    /// if its sampled flag is not set, which means that the application is not recording this trace.
    fn parse_sampled(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let version = hex_field(fields.next()?, 2)?;
        let trace = TraceId::from_hex(hex_field(fields.next()?, 32)?).ok()?;
        let parent = SpanId::from_hex(hex_field(fields.next()?, 16)?).ok()?;
        let flags = u8::from_str_radix(hex_field(fields.next()?, 2)?, 16).ok()?;
        let has_more_fields = fields.next().is_some();

        // Only versions above 0 may append more fields.
        if version == INVALID_VERSION || (version == "00" && has_more_fields) {
            return None;
        }

        if trace == TraceId::INVALID || parent == SpanId::INVALID {
            return None;
        }

        let is_sampled = flags & SAMPLED_FLAG != 0;
        is_sampled.then_some(Self { trace, parent })
    }
}

/// Returns `text` if it has exactly that many lowercase hexadecimal digits.
fn hex_field(text: &str, digits: usize) -> Option<&str> {
    let is_hex = text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    (is_hex && text.len() == digits).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

    #[test]
    fn only_valid_sampled_traceparent_is_accepted() {
        let valid = Context {
            trace: TraceId::from(0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c_u128),
            parent: SpanId::from(0xb7ad_6b71_6920_3331_u64),
        };
        let check = |text: &str, is_sampled: bool| {
            assert_eq!(Context::parse_sampled(text), is_sampled.then_some(valid), "{text:?}");
        };
        check(&format!("00-{TRACE}-b7ad6b7169203331-01"), true);
        check(&format!("00-{TRACE}-b7ad6b7169203331-03"), true);
        check(&format!("cc-{TRACE}-b7ad6b7169203331-01"), true);
        check(&format!("cc-{TRACE}-b7ad6b7169203331-01-more"), true);
        for wrong in [
            "",
            "00",
            "00-1",
            "☃",
            &format!("00-{TRACE}-b7ad6b7169203331-00"),
            &format!("00-{TRACE}-b7ad6b7169203331-02"),
            &format!("00-{TRACE}-b7ad6b7169203331"),
            &format!("00-{TRACE}-b7ad6b7169203331-01-more"),
            &format!("ff-{TRACE}-b7ad6b7169203331-01"),
            &format!("00-{}-b7ad6b7169203331-01", TRACE.to_uppercase()),
            &format!("00-{}-b7ad6b7169203331-01", &TRACE[1..]),
            &format!("00-{}-b7ad6b7169203331-01", "0".repeat(32)),
            &format!("00-{TRACE}-0000000000000000-01"),
            &format!("00-{TRACE}-b7ad6b71692033ü-01"),
            &format!(" 00-{TRACE}-b7ad6b7169203331-01"),
        ] {
            check(wrong, false);
        }
    }
}
