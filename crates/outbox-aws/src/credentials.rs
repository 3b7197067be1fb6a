//! Caches a client's credentials until they expire, or until the service refuses a request.
//!
//! The SDK's own cache keeps a key that was revoked for up to 15 minutes, or until its expiry.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use aws_smithy_runtime::client::identity::IdentityCache;
use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::identity::{
    IdentityFuture, ResolveCachedIdentity, SharedIdentityCache, SharedIdentityResolver,
};
use aws_smithy_runtime_api::client::interceptors::Intercept;
use aws_smithy_runtime_api::client::interceptors::context::BeforeDeserializationInterceptorContextRef;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::config_bag::ConfigBag;

/// Refusals empty the cache at most this often, because loading credentials can take a request or a process.
const MIN_AGE: Duration = Duration::from_secs(5);

/// Install it as both the identity cache and an interceptor of a client.
#[derive(Debug, Clone, Default)]
pub struct CredentialsCache(Arc<Mutex<Generation>>);

#[derive(Debug)]
struct Generation {
    cache: SharedIdentityCache,
    created: Instant,
}

impl Default for Generation {
    fn default() -> Self {
        Self { cache: IdentityCache::lazy().build(), created: Instant::now() }
    }
}

impl CredentialsCache {
    fn generation(&self) -> MutexGuard<'_, Generation> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResolveCachedIdentity for CredentialsCache {
    fn resolve_cached_identity<'a>(
        &'a self,
        resolver: SharedIdentityResolver,
        components: &'a RuntimeComponents,
        config: &'a ConfigBag,
    ) -> IdentityFuture<'a> {
        let cache = self.generation().cache.clone();
        IdentityFuture::new(async move { cache.resolve_cached_identity(resolver, components, config).await })
    }
}

impl Intercept for CredentialsCache {
    fn name(&self) -> &'static str {
        "CredentialsCache"
    }

    fn read_after_transmit(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        // The services refuse credentials with many codes, and with status 400 as well as 403.
        if context.response().status().is_client_error() {
            let mut generation = self.generation();
            if generation.created.elapsed() >= MIN_AGE {
                *generation = Generation::default();
            }
        }
        Ok(())
    }
}
