//! Configurations that are valid but probably not what the author meant.

use crate::cli::settings::{RouteSettings, Settings, Table, template_warnings};

pub(crate) fn all(settings: &Settings) -> Vec<String> {
    let mut warnings: Vec<_> = settings.outboxes_except_queues().flat_map(|outbox| of_routes(&outbox.routes)).collect();
    warnings.extend_from_slice(&settings.trace_warnings);
    if let Some(outboxes) = &settings.tenant_discovery {
        warnings.extend_from_slice(&outboxes.warnings);
    }
    warnings.extend(settings.destinations().flat_map(template_warnings::all));
    warnings.extend(of_tombstones(settings));
    warnings
}

fn of_routes(routes: &[RouteSettings]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        warnings.extend(of_overlap(route, &routes[..index]));
        for destination in &route.destinations {
            warnings.extend(of_literal_keys(&destination.broker));
        }
    }
    warnings
}

/// Warns if an earlier route takes some of the events that this one matches.
fn of_overlap(route: &RouteSettings, earlier_routes: &[RouteSettings]) -> Option<String> {
    // Do not warn about a catch-all route, which is meant to receive only the events that earlier routes leave.
    let filter = &route.config.filter;
    if filter.matches_all() {
        return None;
    }

    let overlapping = earlier_routes.iter().find(|earlier| earlier.config.filter.overlaps(filter))?;
    let earlier = &overlapping.config.name;
    let name = &route.config.name;
    Some(format!("events that match both `{earlier}` and `{name}` go to `{earlier}` only; events are not fanned out"))
}

/// Warns about placeholders in keys that are not templates.
fn of_literal_keys(table: &Table) -> Vec<String> {
    let mut warnings = Vec::new();
    for key in table.definition().non_template_keys {
        if table.read_text(key).is_some_and(|text| text.contains('{')) {
            warnings.push(format!(
                "{}.{key} is not a template and is used literally; use placeholders in `topic`, or several routes",
                table.path()
            ));
        }
    }
    warnings
}

/// Warns if capture marks events as tombstones, but no destination sends them as such. Capture marks them with the
/// header `outbox-null-payload`, and Kafka sends a null value only if `tombstone_header` names that header.
fn of_tombstones(settings: &Settings) -> Option<String> {
    let capture = settings.capture.as_ref()?;
    let marks_tombstones = capture.tables.iter().any(|table| table.tombstone_on_null || table.tombstone_on_empty);
    let sends_tombstones = settings
        .destinations()
        .any(|destination| destination.broker.read_text("tombstone_header").as_deref() == Some("outbox-null-payload"));
    if !marks_tombstones || sends_tombstones {
        return None;
    }

    let warning =
        "tombstone_on_empty or tombstone_on_null needs tombstone_header = \"outbox-null-payload\" on a Kafka route";
    Some(warning.to_owned())
}
