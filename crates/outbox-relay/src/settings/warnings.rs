//! Route configurations that are valid but probably not what the author meant.

use crate::settings::RouteSettings;

pub(crate) fn of_routes(routes: &[RouteSettings]) -> Vec<String> {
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
