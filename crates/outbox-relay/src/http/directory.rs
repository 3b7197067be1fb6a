//! The list of outboxes that an admin router serves. The probes, the API and the console use it to find an outbox by
//! name, and to reach its database and its relay.
//!
//! A router serves a single outbox, a service's fixed list of them, or tenants; see [`Deployment`]. The outboxes of a
//! service form a tree:
//!
//! ```text
//! Main         top-level: the application writes to it
//! └─ Queue     copies of its events for one destination, which then delays no other
//! Consumer     top-level: holds received events
//! └─ Queue
//! ```
//!
//! Beside the outboxes that the router was given, a request can come across other destinations' queues, because relays
//! with another configuration have recorded them in the database.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use outbox_pg::PgConfig;
use outbox_pg::queues::Queue;

use crate::RouteHealth;
use crate::admin::{AdminService, Limits, LocalConfig};
use crate::outboxes::PgOutboxesHealth;
use crate::problems::Subject;
use crate::service::{Member, ServiceHealth};

/// Turns the relay's database settings for an outbox into those of the API, which may use another role.
type RewriteLogin = Arc<dyn Fn(PgConfig) -> PgConfig + Send + Sync>;

/// Finds an outbox by name, and gives access to its database and its relay.
pub(crate) struct Directory {
    pub(super) deployment: Deployment,
    /// `None` if the API connects with the relay's settings.
    pub(super) rewrite_login: Option<RewriteLogin>,
    /// This process's settings for its outboxes, such as their routes. They are used only if no running relay has
    /// reported its own. Every field is shared but `subject`, which `local_config` replaces for each outbox.
    pub(super) shared_config: Arc<LocalConfig>,
    /// The complete settings of the configured outboxes that do not use `shared_config`.
    pub(super) config_by_name: HashMap<String, Arc<LocalConfig>>,
}

impl Directory {
    pub(super) fn new(deployment: Deployment) -> Self {
        // A tenant has a relay only while it has work.
        let is_tenant = matches!(deployment, Deployment::Tenants(_));
        let shared_config = Arc::new(LocalConfig { is_tenant, ..LocalConfig::default() });

        Self { deployment, rewrite_login: None, shared_config, config_by_name: HashMap::new() }
    }

    pub(super) const fn is_single(&self) -> bool {
        matches!(self.deployment, Deployment::Single { .. })
    }

    pub(super) const fn is_service(&self) -> bool {
        matches!(self.deployment, Deployment::Service { .. })
    }

    pub(super) const fn has_tenants(&self) -> bool {
        self.tenants().is_some()
    }

    pub(super) const fn tenants(&self) -> Option<&PgOutboxesHealth> {
        if let Deployment::Tenants(tenants) = &self.deployment { Some(tenants) } else { None }
    }

    pub(super) const fn relay_location(&self) -> RelayLocation<'_> {
        match &self.deployment {
            Deployment::Single { health, .. } | Deployment::Service { health, .. } => match health {
                Some(health) => RelayLocation::InProcess(health),
                None => RelayLocation::OtherProcesses,
            },
            Deployment::Tenants(tenants) => RelayLocation::Tenants(tenants),
        }
    }

    /// Returns the routes of the configured outboxes, if their relays run in this process.
    pub(super) fn routes(&self) -> impl Iterator<Item = &RouteHealth> {
        self.relays_in_process().iter().flat_map(|Member { health, .. }| health.relay.routes())
    }

    /// Returns the relay of a configured outbox, if it runs in this process. A `Member` describes one such relay.
    pub(super) fn relay_of(&self, outbox: &Outbox) -> Option<&Member> {
        if !self.is_configured(outbox) {
            return None;
        }
        self.relays_in_process().iter().find(|relay| relay.name == outbox.name)
    }

    /// Returns the relays of the configured outboxes, or none if they run in other processes.
    fn relays_in_process(&self) -> &[Member] {
        if let RelayLocation::InProcess(health) = self.relay_location() { health.members() } else { &[] }
    }

    /// Returns the outboxes that the router was given. Tenants are discovered, and so are not among them.
    pub(super) fn configured_outboxes(&self) -> &[Outbox] {
        match &self.deployment {
            Deployment::Single { outbox, .. } => std::slice::from_ref(outbox),
            Deployment::Service { outboxes, .. } => outboxes,
            Deployment::Tenants(_) => &[],
        }
    }

    pub(super) fn is_configured(&self, outbox: &Outbox) -> bool {
        self.configured_outboxes().iter().any(|configured| configured.is_same_as(outbox))
    }

    /// Finds an outbox by its name, or else by that of its consumer, as `--outbox` does.
    pub(super) fn find(&self, name: &str) -> Option<Outbox> {
        if let Some(tenants) = self.tenants() {
            let database = tenants.config(name)?;
            return Some(Outbox { name: name.to_owned(), kind: OutboxKind::Main, database });
        }

        let outboxes = self.configured_outboxes();
        let by_name = outboxes.iter().find(|outbox| outbox.name == name);
        by_name.or_else(|| outboxes.iter().find(|outbox| self.has_consumer_named(outbox, name))).cloned()
    }

    fn has_consumer_named(&self, outbox: &Outbox, name: &str) -> bool {
        outbox.kind == OutboxKind::Consumer
            && self.local_config(outbox).subject.consumer.as_ref().is_some_and(|consumer| consumer.name == name)
    }

    /// Returns the configured outboxes that are not queues.
    pub(super) fn top_level_outboxes(&self) -> Vec<&Outbox> {
        self.configured_outboxes().iter().filter(|outbox| !outbox.is_queue()).collect()
    }

    /// Returns the configured queues of an outbox's destinations.
    pub(super) fn queues_of(&self, outbox: &Outbox) -> Vec<Outbox> {
        if outbox.is_queue() {
            return Vec::new();
        }

        // The list is the tree in depth-first order, so an outbox's queues directly follow it.
        let from_outbox = self.configured_outboxes().iter().skip_while(|other| !other.is_same_as(outbox));
        from_outbox.skip(1).take_while(|other| other.is_queue()).cloned().collect()
    }

    /// Returns the outbox on which a request acts if it names none. That is the only top-level outbox, or else the only
    /// one that the application writes to. Returns `None` if the choice is ambiguous.
    pub(super) fn default_outbox(&self) -> Option<&Outbox> {
        if let Deployment::Single { outbox, .. } = &self.deployment {
            return Some(outbox);
        }

        let top_level = self.top_level_outboxes();
        if let [only] = top_level[..] {
            return Some(only);
        }

        let main: Vec<&Outbox> = top_level.into_iter().filter(|outbox| outbox.kind == OutboxKind::Main).collect();
        if let [only] = main[..] { Some(only) } else { None }
    }

    /// Returns the outbox for a report that must describe one even if the choice is ambiguous, such as `/status`.
    pub(super) fn default_or_first_outbox(&self) -> Option<&Outbox> {
        self.default_outbox().or_else(|| self.configured_outboxes().first())
    }

    /// Returns the object that runs operator actions on an outbox, with the API's login and limits. It does not connect
    /// yet.
    pub(super) fn admin(&self, outbox: &Outbox) -> AdminService {
        let database = match &self.rewrite_login {
            Some(rewrite) => rewrite(outbox.database.clone()),
            None => outbox.database.clone(),
        };

        // The facts about the outbox's relay that only this process knows.
        let process_state = match self.tenants() {
            Some(tenants) => tenants.process_state(&outbox.name),
            None => self.relay_of(outbox).map(|relay| relay.health.process_state()).unwrap_or_default(),
        };

        AdminService::new(Some(database), Limits::HTTP, self.local_config(outbox)).with_process_state(process_state)
    }

    /// Returns what this process's configuration says about an outbox.
    pub(super) fn local_config(&self, outbox: &Outbox) -> Arc<LocalConfig> {
        // A tenant is not a configured outbox, even if it has the name of one.
        let own_config = if self.has_tenants() { None } else { self.config_by_name.get(&outbox.name) };

        let base = match own_config {
            Some(complete) => return Arc::clone(complete),
            // The shared routes and history are those of a top-level outbox.
            None if outbox.is_queue() => LocalConfig::default(),
            None => LocalConfig::clone(&self.shared_config),
        };
        Arc::new(LocalConfig { subject: Arc::new(self.subject(outbox)), ..base })
    }

    /// Returns how messages refer to an outbox, and whether the commands that they suggest need `--outbox NAME`.
    fn subject(&self, outbox: &Outbox) -> Subject {
        if self.has_tenants() || outbox.is_queue() {
            return outbox.subject_with_flag();
        }

        // A consumer is recognized by its schema, `consumer_NAME`, because `Deployment::Single` does not know the kind.
        if let Some(consumer) = Subject::of_consumer_schema(outbox.database.schema.as_str()) {
            return consumer;
        }

        // What remains is a main outbox. It is the default, and so needs no flag, unless there are several.
        match self.default_outbox() {
            Some(_) => Subject::default(),
            None => outbox.subject_with_flag(),
        }
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory").field("outboxes", &self.configured_outboxes()).finish_non_exhaustive()
    }
}

/// The outboxes that a router serves. `health` is that of their relays, or `None` if those run in other processes.
pub(super) enum Deployment {
    /// One outbox, whose name appears in no path, parameter or label.
    Single { outbox: Box<Outbox>, health: Option<ServiceHealth> },
    /// A fixed list, in which each top-level outbox is directly followed by its queues.
    Service { outboxes: Vec<Outbox>, health: Option<ServiceHealth> },
    /// Many outboxes that this process discovers at run time.
    Tenants(PgOutboxesHealth),
}

/// One outbox that the router serves.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    pub(crate) name: String,
    pub(crate) kind: OutboxKind,
    pub(crate) database: PgConfig,
}

impl Outbox {
    /// Returns the outbox that one of a service's relays delivers.
    pub(super) fn of_relay(relay: &Member) -> Self {
        let kind = match &relay.queue {
            Some(queue) => OutboxKind::Queue(queue.clone()),
            None if relay.is_consumer() => OutboxKind::Consumer,
            None => OutboxKind::Main,
        };
        Self { name: relay.name.clone(), kind, database: relay.database.clone() }
    }

    /// Returns a subject that makes suggested commands select this outbox with `--outbox NAME`.
    fn subject_with_flag(&self) -> Subject {
        Subject { outbox: Some(self.name.clone()), consumer: None }
    }

    pub(super) const fn is_queue(&self) -> bool {
        matches!(self.kind, OutboxKind::Queue(_))
    }

    /// Whether both are the same outbox. The name alone is not enough, because a queue that is not configured may have
    /// the name of a configured outbox.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.name == other.name && self.kind == other.kind
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OutboxKind {
    /// The application writes to it.
    Main,
    /// It holds the events of one destination.
    Queue(Queue),
    /// It holds received events until they are handled.
    Consumer,
}

/// Where the relays of a router's outboxes run.
pub(super) enum RelayLocation<'a> {
    /// In this process, one for each configured outbox.
    InProcess(&'a ServiceHealth),
    /// In this process, for outboxes that are discovered at run time.
    Tenants(&'a PgOutboxesHealth),
    OtherProcesses,
}

#[cfg(test)]
mod tests {
    use outbox_pg::SchemaName;

    use super::*;

    /// Each name starts with the first letter of its kind.
    fn directory(names: &str) -> Directory {
        let outbox = |name: &str| {
            let kind = match &name[..1] {
                "m" => OutboxKind::Main,
                "c" => OutboxKind::Consumer,
                _ => OutboxKind::Queue(Queue::new(&SchemaName::default(), name).unwrap()),
            };
            Outbox { name: name.to_owned(), kind, database: PgConfig::new("postgres://localhost/app") }
        };
        Directory::new(Deployment::Service { outboxes: names.split(' ').map(outbox).collect(), health: None })
    }

    #[test]
    fn request_needs_no_name_unless_that_is_ambiguous() {
        let cases =
            [("m q c1 c2", Some("m")), ("c m", Some("m")), ("c q", Some("c")), ("c1 c2", None), ("m1 m2 c", None)];
        for (names, expected) in cases {
            assert_eq!(directory(names).default_outbox().map(|outbox| outbox.name.as_str()), expected, "{names}");
        }
    }

    #[test]
    fn consumer_is_also_found_by_its_own_name() {
        let outbox = |name: &str, kind| {
            let database = PgConfig::new("postgres://localhost/app").with_schema(SchemaName::new(name).unwrap());
            Outbox { name: name.to_owned(), kind, database }
        };
        let outboxes = vec![
            outbox("consumer_orders", OutboxKind::Consumer),
            outbox("consumer_billing", OutboxKind::Consumer),
            outbox("orders", OutboxKind::Main),
        ];
        let directory = Directory::new(Deployment::Service { outboxes, health: None });
        let found = |name| directory.find(name).map(|outbox| outbox.name);

        assert_eq!(found("billing").as_deref(), Some("consumer_billing"));
        assert_eq!(found("orders").as_deref(), Some("orders"), "an outbox's own name comes first");
        assert_eq!(found("shipping"), None);
    }

    #[test]
    fn queues_belong_to_the_outbox_before_them() {
        let directory = directory("m q1 q2 c1 q3 c2");
        let counts: Vec<usize> =
            directory.configured_outboxes().iter().map(|outbox| directory.queues_of(outbox).len()).collect();
        assert_eq!(counts, [2, 0, 0, 1, 0, 0]);
    }
}
