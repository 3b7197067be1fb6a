//! Combines what the running relays report with the caller's own configuration.

use std::collections::HashMap;
use std::sync::Arc;

use outbox_core::RouteReport;
use outbox_pg::routes::Routing;

use crate::command_line;
use crate::problems::Subject;

/// The caller's configuration, which may differ from the relays'. It applies only where no relay has reported.
#[derive(Debug, Clone, Default)]
pub(crate) struct LocalConfig {
    /// Each route's name, and whether it is ordered.
    pub(crate) routes: Vec<(String, bool)>,
    /// By the name of their route.
    pub(crate) destinations: HashMap<String, Vec<LocalDestination>>,
    /// How messages name the outbox, and whether it is a consumer's.
    pub(crate) subject: Arc<Subject>,
    pub(crate) keeps_history: bool,
    /// The outbox is one of many in a process, so it has a relay only while it has work.
    pub(crate) is_tenant: bool,
}

impl LocalConfig {
    /// Adds `--outbox` and `--config` to the commands that `text` suggests, so that an operator can paste them.
    pub(crate) fn add_command_flags(&self, text: &str) -> String {
        command_line::complete(text, self.subject.outbox.as_deref())
    }

    /// Whether any relay keeps the route's events in order. A route that is not configured here counts as ordered.
    pub(super) fn is_ordered(&self, routing: &Routing, route: &str) -> bool {
        // For `bool`, `max` is "any", and it is `None` without reports.
        match reports_of_live_relays(routing, route).map(|report| report.is_ordered).max() {
            Some(reported) => reported,
            None => !self.routes.iter().any(|(name, is_ordered)| name == route && !is_ordered),
        }
    }

    /// Whether the relays keep the events that they publish.
    pub(super) fn keeps_history(&self, routing: &Routing) -> bool {
        routing.reported_history().unwrap_or(self.keeps_history)
    }
}

/// A configured destination. It has no address, because the path of a URL may contain a secret.
#[derive(Debug, Clone)]
pub(crate) struct LocalDestination {
    /// `None` for a route's own broker table.
    pub(crate) name: Option<String>,
    pub(crate) broker: String,
}

/// The reports of a route's live relays.
pub(super) fn reports_of_live_relays<'a>(routing: &'a Routing, route: &str) -> impl Iterator<Item = &'a RouteReport> {
    routing.members.iter().filter(move |member| member.route == route).filter_map(|member| member.report.as_ref())
}
