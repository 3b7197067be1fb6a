//! Validates the routes of a relay, each on its own and together.

use std::fmt;
use std::sync::Arc;

use outbox_core::{InvalidRoutes, Publisher, Routes};

use crate::{ConfigError, RouteConfig};

/// Validates each configuration with its publisher, and returns their routes in order, or all errors.
pub(crate) fn check(added: &[(&RouteConfig, &Arc<dyn Publisher>)]) -> Result<Routes, Vec<RouteError>> {
    let mut errors = Vec::new();
    for (index, &(config, publisher)) in added.iter().enumerate() {
        if let Err(invalid) = config.validate() {
            errors.extend(invalid.into_iter().map(|error| RouteError { route: Some(index), error }));
        }
        if let Err(error) = config.check_publisher(publisher.as_ref()) {
            errors.push(RouteError { route: Some(index), error: ConfigError::new("publish_timeout", error.problem) });
        }
    }

    let routes = Routes::new(added.iter().map(|(config, _)| (&config.name, config.filter.clone())));
    if let Err(invalid) = &routes {
        for error in invalid {
            let field = if matches!(error, InvalidRoutes::Name { .. }) { "name" } else { "match" };
            errors.push(RouteError { route: error.route(), error: ConfigError::new(field, error.to_string()) });
        }
    }

    match routes {
        Ok(routes) if errors.is_empty() => Ok(routes),
        _ => Err(errors),
    }
}

/// A configuration error in one route or in the route list.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteError {
    /// The zero-based route index, or `None` if the error concerns the whole list.
    pub route: Option<usize>,
    /// The invalid setting and the reason.
    pub error: ConfigError,
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.route {
            Some(route) => write!(f, "route[{route}].{}", self.error),
            None => write!(f, "route: {}", self.error.problem),
        }
    }
}

impl std::error::Error for RouteError {}
