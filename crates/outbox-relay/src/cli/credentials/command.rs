//! Runs `database.password_command`.
//!
//! Errors quote neither the command nor its output, because both may contain secrets.
//!
//! The command must print one line of up to 65,535 bytes, and exit with status 0. Its standard error is discarded. Its
//! password takes precedence over `PGPASSWORD` and the password file.

use std::process::Stdio;

use outbox_pg::{Login, PasswordSource};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

/// The longest authentication token that PostgreSQL accepts (`PG_MAX_AUTH_TOKEN_LENGTH`).
const MAX_OUTPUT_BYTES: u64 = 65_535;

/// Returns a password source that runs the command. `PasswordSource` itself caches the password and applies the
/// timeout.
pub(crate) fn password_command(words: Vec<String>) -> PasswordSource {
    let source = PasswordSource::new(move |login: Login| fetch(words.clone(), login));
    source.with_name("database.password_command")
}

async fn fetch(words: Vec<String>, login: Login) -> Result<String, String> {
    let port = login.port.to_string();
    let variables = [("PGHOST", login.host.as_str()), ("PGPORT", port.as_str()), ("PGUSER", login.user.as_str())];
    run(&words, variables).await
}

/// Returns the line that the program prints. Dropping the future kills the program.
async fn run(words: &[String], variables: [(&str, &str); 3]) -> Result<String, String> {
    let (program, arguments) = words.split_first().ok_or("names no program")?;
    let mut child = Command::new(program)
        .args(arguments)
        .envs(variables)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| format!("cannot start the program: {error}"))?;

    // Read one byte more than is allowed, to notice output that is too long.
    let mut stdout = child.stdout.take().ok_or("has no standard output")?.take(MAX_OUTPUT_BYTES + 1);
    let mut output = Vec::new();
    stdout.read_to_end(&mut output).await.map_err(|error| format!("cannot read the output: {error}"))?;
    if stdout.limit() == 0 {
        return Err(format!("printed more than {MAX_OUTPUT_BYTES} bytes"));
    }

    let status = child.wait().await.map_err(|error| format!("cannot wait for the program: {error}"))?;
    if !status.success() {
        return Err(format!("failed ({status}); run it as the relay's user to see its error output"));
    }

    parse_password(&output)
}

fn parse_password(output: &[u8]) -> Result<String, String> {
    let text = outbox_tls::text::decode(output).map_err(|error| format!("cannot read the output: {error}"))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.contains(char::is_control) {
        return Err("must print the password as one line, and nothing else".to_owned());
    }
    Ok(password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::run;

    async fn output(words: &[&str]) -> Result<String, String> {
        let words: Vec<String> = words.iter().copied().map(String::from).collect();
        run(&words, [("PGHOST", "db"), ("PGPORT", "1"), ("PGUSER", "relay")]).await
    }

    #[tokio::test]
    async fn password_command_gets_unexpanded_arguments_and_user_host_and_port_variables() {
        assert_eq!(output(&["echo", "$PGUSER; *"]).await.unwrap(), "$PGUSER; *");
        assert_eq!(output(&["sh", "-c", "echo $PGUSER@$PGHOST:$PGPORT"]).await.unwrap(), "relay@db:1");
    }

    #[tokio::test]
    async fn password_command_errors_state_the_cause_but_omit_the_command_line_and_its_output() {
        for (script, cause) in [
            ("echo s3cret; echo s3cret >&2; exit 3", "exit status: 3"),
            ("echo s3cret; echo s3cret", "one line"),
            ("true", "one line"),
            ("exec yes s3cret", "more than 65535 bytes"),
        ] {
            let error = output(&["sh", "-c", script]).await.unwrap_err();
            assert!(error.contains(cause) && !error.contains("s3cret"), "{script}: {error}");
        }
        let error = output(&["echo s3cret"]).await.unwrap_err();
        assert!(error.contains("cannot start") && !error.contains("s3cret"), "{error}");
    }
}
