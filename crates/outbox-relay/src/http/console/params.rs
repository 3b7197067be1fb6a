//! The query and form parameters of the console's pages. They hold all of a page's state, so every view has a link.
//!
//! [`Params`] has two uses. As an axum extractor, it holds the validated parameters of a request. As a builder, it
//! makes links: `Params::of("route", "a").with("state", "dead").url("events")` is `events?route=a&state=dead`.
//!
//! The error of a fallible method is the [`Page`] that explains it, which a handler returns with `?`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use axum::extract::{FromRequest, Request};
use outbox_core::EventId;

use super::layout::Page;
use crate::admin::escape::excerpt;
use crate::admin::failure::problem::InvalidInput;
use crate::admin::{EventQuery, Filter};
use crate::http::api::read_body;

pub(super) const PAGE_SIZE: u32 = 50;

/// The parameters that select events, each as its key and its label.
pub(super) const FILTERS: [(&str, &str); 12] = [
    ("event_id", "Event id"),
    ("short_id", "Event id ends with"),
    ("route", "Route"),
    ("unrouted", "Unrouted"),
    ("aggregate_type", "Aggregate type"),
    ("aggregate_id", "Aggregate id"),
    ("event_type", "Event type"),
    ("since", "Since"),
    ("before", "Before"),
    ("kind", "Error kind"),
    ("error", "Error"),
    ("error_pattern", "Error pattern"),
];

/// The event IDs of the checked rows. It may be repeated, and is kept as one comma-separated list.
pub(super) const SELECTED: &str = "selected";

/// Marks a request whose filters were typed, and so may have stray white space. Those in a link are exact.
pub(super) const TYPED: &str = "typed";

/// The keys of all parameters that are not [`FILTERS`].
const OTHERS: [&str; 19] = [
    // Searching and paging.
    "q",      // The text in the search box.
    "state",  // The state of the events to list.
    "cursor", // Where a search for events continues.
    "after",  // Where any other list, or a change, continues.
    TYPED,
    "at", // Where an event is stored, to save a search.
    // Starting a change.
    "action", // Its name, such as `redrive`.
    SELECTED,
    "reason", // For the audit log.
    "new_id", // Whether events that are sent again get new IDs.
    "form",   // Identifies the confirmation form, so that it is applied once.
    // The progress of a change.
    "total",       // The number of events to change.
    "done",        // The number changed so far.
    "skipped",     // The number skipped as invalid so far.
    "rejection",   // Why the last of those was skipped.
    "not_reached", // Where copies may remain, one place on each line.
    // Signing in.
    "name",  // The user's name.
    "token", // The user's token.
    "next",  // The page to open afterwards.
];

/// The parameters of a request, or those of a link that is being built.
#[derive(Debug, Clone, Default)]
pub(super) struct Params {
    values: BTreeMap<&'static str, String>,
}

impl<S: Sync> FromRequest<S> for Params {
    type Rejection = Page;

    /// Reads the query string, and then the body of a form.
    async fn from_request(request: Request, _: &S) -> Result<Self, Page> {
        let (head, body) = request.into_parts();
        let query = head.uri.query().unwrap_or_default();
        let form = read_body(body).await?;

        let mut params = Self::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()).chain(form_urlencoded::parse(&form)) {
            params.add(&name, &value)?;
        }

        if params.values.remove(TYPED).is_some() {
            params.trim_filters();
        }
        Ok(params)
    }
}

impl Params {
    pub(super) fn of(key: &'static str, value: impl Display) -> Self {
        Self::default().with(key, value)
    }

    /// Returns a copy in which `key` has this value.
    pub(super) fn with(&self, key: &'static str, value: impl Display) -> Self {
        let mut params = self.clone();
        params.values.insert(key, value.to_string());
        params
    }

    pub(super) fn without(&self, key: &str) -> Self {
        let mut params = self.clone();
        params.values.remove(key);
        params
    }

    /// A copy that keeps only the [`FILTERS`].
    pub(super) fn only_filters(&self) -> Self {
        let mut params = self.clone();
        params.values.retain(|key, _| is_filter(key));
        params
    }

    pub(super) fn is_filtered(&self) -> bool {
        self.values.keys().any(|key| is_filter(key))
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// Like [`get`](Self::get), but returns a copy.
    pub(super) fn get_owned(&self, key: &str) -> Option<String> {
        self.values.get(key).cloned()
    }

    pub(super) fn parse<T: FromStr<Err: Display>>(&self, key: &str) -> Result<Option<T>, Page> {
        match self.get(key) {
            Some(text) => Ok(Some(parse_value(key, text)?)),
            None => Ok(None),
        }
    }

    pub(super) fn require<T: FromStr<Err: Display>>(&self, key: &str) -> Result<T, Page> {
        self.parse(key)?.ok_or_else(|| InvalidInput::new(key, "is missing").into())
    }

    /// Returns a link to `page` with these parameters.
    pub(super) fn url(&self, page: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.values).finish();
        if query.is_empty() { page.to_owned() } else { format!("{page}?{query}") }
    }

    /// Converts the parameters to the filter that selects events in the admin service.
    pub(super) fn to_filter(&self) -> Result<Filter, Page> {
        Ok(Filter {
            event_ids: self.event_ids()?,
            short_id: self.get_owned("short_id"),
            route: self.get_owned("route"),
            unrouted: self.parse("unrouted")?.unwrap_or(false),
            error_pattern: self.get_owned("error_pattern"),
            aggregate_types: Vec::from_iter(self.get_owned("aggregate_type")),
            aggregate_id: self.get_owned("aggregate_id"),
            event_types: Vec::from_iter(self.get_owned("event_type")),
            kind: self.get_owned("kind"),
            error: self.get_owned("error"),
            since: self.get_owned("since"),
            before: self.get_owned("before"),
            ..Filter::default()
        })
    }

    /// Converts the parameters to a search for one page of events.
    pub(super) fn to_query(&self) -> Result<EventQuery, Page> {
        Ok(EventQuery {
            filter: self.to_filter()?,
            state: self.get_owned("state"),
            cursor: self.get_owned("cursor"),
            limit: PAGE_SIZE,
        })
    }

    /// Returns the IDs of the checked rows, or else the one in `event_id`.
    fn event_ids(&self) -> Result<Vec<EventId>, Page> {
        match self.get(SELECTED) {
            // An empty selection must not fall back to the other filters, which may match everything.
            Some("") => Err(InvalidInput::new(SELECTED, "no event is selected; check at least one row").into()),
            Some(list) => list.split(',').map(|id| parse_value(SELECTED, id)).collect(),
            None => match self.parse::<EventId>("event_id")? {
                Some(id) => Ok(vec![id]),
                None => Ok(Vec::new()),
            },
        }
    }

    /// Adds one parameter of a request.
    fn add(&mut self, name: &str, value: &str) -> Result<(), InvalidInput> {
        // Ignoring a misspelled filter would select more events than intended.
        let key = known_key(name).ok_or_else(|| InvalidInput::new(excerpt(name), "unknown parameter"))?;
        if value.contains('\0') {
            return Err(InvalidInput::new(key, "contains a NUL character"));
        }

        if key == SELECTED {
            self.add_selected(value);
            return Ok(());
        }

        // Ignore empty values, because forms submit their blank fields. `error` and `error_pattern` are the exception:
        // they come only from links, and can select events whose error text is empty.
        let value = if key == "reason" { value.trim() } else { value };
        if value.is_empty() && !is_error_text(key) {
            return Ok(());
        }

        match self.values.insert(key, value.to_owned()) {
            Some(_) => Err(InvalidInput::new(key, "duplicate parameter")),
            None => Ok(()),
        }
    }

    /// Removes the white space around the filters that can be typed, and those that have nothing else.
    fn trim_filters(&mut self) {
        self.values.retain(|key, value| {
            if !is_filter(key) || is_error_text(key) {
                return true;
            }
            *value = value.trim().to_owned();
            !value.is_empty()
        });
    }

    /// Appends an ID to the comma-separated selection.
    ///
    /// The selection form always sends one empty value too. That creates the list without adding to it, so that
    /// [`event_ids`](Self::event_ids) can tell "no row is checked" from "the request has no selection".
    fn add_selected(&mut self, id: &str) {
        let list = self.values.entry(SELECTED).or_default();
        if !list.is_empty() && !id.is_empty() {
            list.push(',');
        }
        list.push_str(id);
    }
}

fn is_filter(key: &str) -> bool {
    FILTERS.iter().any(|(filter, _label)| *filter == key)
}

fn is_error_text(key: &str) -> bool {
    matches!(key, "error" | "error_pattern")
}

fn known_key(name: &str) -> Option<&'static str> {
    let filters = FILTERS.into_iter().map(|(key, _label)| key);
    filters.chain(OTHERS).find(|key| *key == name)
}

fn parse_value<T: FromStr<Err: Display>>(key: &str, text: &str) -> Result<T, Page> {
    text.parse().map_err(|error: T::Err| InvalidInput::new(key, error.to_string()).into())
}
