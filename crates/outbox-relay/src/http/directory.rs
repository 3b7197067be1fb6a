//! The two kinds of process that serve several outboxes, behind one interface.

use outbox_pg::PgConfig;
use outbox_pg::outboxes::Budget;

use crate::outboxes::{OutboxStatus, PgOutboxesHealth};
use crate::problems::Problem;
use crate::problems::rules::{self, Local};
use crate::service::{Member, ServiceHealth};

/// What the probes, the API and the console need to know about a list of outboxes.
pub(crate) trait Directory: Send + Sync {
    fn is_live(&self) -> bool;

    /// Returns why the process is not ready.
    fn not_ready(&self) -> Option<String>;

    /// Returns each route's name, and why it is not ready.
    fn routes(&self) -> Vec<(String, Option<String>)>;

    /// Returns every outbox, worst first.
    fn outboxes(&self) -> Vec<OutboxStatus>;

    /// Returns the problems that belong to no outbox and those of `outboxes`, the most urgent first.
    fn problems_with(&self, outboxes: &[OutboxStatus]) -> Vec<Problem>;

    fn metrics(&self) -> String;

    fn config(&self, name: &str) -> Option<PgConfig>;

    /// Returns what this process knows about an outbox.
    fn local(&self, name: &str) -> Local;

    /// Returns the budget that the API's connections count against.
    fn budget(&self) -> Option<&Budget>;

    /// Returns the one relay whose queues the other outboxes are. It is served as if it had none.
    fn main(&self) -> Option<&Member>;

    /// Returns the relays of the queues of [`main`](Self::main).
    fn queues(&self) -> &[Member];
}

impl Directory for PgOutboxesHealth {
    fn is_live(&self) -> bool {
        Self::is_live(self)
    }

    fn not_ready(&self) -> Option<String> {
        self.problem()
    }

    fn routes(&self) -> Vec<(String, Option<String>)> {
        self.destinations()
    }

    fn outboxes(&self) -> Vec<OutboxStatus> {
        Self::outboxes(self)
    }

    fn problems_with(&self, outboxes: &[OutboxStatus]) -> Vec<Problem> {
        Self::problems_with(self, outboxes)
    }

    fn metrics(&self) -> String {
        Self::metrics(self)
    }

    fn config(&self, name: &str) -> Option<PgConfig> {
        Self::config(self, name)
    }

    fn local(&self, name: &str) -> Local {
        Self::local(self, name)
    }

    fn budget(&self) -> Option<&Budget> {
        Some(Self::budget(self))
    }

    fn main(&self) -> Option<&Member> {
        None
    }

    fn queues(&self) -> &[Member] {
        &[]
    }
}

impl Directory for ServiceHealth {
    fn is_live(&self) -> bool {
        Self::is_live(self)
    }

    fn not_ready(&self) -> Option<String> {
        Self::not_ready(self)
    }

    fn routes(&self) -> Vec<(String, Option<String>)> {
        let routes = self.members().iter().flat_map(|member| member.health.relay().routes());
        routes.map(|route| (route.name().to_owned(), route.status().not_ready())).collect()
    }

    fn outboxes(&self) -> Vec<OutboxStatus> {
        Self::outboxes(self)
    }

    fn problems_with(&self, outboxes: &[OutboxStatus]) -> Vec<Problem> {
        let mut problems: Vec<Problem> = outboxes.iter().flat_map(OutboxStatus::scoped_problems).collect();
        rules::sort(&mut problems);
        problems
    }

    fn metrics(&self) -> String {
        Self::metrics(self)
    }

    fn config(&self, name: &str) -> Option<PgConfig> {
        member(self, name).map(|member| member.database.clone())
    }

    fn local(&self, name: &str) -> Local {
        member(self, name).map(|member| member.health.local()).unwrap_or_default()
    }

    fn budget(&self) -> Option<&Budget> {
        None
    }

    fn main(&self) -> Option<&Member> {
        Self::main(self)
    }

    fn queues(&self) -> &[Member] {
        if self.main().is_some() { &self.members()[1..] } else { &[] }
    }
}

fn member<'a>(service: &'a ServiceHealth, name: &str) -> Option<&'a Member> {
    service.members().iter().find(|member| member.name == name)
}
