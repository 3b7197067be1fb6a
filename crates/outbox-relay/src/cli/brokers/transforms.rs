//! The transforms that a custom binary applies to its routes.

use std::fmt;
use std::sync::Arc;

use outbox_core::Publisher;

use crate::Transform;
use crate::admin::failure::CommandError;
use crate::cli::settings::{InvalidInput, Settings};

type Wrap = Box<dyn Fn(Arc<dyn Publisher>) -> Transform + Send>;

/// Route names and their transforms, in the order in which events pass through them.
#[derive(Default)]
pub(crate) struct Transforms(Vec<(String, Wrap)>);

impl Transforms {
    pub(crate) fn add(&mut self, route: String, wrap: Wrap) {
        self.0.push((route, wrap));
    }

    pub(crate) fn first_route(&self) -> Option<&str> {
        self.0.first().map(|(route, _)| route.as_str())
    }

    /// Fails unless each transform names one route. Renaming a route would otherwise publish its events unchanged.
    pub(crate) fn check(&self, settings: &Settings) -> Result<(), CommandError> {
        for (name, _) in &self.0 {
            let (problem, remedy) = match settings.with_routes().filter(|outbox| outbox.has_route(name)).count() {
                0 => ("is not configured", format!("set `name = {name:?}` on a route")),
                1 => continue,
                _ => ("several outboxes have", "give the other routes different names".to_owned()),
            };
            let problem = InvalidInput::new("route", format!("this binary transforms route `{name}`, which {problem}"));
            return Err(CommandError::Config(vec![problem.remedy(remedy)]));
        }
        Ok(())
    }

    pub(crate) fn apply(&self, route: &str, publisher: Arc<dyn Publisher>) -> Arc<dyn Publisher> {
        let own = self.0.iter().filter(|(name, _)| name == route);
        own.rfold(publisher, |inner, (_, wrap)| Arc::new(wrap(inner)))
    }
}

impl fmt::Debug for Transforms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(route, _)| route)).finish()
    }
}
