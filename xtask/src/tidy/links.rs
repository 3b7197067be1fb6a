//! Checks that relative links and heading anchors in Markdown files resolve.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;

/// Reports broken links. `files` has the path and content of each text file; `paths` lists all files, including images.
pub(super) fn check<'a>(files: &[(&str, String)], paths: impl Iterator<Item = &'a str>, findings: &mut Vec<Finding>) {
    // The empty path is the repository root.
    let mut existing = BTreeSet::from([""]);
    for path in paths {
        existing.insert(path);
        existing.extend(path.match_indices('/').map(|(at, _)| &path[..at]));
    }
    let markdown = files.iter().filter(|(path, _)| path.ends_with(".md"));
    let pages: BTreeMap<&str, String> = markdown.map(|(path, text)| (*path, without_code_blocks(text))).collect();
    for (path, text) in &pages {
        // Skip Markdown in a crate's `src`: it is included in rustdoc or a generated page, whose links are checked.
        if path.starts_with("crates/") && path.split('/').nth(2) == Some("src") {
            continue;
        }
        let paragraphs: Vec<String> = text.split("\n\n").map(without_code_spans).collect();
        for (at, line) in paragraphs.join("\n\n").lines().enumerate() {
            for link in relative_links(line) {
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let lacks_anchor = |page: &String| !anchor.is_empty() && !anchors(page).contains(anchor);
                let remedy = match resolve(path, file).filter(|target| existing.contains(target.as_str())) {
                    None => "link to a file or directory in the repository",
                    Some(target) if pages.get(target.as_str()).is_some_and(lacks_anchor) => {
                        "link to an existing heading"
                    }
                    Some(_) => continue,
                };
                findings.push(Finding::new(format!("{path}:{}", at + 1), format!("broken link `{link}`"), remedy));
            }
        }
    }
}

/// Blanks fenced code blocks, preserving line numbers.
fn without_code_blocks(text: &str) -> String {
    let mut prose = String::new();
    let mut open: Option<&str> = None;
    for line in text.lines() {
        let trimmed = line.trim();
        let fence = &trimmed[..trimmed.len() - trimmed.trim_start_matches(['`', '~']).len()];
        match open {
            Some(opening) if trimmed == fence && fence.starts_with(opening) => open = None,
            Some(_) => {}
            None if fence.starts_with("```") || fence.starts_with("~~~") => open = Some(fence),
            None => prose.push_str(line),
        }
        prose.push('\n');
    }
    prose
}

/// Removes code spans from a paragraph, preserving line numbers.
fn without_code_spans(paragraph: &str) -> String {
    let (mut prose, mut rest) = (String::new(), paragraph);
    while let Some(start) = rest.find('`') {
        prose.push_str(&rest[..start]);
        let content = rest[start..].trim_start_matches('`');
        let delimiter = &rest[start..rest.len() - content.len()];
        let (code, after) = content.split_once(delimiter).unwrap_or(("", content));
        prose.extend(code.matches('\n'));
        rest = after;
    }
    prose + rest
}

/// Returns the targets of inline links, images and reference definitions, except URLs.
fn relative_links(line: &str) -> Vec<&str> {
    let inline = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let definition = line.strip_prefix('[').filter(|rest| !rest.starts_with('^'));
    let definition = definition.and_then(|rest| rest.split_once(']')?.1.strip_prefix(':'));
    let targets = inline.chain(definition).filter_map(|target| target.split_whitespace().next());
    targets.filter(|target| !target.contains(':')).collect()
}

/// Returns the target's path from the repository root, or `None` if it is outside the repository.
fn resolve(page: &str, target: &str) -> Option<String> {
    let mut parts: Vec<&str> = page.split('/').collect();
    if target.starts_with('/') {
        parts.clear();
    } else if !target.is_empty() {
        parts.pop();
    }
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Returns the anchors that GitHub and mdBook generate for `#` headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for heading in page.lines().filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')) {
        let slug = slug(heading);
        let (mut anchor, mut repeats) = (slug.clone(), 0);
        while !found.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    found
}

/// Returns the anchor of the first heading with this text.
pub(super) fn slug(heading: &str) -> String {
    let mut slug = heading.trim().to_lowercase().replace(' ', "-");
    slug.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
    slug
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn reports_broken_links_outside_code() {
        let cases = [
            ("[a](../README.md) ![b](./img/b.png \"title\") [c](img/) [d](https://example.com/#x)", None),
            ("# Own\n[a](#own) [b](../README.md#the-on_dead-key) [c](/README.md#why-1)", None),
            ("`[a](x)` `` ` [b](x)``\n````md\n```\n[c](x)\n```\n````", None),
            ("[`a`](missing.md)", Some(1)),
            ("[a](../../README.md)", Some(1)),
            ("[a](#why)", Some(1)),
            ("[a](../README.md#comment)", Some(1)),
            ("[a]: missing.md", Some(1)),
            ("~~~\n[a](x)\n~~~\n`b\nc` [d](x)", Some(5)),
        ];
        for (text, line) in cases {
            let files = [
                ("docs/a.md", text.to_owned()),
                ("README.md", "# The `on_dead` key\n## Why?\n## Why?\n```sh\n# comment\n```".to_owned()),
                ("crates/a/src/docs.md", "[config](Config)".to_owned()),
            ];
            let mut findings = Vec::new();
            check(&files, files.iter().map(|(path, _)| *path).chain(["docs/img/b.png"]), &mut findings);
            let places: Vec<String> = findings.into_iter().map(|finding| finding.place).collect();
            assert_eq!(places, Vec::from_iter(line.map(|line| format!("docs/a.md:{line}"))), "{text}");
        }
    }
}
