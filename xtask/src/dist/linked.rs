//! Checks which shared libraries and glibc version a binary requires.

use std::fmt;

use crate::Outcome;

/// Libraries present on every glibc system: glibc's own, and `libgcc_s`, which glibc depends on.
const BASE_LIBRARIES: [&str; 4] = ["libc.so.6", "libm.so.6", "libgcc_s.so.1", "ld-linux"];

/// The oldest glibc on which a release runs, that of RHEL 9.
const OLDEST_SUPPORTED: Glibc = Glibc { major: 2, minor: 34 };

/// A version of glibc.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Glibc {
    major: u32,
    minor: u32,
}

impl Glibc {
    /// Parses a symbol version such as `GLIBC_2.2.5`.
    fn parse(word: &str) -> Option<Self> {
        let mut numbers = word.strip_prefix("GLIBC_")?.split('.');
        Some(Self { major: numbers.next()?.parse().ok()?, minor: numbers.next()?.parse().ok()? })
    }

    /// Checks that a binary with this requirement runs on every supported system.
    pub(super) fn check_supported(self) -> Outcome {
        if self > OLDEST_SUPPORTED {
            return Err(format!(
                "the binary requires {self}, but a release runs on {OLDEST_SUPPORTED}; build on Debian 12"
            ));
        }
        Ok(())
    }
}

impl fmt::Display for Glibc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "glibc {}.{}", self.major, self.minor)
    }
}

/// Returns the minimum glibc version that a binary requires, given its `objdump -p` output.
///
/// # Errors
/// Fails if the binary links a library that is not present on every glibc system.
pub(super) fn required_glibc(headers: &str) -> Outcome<Glibc> {
    let libraries = headers.lines().filter_map(|line| line.trim().strip_prefix("NEEDED"));
    for library in libraries.map(str::trim) {
        if !BASE_LIBRARIES.iter().any(|known| library.starts_with(known)) {
            return Err(format!(
                "the binary needs `{library}`, which is not present on every system; find the crate that links it"
            ));
        }
    }

    let newest = headers.split_whitespace().filter_map(Glibc::parse).max();
    newest.ok_or_else(|| "the binary is not linked to glibc".to_owned())
}

#[cfg(test)]
mod tests {
    use super::required_glibc;

    #[test]
    fn newest_symbol_version_determines_required_glibc() {
        let headers = "  NEEDED    libgcc_s.so.1\n  NEEDED    libc.so.6\n  required from libc.so.6:\n    \
                    0x09691a75 0x00 03 GLIBC_2.2.5\n    0x069691b4 0x00 02 GLIBC_2.34\n    0x0d69 0x00 11 GLIBC_2.4\n";
        assert_eq!(required_glibc(headers).unwrap().to_string(), "glibc 2.34");
        assert!(required_glibc(&format!("{headers}  NEEDED   libssl.so.3\n")).unwrap_err().contains("`libssl.so.3`"));
        assert!(required_glibc("").is_err());
    }

    #[test]
    fn release_must_not_require_a_newer_glibc() {
        let check = |version| required_glibc(version).unwrap().check_supported();
        assert_eq!(check("GLIBC_2.4"), Ok(()));
        assert_eq!(check("GLIBC_2.34"), Ok(()));
        assert!(check("GLIBC_2.35").unwrap_err().contains("glibc 2.35"));
    }
}
