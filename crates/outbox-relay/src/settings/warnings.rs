//! Route configurations that are valid but probably not what the author meant.

use crate::settings::{RouteSettings, Settings};

pub(crate) fn all(settings: &Settings) -> Vec<String> {
    let mut warnings = of_routes(&settings.routes);
    let marks_nulls = settings
        .capture
        .iter()
        .flat_map(|capture| &capture.tables)
        .any(|table| table.tombstone_on_null || table.tombstone_on_empty);
    let sends_tombstones =
        |route: &RouteSettings| route.broker.text("tombstone_header").as_deref() == Some("outbox-null-payload");
    if marks_nulls && !settings.routes.iter().any(sends_tombstones) {
        warnings.push(
            "tombstone_on_empty or tombstone_on_null needs tombstone_header = \"outbox-null-payload\" on a Kafka route"
                .to_owned(),
        );
    }
    warnings
}

fn of_routes(routes: &[RouteSettings]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let (name, filter) = (&route.config.name, &route.config.filter);
        // A catch-all route is meant to get only what is left.
        if !filter.matches_all()
            && let Some(earlier) = routes[..index].iter().find(|earlier| earlier.config.filter.overlaps(filter))
        {
            let earlier = &earlier.config.name;
            warnings.push(format!(
                "events that match both `{earlier}` and `{name}` go to `{earlier}` only; events are not fanned out"
            ));
        }
        for key in ["exchange", "expected_stream"] {
            if route.broker.text(key).is_some_and(|text| text.contains('{')) {
                warnings.push(format!(
                    "{}.{key} is not a template and is used literally; use placeholders in `topic`, or several routes",
                    route.broker.path()
                ));
            }
        }
    }
    warnings
}
