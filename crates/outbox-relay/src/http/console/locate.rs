//! Finds out where one event is in a whole service. `places.rs` renders the result.
//!
//! An event starts in the application's outbox, or a consumer's local queue. A relay delivers it from there to each
//! destination of its route, or first copies it into the destination's queue.
//!
//! Each origin and destination is a [`Place`], and a [`Standing`] is what is known about the event there. Origins and
//! queues are searched. A destination that holds no copy of the event has nothing to find, so its standing is inferred
//! from that of its origin.
//!
//! The futures of the searches are large, so they are boxed.

use std::time::SystemTime;

use outbox_core::EventId;

use super::{names, outboxes};
use crate::admin::events::Event;
use crate::admin::routes::{Destination, Route};
use crate::http::directory::{Outbox, OutboxKind};
use crate::http::outbox_reader::OutboxReader;

/// Returns each origin, followed by its destinations. The outbox in `known` is not searched again.
pub(super) async fn places(reader: &mut OutboxReader<'_>, id: EventId, known: Option<KnownResult<'_>>) -> Vec<Place> {
    let origins = reader.directory().top_level_outboxes();
    let mut search = Search { reader, id, known };

    let mut places = Vec::new();
    for origin_outbox in origins {
        // Search the origin before its queues. In the other order, an event that moves into a queue between the two
        // searches would be missed by both.
        let mut origin = Box::pin(search.in_origin(origin_outbox)).await;
        let queues = search.in_queues_of(origin_outbox).await;

        // An event that is in a queue must have come from the origin.
        if origin.is_absent() && queues.iter().any(Place::has_record) {
            origin.standing = Standing::Passed;
        }

        let routes = search.routes_of(origin_outbox).await;
        origin.standing = origin.standing.with_routes(origin.kind, &routes);
        let destinations = destination_places(&origin, queues, &routes);

        places.push(origin);
        places.extend(destinations);
    }
    places
}

/// An outbox that the caller has already searched, and the result.
#[derive(Clone, Copy)]
pub(super) struct KnownResult<'a> {
    pub(super) outbox: &'a Outbox,
    pub(super) standing: &'a Standing,
}

/// Somewhere that the event can be.
pub(super) struct Place {
    pub(super) name: String,
    pub(super) kind: PlaceKind,
    /// The URL path of its pages, relative to the console's root. `None` if it has no pages of its own.
    pub(super) path: Option<String>,
    pub(super) standing: Standing,
}

impl Place {
    pub(super) fn event(&self) -> Option<&Event> {
        if let Standing::Stored(event) = &self.standing { Some(event) } else { None }
    }

    /// Whether this place itself has evidence of the event, as opposed to an inferred standing.
    pub(super) const fn has_record(&self) -> bool {
        matches!(self.standing, Standing::Stored(_) | Standing::Received { .. })
    }

    pub(super) const fn is_unknown(&self) -> bool {
        matches!(self.standing, Standing::Unknown(_))
    }

    const fn is_absent(&self) -> bool {
        matches!(self.standing, Standing::Absent)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PlaceKind {
    Outbox,
    Consumer,
    /// A destination without a queue.
    Destination,
    Queue,
}

/// What is known about the event at one place.
#[derive(Clone)]
pub(super) enum Standing {
    /// The place's tables hold the event, in any state.
    Stored(Box<Event>),
    /// A consumer received it `at` this time, and no longer holds it. If the consumer `has_history`, that would have
    /// the event if it had been handled recently.
    Received { at: SystemTime, has_history: bool },
    /// A consumer has not received it, and is not running.
    ConsumerStopped,
    /// The origin's history of published events has it, so this destination, which has no queue, has acknowledged it.
    Acknowledged,
    /// It has passed through this place, and has left no record.
    Passed,
    /// It is still in the origin, which does not record the destinations that already have it. `is_failing` is whether
    /// this destination is down.
    Unconfirmed { is_failing: bool },
    /// The search found nothing.
    Absent,
    /// The search failed, for this reason.
    Unknown(String),
}

impl Standing {
    /// Adds what the routes of an origin show about it.
    fn with_routes(self, kind: PlaceKind, routes: &[Route]) -> Self {
        let is_running = routes.iter().any(|route| route.relays > 0);
        let has_history = routes.iter().any(|route| route.keeps_history == Some(true));

        match self {
            Self::Absent if kind == PlaceKind::Consumer && !is_running => Self::ConsumerStopped,
            Self::Received { at, .. } => Self::Received { at, has_history },
            other => other,
        }
    }
}

/// The search for one event.
struct Search<'a, 'directory> {
    reader: &'a mut OutboxReader<'directory>,
    id: EventId,
    known: Option<KnownResult<'a>>,
}

impl Search<'_, '_> {
    /// Searches an origin. If a consumer does not hold the event, this also looks in its inbox, which still has the ID
    /// after the event has been handled.
    async fn in_origin(&mut self, outbox: &Outbox) -> Place {
        let place = self.in_outbox(outbox).await;

        // A console that serves a single outbox is not told whether that outbox is a consumer's.
        let may_have_inbox = place.kind == PlaceKind::Consumer || self.reader.directory().is_single();
        if place.is_absent() && may_have_inbox { self.look_in_inbox(outbox, place).await } else { place }
    }

    /// Updates the `place` of an origin that does not hold the event with what its inbox says, if it has one.
    async fn look_in_inbox(&mut self, outbox: &Outbox, place: Place) -> Place {
        let id = self.id;
        let receipt = self.reader.read_with_timeout(outbox, move |admin| Box::pin(admin.find_receipt_time(id))).await;

        let received_at = match receipt {
            Ok(Some(received_at)) => received_at,
            Ok(None) => return place,
            Err(error) if place.kind == PlaceKind::Consumer => {
                return Place { standing: Standing::Unknown(error.message), ..place };
            }
            // The outbox is not known to be a consumer's, so it may well have no inbox to read.
            Err(_) => return place,
        };

        // The event may have arrived just after the first search. It has left the queue only if it is still absent.
        let standing = match self.read_standing(outbox).await {
            Standing::Absent => Standing::Received { at: received_at, has_history: false },
            other => other,
        };

        // Only a consumer has an inbox, so the kind is now certain.
        Place { kind: PlaceKind::Consumer, standing, ..place }
    }

    /// Returns no routes if they cannot be read. The places are then shown without the destinations that have no queue.
    async fn routes_of(&mut self, origin: &Outbox) -> Vec<Route> {
        match self.reader.read_with_timeout(origin, |admin| Box::pin(admin.list_routes_without_backlog())).await {
            Ok(list) => list.items,
            Err(_) => Vec::new(),
        }
    }

    /// Searches the queues of an origin. A queue that is no longer active is listed only if it holds the event.
    async fn in_queues_of(&mut self, origin: &Outbox) -> Vec<Place> {
        let queues = self.reader.list_queues(origin).await;

        let mut places = Vec::new();
        for queue in &queues.active {
            places.push(self.in_outbox(queue).await);
        }
        for queue in &queues.former {
            let place = self.in_outbox(queue).await;
            if place.event().is_some() {
                places.push(place);
            }
        }
        places
    }

    /// Searches the tables of one outbox, unless the caller already has.
    async fn in_outbox(&mut self, outbox: &Outbox) -> Place {
        let standing = match self.known {
            Some(known) if known.outbox.is_same_as(outbox) => known.standing.clone(),
            _ => self.read_standing(outbox).await,
        };

        let kind = match outbox.kind {
            OutboxKind::Main => PlaceKind::Outbox,
            OutboxKind::Queue(_) => PlaceKind::Queue,
            OutboxKind::Consumer => PlaceKind::Consumer,
        };
        let path = outboxes::base_path_of(self.reader.directory(), outbox);
        Place { name: names::outbox(self.reader.directory(), outbox), kind, path, standing }
    }

    async fn read_standing(&mut self, outbox: &Outbox) -> Standing {
        let id = self.id;
        match self.reader.read_with_timeout(outbox, move |admin| Box::pin(admin.find_event_summary(id))).await {
            Ok(Some(event)) => Standing::Stored(Box::new(event)),
            Ok(None) => Standing::Absent,
            Err(error) => Standing::Unknown(error.message),
        }
    }
}

/// Returns a place for each named destination of the event's route. Only a route that fans out has such destinations,
/// so a route's single destination gets no place.
///
/// `queues` are the origin's queues, which have already been searched. If the route or its destinations are not known,
/// the result is just `queues`.
fn destination_places(origin: &Place, mut queues: Vec<Place>, routes: &[Route]) -> Vec<Place> {
    let Some(route) = event_route(origin, &queues, routes) else { return queues };

    // Only a running relay reports where a route publishes to.
    let are_destinations_known = !route.destinations.is_empty();
    if !are_destinations_known {
        return queues;
    }

    let mut places = Vec::new();
    for destination in &route.fan_out {
        // Take the destination's queue out of `queues`, if it has one.
        let mut place = match queues.iter().position(|queue| queue.name == destination.name) {
            Some(position) => queues.remove(position),
            None => Place {
                name: destination.name.clone(),
                kind: PlaceKind::Destination,
                path: None,
                standing: Standing::Absent,
            },
        };
        if place.is_absent() {
            place.standing = inferred_standing(&origin.standing, destination, place.kind);
        }
        places.push(place);
    }

    // The remaining queues are not on the event's route. One can still hold the event, if the routes have changed since
    // the event was copied.
    places.extend(queues.into_iter().filter(Place::has_record));
    places
}

/// Returns the event's route. If the event has left the outbox, that is the route of a queue that has it.
fn event_route<'a>(origin: &Place, queues: &[Place], routes: &'a [Route]) -> Option<&'a Route> {
    if let Some(event) = origin.event() {
        let name = event.route.as_ref()?;
        return routes.iter().find(|route| route.name == *name);
    }

    routes.iter().find(|route| queues.iter().any(|queue| queue.has_record() && route.fans_out_to(&queue.name)))
}

/// Infers the standing at a destination that holds no copy of the event, from the standing at its origin.
fn inferred_standing(origin: &Standing, destination: &Destination, kind: PlaceKind) -> Standing {
    match origin {
        // `waiting` is set until the event has been published. After that, a stored event is in the history.
        Standing::Stored(event) if event.waiting.is_some() => {
            Standing::Unconfirmed { is_failing: destination.is_down() }
        }
        Standing::Stored(_) if kind == PlaceKind::Destination => Standing::Acknowledged,
        // The event has been copied into this queue, which no longer has it.
        Standing::Stored(_) => Standing::Passed,
        Standing::Unknown(_) => Standing::Unknown("It may still be in the outbox".to_owned()),
        // The event is no longer in the origin.
        Standing::Absent | Standing::ConsumerStopped | Standing::Passed | Standing::Received { .. } => Standing::Passed,
        // An origin never has these standings.
        Standing::Acknowledged | Standing::Unconfirmed { .. } => Standing::Passed,
    }
}
