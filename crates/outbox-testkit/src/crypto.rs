//! A process-wide rustls crypto provider, as an application would install.

#![allow(deprecated, reason = "rustls 0.23.48 deprecates `ring` for its lack of post-quantum algorithms")]

use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::crypto::{CryptoProvider, GetRandomFailed, SecureRandom, ring};

static RANDOM_CALLS: AtomicUsize = AtomicUsize::new(0);

/// A handle to the installed provider that reports whether it was used.
#[derive(Debug)]
pub struct InstalledProvider(());

impl InstalledProvider {
    /// Installs `ring` with an instrumented random source, which every handshake calls.
    ///
    /// # Panics
    /// If a provider is already installed, which means that a library installed one implicitly.
    #[must_use]
    pub fn install() -> Self {
        let provider = CryptoProvider { secure_random: &CountingRandom, ..ring::default_provider() };
        assert!(provider.install_default().is_ok(), "a process-wide crypto provider is already installed");
        Self(())
    }

    /// Whether the provider has been used.
    #[must_use]
    pub fn was_used(&self) -> bool {
        RANDOM_CALLS.load(Ordering::Relaxed) > 0
    }
}

#[derive(Debug)]
struct CountingRandom;

impl SecureRandom for CountingRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        RANDOM_CALLS.fetch_add(1, Ordering::Relaxed);
        ring::default_provider().secure_random.fill(bytes)
    }
}
