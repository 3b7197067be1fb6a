//! Collects the problems that have one cause into an [`Incident`], and words it. It does no I/O.
//!
//! [`groups::by_cause`] merges one problem across outboxes. An incident also spans routes, consumers and codes: a
//! broker that is down is `BrokerUnavailable` on a route, and `IntakeFailing` in each consumer.

use std::collections::BTreeSet;

use crate::problems::groups::{self, Group};
use crate::problems::{Code, Problem};

/// The name of an outbox whose configuration gives none.
const DEFAULT_OUTBOX: &str = "outbox";

/// How many outboxes or relays a sentence names. It counts the rest.
const MAX_NAMES: usize = 4;

/// The brokers that errors name, in lower case.
const BROKERS: [&str; 5] = ["kafka", "nats", "rabbitmq", "redis", "sqs"];

/// What begins the advice that a cause may end with.
const CLAUSE_ENDS: [&str; 3] = ["; ", ". ", ": run "];

/// The problems that have one cause.
pub(super) struct Incident {
    /// At least one, the most urgent first.
    pub(super) groups: Vec<Group>,
    origin: Option<Origin>,
}

impl Incident {
    /// Returns the incidents in the order of their first problems.
    pub(super) fn all(problems: &[Problem]) -> Vec<Self> {
        let mut incidents: Vec<Self> = Vec::new();
        for group in groups::by_cause(problems) {
            let origin = Origin::of(&group.problem);
            match incidents.iter_mut().find(|known| origin.is_some() && known.origin == origin) {
                Some(known) => known.groups.push(group),
                None => incidents.push(Self { groups: vec![group], origin }),
            }
        }
        incidents
    }

    /// The most urgent problem.
    pub(super) fn problem(&self) -> &Problem {
        &self.groups[0].problem
    }

    pub(super) fn title(&self) -> &'static str {
        let first = self.problem();
        if self.groups.iter().all(|group| group.problem.title() == first.title()) {
            first.title()
        } else if self.groups.iter().all(|group| group.problem.code == first.code) {
            first.code.summary()
        } else {
            "Broker unavailable"
        }
    }

    /// Gives the cause, and then the affected outboxes and relays, whose names may not fit on a small screen.
    /// `problems` are those that were passed to [`Self::all`].
    pub(super) fn sentence(&self, problems: &[Problem]) -> String {
        let parts: Vec<String> = self.groups.iter().filter_map(part).collect();
        let relays = self.relays(problems);

        let mut places = Vec::new();
        if !parts.is_empty() {
            places.push(enumerate(parts));
        }
        if !relays.is_empty() {
            let noun = if relays.len() == 1 { "relay" } else { "relays" };
            places.push(format!("{noun} {}", enumerate(relays)));
        }

        let cause = first_clause(&self.problem().cause);
        if places.is_empty() { cause.to_owned() } else { format!("{cause} ({})", places.join(", on ")) }
    }

    /// A group keeps only the first relay's problem, so this looks up the others.
    fn relays(&self, problems: &[Problem]) -> Vec<String> {
        let mut names = BTreeSet::new();
        for Group { problem: first, .. } in &self.groups {
            let same = problems.iter().filter(|other| {
                other.code == first.code
                    && other.scope.outbox == first.scope.outbox
                    && other.scope.route == first.scope.route
            });
            names.extend(same.filter_map(Problem::chosen_relay));
        }
        names.into_iter().map(str::to_owned).collect()
    }
}

/// What several outboxes depend on.
#[derive(PartialEq, Eq)]
enum Origin {
    /// A server's address, or else a kind of broker.
    Server(String),
    /// The processes that run the outboxes. When one stops or starts, every outbox has this code.
    Relays(Code),
}

impl Origin {
    /// Returns `None` if the problem is that of one outbox only.
    fn of(problem: &Problem) -> Option<Self> {
        match problem.code {
            Code::BrokerUnavailable | Code::IntakeFailing => server_in(&problem.cause).map(Self::Server),
            Code::NoRelay | Code::RelayLate | Code::Rebalancing => Some(Self::Relays(problem.code)),
            _ => None,
        }
    }
}

/// Returns the first `host:port` in an error, or else the first broker that it names. Relays store their errors only as
/// text, and a publisher words an outage differently from a subscriber.
fn server_in(cause: &str) -> Option<String> {
    let cause = cause.to_lowercase();
    let pieces = cause.split([' ', '/', '`', ',', ';', '(', ')']);
    let words: Vec<&str> = pieces.map(|piece| piece.trim_matches(|c| ":[]".contains(c))).collect();

    let is_address = |word: &str| word.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = words.iter().copied().find(|word| is_address(word));
    let broker = words.iter().copied().find(|word| BROKERS.contains(word));
    address.or(broker).map(str::to_owned)
}

/// Names what a group affects, as in "consumer billing" or "route orders of eu". Default names are left out.
pub(super) fn part(Group { problem, outboxes }: &Group) -> Option<String> {
    let outbox = problem.scope.outbox.as_deref();
    // The route of a destination's queue can have the name of that queue.
    let route = problem.chosen_route().filter(|route| Some(*route) != outbox);

    let owner = match (problem.consumer(), outbox) {
        (Some(consumer), _) => Some(format!("consumer {}", consumer.name)),
        (None, Some(DEFAULT_OUTBOX)) if route.is_some() => None,
        (None, Some(DEFAULT_OUTBOX)) => Some("the outbox".to_owned()),
        (None, name) => name.map(str::to_owned),
    };
    let part = match (route, owner) {
        (Some(route), Some(owner)) => Some(format!("route {route} of {owner}")),
        (Some(route), None) => Some(format!("route {route}")),
        (None, owner) => owner,
    };

    match (outboxes.len(), part) {
        (0 | 1, part) => part,
        (count, Some(part)) => Some(format!("{count} outboxes, such as {part}")),
        (count, None) => Some(format!("{count} outboxes")),
    }
}

/// Joins names as in "a, b and c".
fn enumerate(mut names: Vec<String>) -> String {
    if names.len() > MAX_NAMES {
        let rest = names.split_off(MAX_NAMES - 1);
        names.push(format!("{} more", rest.len()));
    }

    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

fn first_clause(cause: &str) -> &str {
    let end = CLAUSE_ENDS.into_iter().filter_map(|separator| cause.find(separator)).min();
    &cause[..end.unwrap_or(cause.len())]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::problems::Subject;

    const REFUSED: &str = "can't connect to nats at 127.0.0.1:4222: refused";

    fn in_outbox(outbox: &str, code: Code, cause: &str) -> Problem {
        let mut problem = Problem::new(code, cause);
        problem.scope.outbox = Some(outbox.to_owned());
        problem.subject = Subject::of_consumer_schema(outbox).map(Arc::new);
        problem
    }

    fn outage(route: &str, cause: &str) -> Problem {
        in_outbox("outbox", Code::BrokerUnavailable, cause).on_route(route)
    }

    fn notices(problems: &[Problem]) -> Vec<String> {
        let incidents = Incident::all(problems);
        incidents.iter().map(|incident| format!("{} | {}", incident.title(), incident.sentence(problems))).collect()
    }

    #[test]
    fn broker_that_is_down_for_a_route_and_two_consumers_is_one_incident() {
        let at_source = format!("broker: {REFUSED}");
        let problems = [
            outage("events", REFUSED),
            in_outbox("consumer_billing", Code::IntakeFailing, &at_source),
            in_outbox("consumer_mail", Code::IntakeFailing, &at_source),
        ];

        let expected = format!("Broker unavailable | {REFUSED} (route events, consumer billing and consumer mail)");
        assert_eq!(notices(&problems), [expected]);
    }

    #[test]
    fn other_servers_and_each_parts_own_events_stay_apart() {
        let problems = [
            outage("events", REFUSED),
            outage("audit", "can't connect to nats at 127.0.0.1:4223: refused"),
            outage("journal", "the disk is full"),
            outage("archive", "the disk is full"),
            in_outbox("consumer_billing", Code::DeadLetters, "1 event could not be delivered"),
            in_outbox("consumer_mail", Code::DeadLetters, "1 event could not be delivered"),
        ];

        assert_eq!(Incident::all(&problems).len(), problems.len());
    }

    #[test]
    fn every_relay_that_has_lost_the_broker_is_named() {
        let problems = ["a", "b"].map(|relay| outage("events", REFUSED).on_relay(relay));

        assert_eq!(
            notices(&problems),
            [format!("Destination unavailable | {REFUSED} (route events, on relays a and b)")]
        );
    }

    #[test]
    fn sentence_has_no_default_name_and_no_advice() {
        let problems = [
            in_outbox("consumer_billing", Code::BrokerUnavailable, "503").on_route("default").on_relay("billing"),
            in_outbox("outbox", Code::DatabaseError, "not migrated; run `outbox-relay migrate up`"),
        ];

        let expected = ["Handler is down | 503 (consumer billing)", "Database error | not migrated (the outbox)"];
        assert_eq!(notices(&problems), expected);
    }

    #[test]
    fn server_is_an_address_or_else_a_broker() {
        for (cause, expected) in [
            (REFUSED, Some("127.0.0.1:4222")),
            ("http://billing:8080 returned 503", Some("billing:8080")),
            ("no connection to kafka: could not connect to any of [kafka-1:9092]; last error", Some("kafka-1:9092")),
            ("cannot connect to Redis: refused", Some("redis")),
            ("broker: redis stream `a`, group `b`: refused", Some("redis")),
            ("timeout: 5", None),
        ] {
            assert_eq!(server_in(cause).as_deref(), expected, "{cause}");
        }
    }

    #[test]
    fn long_list_of_names_is_cut() {
        assert_eq!(enumerate(["a", "b", "c", "d", "e"].map(str::to_owned).to_vec()), "a, b, c and 2 more");
    }
}
