//! Reads a release's version and notes from the changelog.

use super::{VERSION, files};
use crate::Outcome;
use crate::cargo::root;

/// The newest section of the changelog.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Section {
    heading: String,
    pub(super) notes: String,
}

impl Section {
    pub(super) fn newest() -> Outcome<Self> {
        let changelog = files::read(&root().join("CHANGELOG.md"))?;
        Self::parse(&changelog).ok_or_else(|| "CHANGELOG.md has no section".to_owned())
    }

    fn parse(changelog: &str) -> Option<Self> {
        let (heading, notes) = changelog.split("\n## ").nth(1)?.split_once('\n')?;
        Some(Self { heading: heading.to_owned(), notes: notes.trim_start().to_owned() })
    }

    /// Checks that the tag, the workspace and this section name the same version.
    pub(super) fn check_tag(&self, tag: &str) -> Outcome {
        if tag != format!("v{VERSION}") {
            return Err(format!("the tag is `{tag}`, but the version in Cargo.toml needs `v{VERSION}`"));
        }
        if self.heading != VERSION {
            return Err(format!("CHANGELOG.md starts with `{}`; rename that section to `{VERSION}`", self.heading));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Section, VERSION};

    fn newest(heading: &str) -> Section {
        Section::parse(&format!("# Changelog\n\n## {heading}\n\nNew.\n\n### Fixed\n\n- A.\n\n## 0.0.1\n\nOld.\n"))
            .unwrap()
    }

    #[test]
    fn notes_end_at_the_previous_release() {
        assert_eq!(newest(VERSION).notes, "New.\n\n### Fixed\n\n- A.\n");
    }

    #[test]
    fn tag_must_match_the_workspace_and_the_changelog() {
        let tag = format!("v{VERSION}");
        assert_eq!(newest(VERSION).check_tag(&tag), Ok(()));
        assert!(newest("Unreleased").check_tag(&tag).unwrap_err().contains("CHANGELOG.md"));
        for wrong in [VERSION, "v0.0.1", &format!("{tag}-rc1")] {
            assert!(newest(VERSION).check_tag(wrong).unwrap_err().contains("Cargo.toml"), "{wrong}");
        }
    }
}
