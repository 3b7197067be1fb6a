//! What the other `outbox-*` crates and `#[derive(Event)]` need of this one. Any release may change these items.

// Derived code names these through this crate, because the user's crate may rename its serde dependency.
pub use serde::{Deserialize, Serialize};

pub use crate::address::{
    STDOUT_ADDRESS, SubscriptionAddress, address_difference, broker_address, fan_out_address, is_in_process,
    without_webhook_path,
};
pub use crate::events::headers::add_headers;
pub use crate::percent::{has_slash_in_login, runs_into_option};
pub use crate::publishing::causes::{causes, join_causes, panic_text};
pub use crate::publishing::json_object::{write_batch_element, write_json_object};
pub use crate::publishing::publisher::unsafe_settings;
pub use crate::publishing::receivers::{Presence, Receivers, unroutable};
pub use crate::publishing::template::{
    TemplateSample, find_placeholder, mark_route_headers, route_headers, template_samples,
};
pub use crate::publishing::topic_escape::push_escaped;
pub use crate::store::lease_state::LeaseState;
pub use crate::subscribing::decode::field::{Field, OneWayField};
pub use crate::subscribing::decode::json::decode_json;
pub use crate::subscribing::unknown_aggregate::{ANY_AGGREGATE, INVALID_NAME, UNDECODABLE, has_unknown_aggregate};
