//! Finds pieces of a secret in output, in any of the encodings that errors use.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// The length of the shortest piece that counts, in bytes.
const PIECE: usize = 10;

/// How many encodings can be nested, as in a list of the bytes of base64 of base64.
const DEPTH: u32 = 3;

pub(super) struct Search {
    /// In lowercase, because some parsers convert what they quote.
    pieces: HashSet<Vec<u8>>,
}

impl Search {
    /// Each secret is base64. Its decoded bytes count too.
    pub(super) fn new(secrets: &[&str]) -> Self {
        let forms = secrets.iter().flat_map(|secret| [secret.as_bytes().to_vec(), from_base64(secret.as_bytes())]);
        let pieces = forms.flat_map(|form| form.windows(PIECE).map(<[u8]>::to_ascii_lowercase).collect::<Vec<_>>());
        Self { pieces: pieces.collect() }
    }

    pub(super) fn finds(&self, output: &str) -> bool {
        self.finds_within(output.as_bytes(), DEPTH)
    }

    fn finds_within(&self, bytes: &[u8], depth: u32) -> bool {
        bytes.to_ascii_lowercase().windows(PIECE).any(|piece| self.pieces.contains(piece))
            || depth > 0 && decodings(bytes).iter().any(|decoded| self.finds_within(decoded, depth - 1))
    }
}

/// Decodes everything that could be a list of bytes, hex or base64, at every alignment.
fn decodings(bytes: &[u8]) -> Vec<Vec<u8>> {
    let text = String::from_utf8_lossy(bytes);
    let words = || text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let runs = |is_digit: fn(u8) -> bool| bytes.split(move |byte| !is_digit(*byte)).filter(|run| run.len() > PIECE);

    let mut decoded: Vec<Vec<u8>> = vec![
        words().filter_map(|word| word.parse().ok()).collect(),
        words().filter_map(|word| u8::from_str_radix(word.trim_start_matches(['0', 'x']), 16).ok()).collect(),
    ];
    for run in runs(|byte| byte.is_ascii_hexdigit()) {
        decoded.extend((0..2).map(|skip| from_hex(&run[skip..])));
    }
    for run in runs(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte)) {
        decoded.extend((0..4).map(|skip| from_base64(&run[skip..])));
    }
    decoded
}

fn from_hex(digits: &[u8]) -> Vec<u8> {
    digits
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

fn from_base64(digits: &[u8]) -> Vec<u8> {
    STANDARD_NO_PAD.decode(&digits[..digits.len() / 4 * 4]).unwrap()
}

#[test]
fn every_encoding_of_a_piece_is_found() {
    let secret = "Zm9vYmFyU2VjcmV0S2V5OTk4ODc3NjY1NTQ0MzMy";
    let search = Search::new(&[secret]);

    for piece in [&secret.as_bytes()[5..21], &from_base64(secret.as_bytes())[5..21]] {
        let text = String::from_utf8_lossy(piece).into_owned();
        let hex = format!("{piece:02x?}").replace(", ", "");
        let base64 = STANDARD_NO_PAD.encode(piece);
        let nested = format!("{:?}", STANDARD_NO_PAD.encode(&base64).as_bytes());
        for form in [text.to_uppercase(), text, format!("{piece:?}"), format!("{piece:#x?}"), hex, base64, nested] {
            assert!(search.finds(&format!("error 7: a{form}")), "{form}");
        }
    }
    assert!(!search.finds("missing section end marker: [80, 82, 73, 86, 65, 84, 69, 32, 75, 69, 89]"));
}
