//! A short hash for texts that are compared but must not be stored.

/// Hashes text with 32-bit FNV-1a, which is stable across builds and too short to reveal a secret URL.
pub(crate) fn digest(text: &str) -> String {
    let hash = text.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{hash:08x}")
}
