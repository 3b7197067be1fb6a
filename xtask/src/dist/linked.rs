//! Checks which shared libraries and glibc version a binary requires.

use crate::Outcome;

/// Libraries present on every glibc system: glibc's own, and `libgcc_s`, which glibc depends on.
const BASE_LIBRARIES: [&str; 4] = ["libc.so.6", "libm.so.6", "libgcc_s.so.1", "ld-linux"];

/// Returns the minimum glibc version that a binary requires, given its `objdump -p` output.
///
/// # Errors
/// Fails if the binary links a library that is not present on every glibc system.
pub(super) fn required_glibc(headers: &str) -> Outcome<String> {
    let libraries = headers.lines().filter_map(|line| line.trim().strip_prefix("NEEDED"));
    for library in libraries.map(str::trim) {
        if !BASE_LIBRARIES.iter().any(|known| library.starts_with(known)) {
            return Err(format!(
                "the binary needs `{library}`, which is not present on every system; find the crate that links it"
            ));
        }
    }
    let wanted = headers.split_whitespace().filter_map(|word| word.strip_prefix("GLIBC_"));
    let number = |version: &&str| version.split('.').map(|part| part.parse().unwrap_or(0)).collect::<Vec<u32>>();
    let oldest = wanted.max_by_key(number).ok_or("the binary is not linked to glibc")?;
    Ok(format!("glibc {oldest}"))
}

#[cfg(test)]
mod tests {
    use super::required_glibc;

    #[test]
    fn newest_symbol_version_determines_required_glibc() {
        let headers = "  NEEDED    libgcc_s.so.1\n  NEEDED    libc.so.6\n  required from libc.so.6:\n    \
                    0x09691a75 0x00 03 GLIBC_2.2.5\n    0x069691b4 0x00 02 GLIBC_2.34\n    0x0d69 0x00 11 GLIBC_2.4\n";
        assert_eq!(required_glibc(headers), Ok("glibc 2.34".to_owned()));
        assert!(required_glibc(&format!("{headers}  NEEDED   libssl.so.3\n")).unwrap_err().contains("`libssl.so.3`"));
        assert!(required_glibc("").is_err());
    }
}
