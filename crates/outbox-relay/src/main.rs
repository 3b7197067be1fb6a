//! The `outbox-relay` binary. All logic is in the library, so that other binaries can reuse it.

use std::process::ExitCode;

fn main() -> ExitCode {
    outbox_relay::cli::main()
}
