//! Encodes the message body. SQS accepts only text made of XML 1.0 characters, also from an SNS subscription.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Encodes `bytes` as text if possible, and as base64 otherwise.
pub(crate) fn body(bytes: &[u8], content: Content) -> Body {
    if let Ok(text) = str::from_utf8(bytes) {
        if is_valid_xml(text) {
            return Body::Text(text.to_owned());
        }

        if content == Content::Json {
            let escaped = escape_json(text);
            if is_valid_xml(&escaped) {
                return Body::Text(escaped);
            }
        }
    }

    Body::Base64(STANDARD.encode(bytes))
}

/// A body in a form that SQS accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    /// The original text. In JSON, characters that SQS forbids are escaped.
    Text(String),
    /// Base64 of content that cannot be sent as text.
    Base64(String),
}

impl Body {
    pub(crate) fn into_string(self) -> String {
        match self {
            Self::Text(text) | Self::Base64(text) => text,
        }
    }
}

/// Whether the body may be rewritten to avoid base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// A JSON value, in which a character may be replaced by its escape sequence.
    Json,
    /// Content that must be preserved byte for byte.
    Opaque,
}

/// Whether SQS accepts the character in a body or an attribute value:
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SendMessage.html>.
pub(crate) const fn is_valid_xml_char(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{d7ff}' | '\u{e000}'..='\u{fffd}' | '\u{10000}'..='\u{10ffff}')
}

/// Whether SQS accepts all characters of the text.
fn is_valid_xml(text: &str) -> bool {
    // Without an early exit, the compiler tests many bytes at once.
    let is_forbidden_control = |byte: u8| byte < b' ' && byte != b'\t' && byte != b'\n' && byte != b'\r';
    let has_forbidden_control = text.bytes().fold(false, |found, byte| found | is_forbidden_control(byte));
    !has_forbidden_control && !text.contains('\u{fffe}') && !text.contains('\u{ffff}')
}

/// Escapes U+FFFE and U+FFFF, which JSON allows unescaped but XML forbids. In valid JSON they occur only inside strings
/// and never directly after an escaping backslash, so the value is unchanged.
pub(crate) fn escape_json(text: &str) -> String {
    text.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_valid_exactly_if_its_characters_are() {
        for c in '\0'..='\u{10400}' {
            assert_eq!(is_valid_xml(&format!("a{c}b")), is_valid_xml_char(c), "{c:?}");
        }
    }

    #[test]
    fn valid_text_is_kept_and_other_content_is_escaped_or_base64_encoded() {
        let check = |bytes: &[u8], content, expected: Body| assert_eq!(body(bytes, content), expected);
        let text = |text: &str| Body::Text(text.to_owned());
        let base64 = |text: &str| Body::Base64(text.to_owned());
        check(b"x", Content::Opaque, text("x"));
        check("zażółć \u{10ffff}\t\r\n".as_bytes(), Content::Opaque, text("zażółć \u{10ffff}\t\r\n"));
        check("\u{7f}\u{85}\u{fffd}\u{e000}".as_bytes(), Content::Opaque, text("\u{7f}\u{85}\u{fffd}\u{e000}"));
        check("\u{ffff}".as_bytes(), Content::Opaque, base64("77+/"));
        check(b"\x07", Content::Opaque, base64("Bw=="));
        check(b"\x0b", Content::Json, base64("Cw=="));
        check(&[1, 0xff, b'\n', 0], Content::Opaque, base64("Af8KAA=="));
        check(&[0xff], Content::Json, base64("/w=="));
        check("\"\u{ffff}\u{fffe}\"".as_bytes(), Content::Json, text(r#""\uffff\ufffe""#));
        check("\"\\\\\u{ffff}\"".as_bytes(), Content::Json, text(r#""\\\uffff""#));
        check("\"\u{ffff}\u{7}\"".as_bytes(), Content::Json, base64("Iu+/vwci"));
    }

    #[test]
    fn escaping_preserves_the_json_value() {
        let value = serde_json::json!({ "a\u{ffff}": ["\u{fffe}", "\\\u{ffff}", "\"\u{ffff}", 1.10] });
        let Body::Text(escaped) = body(value.to_string().as_bytes(), Content::Json) else {
            panic!("expected a text body")
        };
        assert!(escaped.chars().all(is_valid_xml_char));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }
}
