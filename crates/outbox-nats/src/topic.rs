//! Converts a topic template into a subject filter, and compares filters.

/// Returns a filter that matches every subject that a valid template can render.
///
/// A token with a placeholder becomes `*`. A `:tokens` placeholder can add tokens, so the filter ends there with `>`.
pub(crate) fn subject_filter(template: &str) -> String {
    let mut in_placeholder = false;
    // Do not split at dots inside a placeholder, where they can be part of a header name.
    let is_separator = |character: char| {
        in_placeholder = character == '{' || (in_placeholder && character != '}');
        character == '.' && !in_placeholder
    };
    let mut filter = Vec::new();
    for token in template.split(is_separator) {
        if token.contains(":tokens}") {
            filter.push(">");
            break;
        }
        filter.push(if token.contains('{') { "*" } else { token });
    }
    filter.join(".")
}

/// Whether `filter` matches every subject that `other` matches.
pub(crate) fn covers(filter: &str, other: &str) -> bool {
    let mut others = other.split('.');
    for token in filter.split('.') {
        match (token, others.next()) {
            (">", Some(_)) => return true,
            ("*", Some(other)) if other != ">" => {}
            (token, Some(other)) if token == other => {}
            _ => return false,
        }
    }
    others.next().is_none()
}

/// Whether any subject matches both filters.
#[cfg(feature = "subscriber")]
pub(crate) fn overlaps(filter: &str, other: &str) -> bool {
    let mut others = other.split('.');
    for token in filter.split('.') {
        match (token, others.next()) {
            (">", Some(_)) | (_, Some(">")) => return true,
            ("*", Some(_)) | (_, Some("*")) => {}
            (token, Some(other)) if token == other => {}
            _ => return false,
        }
    }
    others.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::subject_filter;

    #[test]
    fn template_placeholders_become_wildcards_in_the_subject_filter() {
        for (template, filter) in [
            ("orders.placed", "orders.placed"),
            ("{aggregate_type}.{event_type}", "*.*"),
            ("shop.v1-{aggregate_type}.events", "shop.*.events"),
            ("{header:tenant.id}.orders", "*.orders"),
            ("events.{event_type:tokens}", "events.>"),
            ("{aggregate_type}.v1-{header:a.b:tokens}.end", "*.>"),
        ] {
            assert_eq!(subject_filter(template), filter, "{template}");
        }
    }
}
