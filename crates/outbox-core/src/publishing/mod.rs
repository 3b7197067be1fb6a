//! The contract of a publisher, and the parts that publishers share.

pub(crate) mod causes;
pub(crate) mod destination_stats;
pub(crate) mod error;
pub(crate) mod json_object;
pub(crate) mod placeholder;
pub(crate) mod provision;
pub(crate) mod publisher;
pub(crate) mod receivers;
pub(crate) mod template;
pub(crate) mod topic;
pub(crate) mod topic_escape;
