//! Keeps each route's latest `RouteReport`, its settings and speed for operator tools. A lease renewal stores the
//! report together with the route's condition.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use outbox_core::{Condition, RouteReport};

#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<HashMap<String, RouteReport>>);

impl Reports {
    pub(crate) fn set(&self, route: &str, report: RouteReport) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(route.to_owned(), report);
    }

    /// Serializes the condition as JSON and adds the route's report in the field `report`, which older releases ignore.
    pub(crate) fn with_condition(&self, route: &str, condition: &Condition) -> String {
        let condition = condition.to_json();
        match self.0.lock().unwrap_or_else(PoisonError::into_inner).get(route) {
            Some(report) => condition.replacen('{', &format!("{{\"report\":{},", report.to_json()), 1),
            None => condition,
        }
    }
}
