//! Checks that the manual's table of contents lists exactly the pages that exist.

use std::collections::BTreeSet;

use super::Finding;

/// The manual's source directory, which also contains mdBook's `SUMMARY.md`.
const PAGES: &str = "docs/";
const CONTENTS: &str = "docs/SUMMARY.md";

pub(super) fn check(files: &[(&str, String)], findings: &mut Vec<Finding>) {
    let contents = files.iter().find(|(path, _)| *path == CONTENTS).map_or("", |(_, text)| text);
    let links = contents.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let listed: BTreeSet<String> = links.map(|link| format!("{PAGES}{link}")).collect();
    let is_page = |path: &&str| path.starts_with(PAGES) && path.ends_with(".md") && *path != CONTENTS;
    let pages: BTreeSet<&str> = files.iter().map(|(path, _)| *path).filter(is_page).collect();
    for page in pages.iter().filter(|page| !listed.contains(**page)) {
        findings.push(Finding::new(*page, format!("{CONTENTS} does not list it"), "add it to the relevant section"));
    }
    for link in listed.iter().filter(|link| !pages.contains(link.as_str())) {
        findings.push(Finding::new(
            CONTENTS,
            format!("{link} does not exist"),
            "remove the entry, or correct its path",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_unlisted_pages_and_dangling_entries() {
        let found = |contents: &str| {
            let files = [CONTENTS, "docs/a.md", "docs/b/c.md", "docs/b/d.json", "README.md"];
            let files = files.map(|path| (path, if path == CONTENTS { contents.to_owned() } else { String::new() }));
            let mut findings = Vec::new();
            check(&files, &mut findings);
            findings.into_iter().map(|finding| finding.place).collect::<Vec<_>>()
        };
        assert_eq!(found("# Part\n\n- [A](a.md)\n  - [C](b/c.md)\n"), [""; 0]);
        assert_eq!(found("- [A](a.md)\n"), ["docs/b/c.md"]);
        assert_eq!(found("- [A](a.md)\n- [C](b/c.md)\n- [E](e.md)\n"), [CONTENTS]);
        assert_eq!(found(""), ["docs/a.md", "docs/b/c.md"]);
    }
}
