//! What the other `outbox-*` crates and `#[derive(Event)]` need of this one. Any release may change these items.

// Derived code names these through this crate, because the user's crate may rename its serde dependency.
pub use serde::{Deserialize, Serialize};

pub use crate::address::{
    STDOUT_ADDRESS, SubscriptionAddress, address_difference, broker_address, fan_out_address, is_in_process,
    without_webhook_path,
};
pub use crate::causes::{causes, join_causes, panic_text};
pub use crate::decode::field::{Field, OneWayField};
pub use crate::decode::json::decode_json;
pub use crate::headers::add_headers;
pub use crate::json_object::{write_batch_element, write_json_object};
pub use crate::lease_state::LeaseState;
pub use crate::percent::{has_slash_in_login, runs_into_option};
pub use crate::publisher::unsafe_settings;
pub use crate::receivers::{Presence, Receivers, unroutable};
pub use crate::template::{TemplateSample, find_placeholder, mark_route_headers, route_headers, template_samples};
pub use crate::topic_escape::push_escaped;
pub use crate::unknown_aggregate::{ANY_AGGREGATE, INVALID_NAME, UNDECODABLE, has_unknown_aggregate};
