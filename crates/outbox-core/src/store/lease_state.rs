//! The JSON that a relay stores with its lease, for operators and for the other relays.
//!
//! A relay rewrites this JSON each time that it renews the lease.
//!
//! It includes the relay's fault, if it cannot deliver. From the other relays' states, the store decides whether one
//! of them could deliver instead.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::store::condition::ascii_json;
use crate::{Condition, RouteReport};

/// The column `relays.condition`.
///
/// Crash detection matches it as text, so it has no white space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LeaseState {
    /// Where the relay sends the route's events. It is stored from the start of the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The marker that lets other relays detect a crash of this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub liveness: Option<String>,
    /// The route's latest report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub report: Option<RouteReport>,
    /// For one of many outboxes, how many other busy outboxes the relay's process has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rank: Option<u32>,
    /// The route's health.
    #[serde(flatten)]
    pub condition: Condition,
}

impl LeaseState {
    /// Serializes to ASCII JSON with shortened texts, so that no error text can fail a renewal in any encoding.
    #[must_use]
    pub fn into_json(mut self) -> String {
        self.condition = self.condition.shortened();
        self.report = self.report.as_ref().map(RouteReport::shortened);
        ascii_json(&self)
    }

    /// Parses JSON. A part that is unreadable, as a newer relay's may be, does not hide the others.
    #[must_use]
    pub fn from_json(json: &str) -> Self {
        let json: Value = serde_json::from_str(json).unwrap_or_default();

        Self {
            address: read_member(&json, "address"),
            liveness: read_member(&json, "liveness"),
            report: read_member(&json, "report"),
            rank: read_member(&json, "rank"),
            condition: Condition::deserialize(&json).unwrap_or_default(),
        }
    }

    /// Whether the relay reports that it cannot deliver.
    #[must_use]
    pub fn has_fault(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.fault.is_some())
    }
}

/// Returns a member of a JSON object, or `None` if it is missing or unreadable.
fn read_member<T: DeserializeOwned>(object: &Value, name: &str) -> Option<T> {
    T::deserialize(object.get(name)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = concat!(
        r#"{"destination":"0a1b","liveness":"7/1.5/8,9","report":{"destination":"nats","is_ordered":true,"#,
        r#""keeps_history":false,"published_per_minute":3,"locked":0,"paused_topics":[],"awaits_handler":false,"#,
        r#""can_deliver":false,"#,
        r#""fault":"refus\u00e9","has_yielded":true},"rank":2,"difference":null,"database_error":null,"breaker":"open","#,
        r#""destination_seconds":5,"destination_error":null,"paused_topics":0,"paused_topic":null,"listener_up":true}"#
    );

    #[test]
    fn released_form_states_no_address_and_is_otherwise_written_back_byte_for_byte() {
        let known = RELEASED.replace(r#""destination":"0a1b","#, "").replace(r#""awaits_handler":false,"#, "");
        assert_eq!(LeaseState::from_json(RELEASED).into_json(), known);
        assert_eq!(LeaseState::default().into_json(), ascii_json(&Condition::default()));
    }

    #[test]
    fn unreadable_part_does_not_hide_the_others() {
        let state = LeaseState::from_json(&RELEASED.replace("open", "melted"));
        assert!(state.has_fault());
        assert_eq!(state, LeaseState { condition: Condition::default(), ..LeaseState::from_json(RELEASED) });
        for json in ["", "null", "[]", "7"] {
            assert_eq!(LeaseState::from_json(json), LeaseState::default());
        }
    }
}
