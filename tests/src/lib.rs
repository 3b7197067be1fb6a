//! End-to-end tests of the outbox, with relay processes, real servers and injected faults. This library is empty: the
//! tests are in `it/` and the benchmarks in `src/bin/bench/`.
