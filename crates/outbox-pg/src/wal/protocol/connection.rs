//! A replication connection: startup, authentication, simple queries and the stream of changes.
//!
//! After [`Connection::open`], the connection runs queries and replication commands one at a time.
//! [`Connection::start_stream`] switches it for good to the protocol's copy-both mode, in which the server sends
//! changes and the client sends status updates. The caller then alternates between [`Connection::read_socket`] and
//! [`Connection::next_stream_message`].
//!
//! See "Message Flow" and "Streaming Replication Protocol" in the PostgreSQL manual.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut as _, BytesMut};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::frontend;
use sqlx::postgres::PgConnectOptions;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::cursor::Cursor;
use super::frame::{COPY_DATA, Frame, Framer};
use super::response;
use super::transport::{self, Credentials, Transport};
use crate::db::row::SECONDS_1970_TO_2000;
use crate::wal::error::{CaptureError, Result};
use crate::wal::position::Lsn;

/// The startup parameters. They override role and database defaults that would change how values are printed, or
/// interrupt a long query such as the initial copy of a table.
const SETTINGS: [(&str, &str); 11] = [
    ("replication", "database"),
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("search_path", "pg_catalog"),
    ("row_security", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
];

// The tags of the server's messages. A tag is the first byte, which gives the message's type.
const AUTHENTICATION: u8 = b'R';
const COPY_BOTH_RESPONSE: u8 = b'W';
const DATA_ROW: u8 = b'D';
const ERROR_RESPONSE: u8 = b'E';
const NOTICE_RESPONSE: u8 = b'N';
const PARAMETER_STATUS: u8 = b'S';
const READY_FOR_QUERY: u8 = b'Z';
const ROW_DESCRIPTION: u8 = b'T';

/// The tag of the client's standby status update, within a `CopyData` message.
const STATUS_UPDATE: u8 = b'r';

/// The position with which a status update reports nothing. PostgreSQL calls it `InvalidXLogRecPtr`.
const NO_LSN: Lsn = Lsn(0);

// The kinds of authentication request.
const AUTH_OK: u32 = 0;
const AUTH_CLEARTEXT: u32 = 3;
const AUTH_MD5: u32 = 5;
const AUTH_SASL: u32 = 10;
const AUTH_SASL_CONTINUE: u32 = 11;
const AUTH_SASL_FINAL: u32 = 12;

/// A replication connection. It must be dropped after an error or a cancelled call. Only [`Connection::read_socket`] is
/// cancel safe.
pub(in crate::wal) struct Connection {
    transport: Box<dyn Transport>,
    /// Buffers the input, and splits it into messages (frames).
    framer: Framer,
    /// Encoded messages that `flush` has yet to send.
    output: BytesMut,
}

impl Connection {
    /// Connects. The server closes a stream whose client is silent for `sender_timeout`.
    pub(in crate::wal) async fn open(options: &PgConnectOptions, sender_timeout: Duration) -> Result<Self> {
        let credentials = Credentials::of(options);
        let transport = transport::open(options, &credentials).await?;
        let mut connection = Self { transport, framer: Framer::default(), output: BytesMut::new() };

        let user = options.get_username();
        let timeout = sender_timeout.as_millis().to_string();
        let parameters = [
            ("user", user),
            ("database", options.get_database().unwrap_or(user)),
            ("application_name", options.get_application_name().unwrap_or_default()),
            ("options", options.get_options().unwrap_or_default()),
            ("wal_sender_timeout", &timeout),
        ];
        frontend::startup_message(parameters.into_iter().chain(SETTINGS), &mut connection.output)?;
        connection.flush().await?;

        connection.authenticate(user, &credentials.password).await?;
        connection.read_until_tag(READY_FOR_QUERY).await?;
        Ok(connection)
    }

    /// Answers the server's requests until it accepts the login.
    async fn authenticate(&mut self, user: &str, password: &[u8]) -> Result<()> {
        // The state of the SCRAM exchange, from its first message until the server has proved that it knows the
        // password.
        let mut exchange: Option<ScramSha256> = None;
        loop {
            let frame = self.read_frame().await?;
            if frame.tag != AUTHENTICATION {
                return Err(CaptureError::protocol("expected an authentication request"));
            }

            let mut request = Cursor::new(&frame.body);
            // While an exchange is open, only its next steps are accepted. Otherwise a false server could skip its
            // proof by sending `AUTH_OK` early.
            match (request.u32()?, exchange.take()) {
                (AUTH_OK, None) => return Ok(()),
                (AUTH_CLEARTEXT, None) => frontend::password_message(password, &mut self.output)?,
                (AUTH_MD5, None) => {
                    let hash = md5_hash(user.as_bytes(), password, request.array()?);
                    frontend::password_message(hash.as_bytes(), &mut self.output)?;
                }
                (AUTH_SASL, None) => {
                    let scram = ScramSha256::new(password, ChannelBinding::unsupported());
                    frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut self.output)?;
                    exchange = Some(scram);
                }
                (AUTH_SASL_CONTINUE, Some(mut scram)) => {
                    scram.update(request.rest())?;
                    frontend::sasl_response(scram.message(), &mut self.output)?;
                    exchange = Some(scram);
                }
                // This step ends the exchange, by not putting it back.
                (AUTH_SASL_FINAL, Some(mut scram)) => scram.finish(request.rest())?,
                (code, _) => return Err(CaptureError::protocol(&format!("unexpected authentication request {code}"))),
            }
            self.flush().await?;
        }
    }

    /// Runs statements and discards their rows.
    pub(in crate::wal) async fn execute(&mut self, sql: &str) -> Result<()> {
        self.send_query(sql).await?;
        while self.next_row().await?.is_some() {}
        Ok(())
    }

    /// Runs a query that returns one row of at least `N` columns, and returns its first `N` values. NULL becomes an
    /// empty string.
    pub(in crate::wal) async fn query_row<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        self.send_query(sql).await?;

        // Read to the end of the result, so that the connection is ready for the next query.
        let mut values = Vec::new();
        while let Some(row) = self.next_row().await? {
            values.extend(response::values(&row)?.iter().take(N).map(|value| value.unwrap_or_default().to_owned()));
        }

        // If the server sent no such row, or several, there are too few values or too many.
        values.try_into().map_err(|_| CaptureError::protocol("unexpected query result"))
    }

    /// Starts a query and returns its `RowDescription`. Call [`Connection::next_row`] until it returns `None`.
    pub(in crate::wal) async fn start_query(&mut self, sql: &str) -> Result<BytesMut> {
        self.send_query(sql).await?;
        self.read_until_tag(ROW_DESCRIPTION).await?.ok_or_else(|| CaptureError::protocol("missing row description"))
    }

    /// Returns the body of the next `DataRow`, or `None` at the end of the result.
    pub(in crate::wal) async fn next_row(&mut self) -> Result<Option<BytesMut>> {
        self.read_until_tag(DATA_ROW).await
    }

    /// Runs a command that switches the connection to streaming.
    pub(in crate::wal) async fn start_stream(&mut self, command: &str) -> Result<()> {
        self.send_query(command).await?;
        match self.read_until_tag(COPY_BOTH_RESPONSE).await? {
            Some(_) => Ok(()),
            None => Err(CaptureError::protocol("no stream started")),
        }
    }

    /// Returns the next stream message if it has already been read from the socket. Does not wait.
    ///
    /// `captured_prefix` is the prefix of the logical messages (from `pg_logical_emit_message`) that the caller
    /// captures, or `None` if it captures none. Any other logical message may be returned truncated, so that it need
    /// not be buffered in full.
    pub(in crate::wal) fn next_stream_message(&mut self, captured_prefix: Option<&str>) -> Result<Option<BytesMut>> {
        match self.take_buffered_frame(captured_prefix)? {
            Some(Frame { tag: COPY_DATA, body }) => Ok(Some(body)),
            Some(_) => Err(CaptureError::unavailable("the server ended the replication stream")),
            None => Ok(None),
        }
    }

    /// Reads from the socket once and returns the number of bytes. Cancel safe.
    pub(in crate::wal) async fn read_socket(&mut self) -> Result<usize> {
        match self.transport.read_buf(self.framer.input()).await? {
            0 => Err(CaptureError::unavailable("the server closed the replication connection")),
            bytes => Ok(bytes),
        }
    }

    pub(in crate::wal) async fn send_status(&mut self, update: StatusUpdate) -> Result<()> {
        frontend::CopyData::new(&update.encode()[..])?.write(&mut self.output);
        self.flush().await
    }

    async fn send_query(&mut self, sql: &str) -> Result<()> {
        frontend::query(sql, &mut self.output)?;
        self.flush().await
    }

    async fn flush(&mut self) -> Result<()> {
        self.transport.write_all_buf(&mut self.output).await?;
        Ok(self.transport.flush().await?)
    }

    /// Skips to the next message with `tag`, and returns its body. Returns `None` if the response ends first.
    async fn read_until_tag(&mut self, tag: u8) -> Result<Option<BytesMut>> {
        loop {
            match self.read_frame().await? {
                frame if frame.tag == tag => return Ok(Some(frame.body)),
                frame if frame.tag == READY_FOR_QUERY => return Ok(None),
                _ => {}
            }
        }
    }

    /// Waits for the next message, outside the stream of changes.
    async fn read_frame(&mut self) -> Result<Frame> {
        // Logical messages occur only in the stream.
        let captured_prefix = None;
        loop {
            if let Some(frame) = self.take_buffered_frame(captured_prefix)? {
                return Ok(frame);
            }
            self.read_socket().await?;
        }
    }

    /// Returns the next message that has already been read. Skips notices and parameter changes, which the server may
    /// send at any time, and fails if the server has sent an error.
    fn take_buffered_frame(&mut self, captured_prefix: Option<&str>) -> Result<Option<Frame>> {
        while let Some(frame) = self.framer.next(captured_prefix)? {
            match frame.tag {
                ERROR_RESPONSE => return Err(response::error(&frame.body)),
                NOTICE_RESPONSE | PARAMETER_STATUS => {}
                _ => return Ok(Some(frame)),
            }
        }
        Ok(None)
    }
}

/// A standby status update, which tells the server how far the client has come.
pub(in crate::wal) struct StatusUpdate {
    /// How far the client has read the stream. This does not advance the slot.
    pub(in crate::wal) received: Lsn,
    /// If set, the server advances the slot to this position.
    pub(in crate::wal) flushed: Option<Lsn>,
    /// Asks the server to reply with a keepalive.
    pub(in crate::wal) ping: bool,
}

impl StatusUpdate {
    fn encode(&self) -> Vec<u8> {
        let postgres_epoch = UNIX_EPOCH + Duration::from_secs(SECONDS_1970_TO_2000);
        let now = SystemTime::now().duration_since(postgres_epoch).unwrap_or_default();

        let mut message = vec![STATUS_UPDATE];
        message.put_u64(self.received.0);
        message.put_u64(self.flushed.unwrap_or(NO_LSN).0);
        message.put_u64(NO_LSN.0); // applied
        message.put_u64(now.as_micros().try_into().unwrap_or_default());
        message.put_u8(self.ping.into());
        message
    }
}
