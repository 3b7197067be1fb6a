//! Identifies a destination by a text that says where its events go.
//!
//! It is the broker's name and the values of some of its keys, separated by spaces. It has no credentials, so rotating
//! them does not change it. Queues and consumers store a hash of this text, so its form must never change.

/// The keys that earlier releases put into the identity of every broker, whether it had them or not.
const FIXED_SLOTS: [&str; 5] = ["url", "brokers", "queue_url", "exchange", "topic"];

/// The keys whose values make up the identity. Neither the variant nor the keys of a released broker may change.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DestinationKeys {
    /// The identity has just these values. `Listed(&["brokers", "topic"])` gives `"kafka host:9092 orders"`.
    Listed(&'static [&'static str]),
    /// The identity has all five [`FIXED_SLOTS`], and the unused ones are empty. `Padded(&["brokers", "topic"])` gives
    /// `"kafka  host:9092   orders"`.
    Padded(&'static [&'static str]),
}

/// Returns the identity of a destination. `value_of` returns the destination's value for a key.
pub(super) fn describe(broker: &str, keys: DestinationKeys, value_of: impl Fn(&str) -> Option<String>) -> String {
    let values: Vec<Option<String>> = match keys {
        DestinationKeys::Listed(keys) => keys.iter().map(|key| value_of(key)).collect(),
        DestinationKeys::Padded(used) => {
            FIXED_SLOTS.iter().map(|slot| if used.contains(slot) { value_of(slot) } else { None }).collect()
        }
    };

    let mut identity = broker.to_owned();
    for value in values {
        identity.push(' ');
        identity.push_str(without_credentials(&value.unwrap_or_default()));
    }
    identity
}

/// Removes a URL's query, and everything up to the `@` that ends its user name and password.
fn without_credentials(value: &str) -> &str {
    let address = value.split_once('?').map_or(value, |(address, _query)| address);
    address.rsplit_once('@').map_or(address, |(_credentials, rest)| rest)
}
