//! The latest report of each route, which is added to the condition that a renewal stores.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use outbox_core::{Condition, RouteReport};

#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<HashMap<String, RouteReport>>);

impl Reports {
    pub(crate) fn set(&self, route: &str, report: RouteReport) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(route.to_owned(), report);
    }

    /// Serializes the condition with the route's report as its member `report`, which older releases ignore.
    pub(crate) fn with_condition(&self, route: &str, condition: &Condition) -> String {
        let condition = condition.to_json();
        match self.0.lock().unwrap_or_else(PoisonError::into_inner).get(route) {
            Some(report) => condition.replacen('{', &format!("{{\"report\":{},", report.to_json()), 1),
            None => condition,
        }
    }
}
